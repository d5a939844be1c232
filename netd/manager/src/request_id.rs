//! Derives command ids from an API request's id, so that a retry after a leader change takes effect once.
//!
//! A command's id is *bound* to its request: 72 bits hash the client's id, 48 bits hash the request, and 8 bits
//! count its commands. So the ids that the log remembers reveal a reuse, and nothing more is stored.

use std::{
    cell::Cell,
    collections::{BTreeMap, btree_map::Entry},
    ops::RangeInclusive,
    sync::{Mutex, MutexGuard, atomic::AtomicU64},
};

use netd_util::IgnorePoison;
use ring::digest::{SHA256, digest};

tokio::task_local! {
    /// Set while a retryable request is being handled.
    pub(crate) static REQUEST: RequestId;
}

/// The bits that count commands.
const COUNTER_MASK: u128 = 0xff;
/// The bits that do not come from the client's id.
const CONTENT_MASK: u128 = (1 << 56) - 1;

/// Ids for the commands of one request.
#[derive(Debug)]
pub struct RequestId {
    first: u128,
    used: Cell<u128>,
}

impl RequestId {
    /// Longest id of a client, in characters.
    pub const MAX_TEXT: usize = 128;

    /// Reads a client's id. A hexadecimal number stays itself, since nodes pass ids on in that form.
    pub fn parse(text: &str) -> Option<u128> {
        let valid = (1..=RequestId::MAX_TEXT).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_graphic());
        if !valid {
            return None;
        }
        Some(u128::from_str_radix(text, 16).unwrap_or_else(|_| hash(text.as_bytes())))
    }

    /// Derives the ids for the request with the client's id `client` and this `content`.
    pub(crate) fn bound(client: u128, content: &[u8]) -> RequestId {
        let first = (hash(&client.to_be_bytes()) & !CONTENT_MASK) | (hash(content) & CONTENT_MASK & !COUNTER_MASK);
        RequestId {
            first,
            used: Cell::new(0),
        }
    }

    /// The ids of this request's commands.
    pub(crate) fn command_ids(&self) -> RangeInclusive<u128> {
        self.first..=(self.first | COUNTER_MASK)
    }

    /// The ids of all requests with the same id of the client.
    pub(crate) fn ids_with_same_client_id(&self) -> RangeInclusive<u128> {
        (self.first & !CONTENT_MASK)..=(self.first | CONTENT_MASK)
    }
}

fn hash(bytes: &[u8]) -> u128 {
    u128::from_be_bytes(
        digest(&SHA256, bytes)
            .as_ref()
            .first_chunk()
            .copied()
            .unwrap_or_default(),
    )
}

/// The id for the current request's next command, or `None` outside a request.
pub(crate) fn next() -> Option<u128> {
    REQUEST
        .try_with(|request| {
            let n = request.used.get();
            request.used.set(n.wrapping_add(1));
            request.first.wrapping_add(n)
        })
        .ok()
}

/// A number that all tries of the current request share, or `None` outside a request. It has 53 bits, which any reader
/// of JSON keeps.
pub fn request_number() -> Option<u64> {
    let first = REQUEST.try_with(|request| request.first).ok()?;
    Some((hash(&first.to_be_bytes()) >> (128 - 53)) as u64)
}

/// The requests that this leader is handling. The log does not know their ids yet.
#[derive(Debug, Default)]
pub(crate) struct OpenRequests {
    /// By the client's id: the first command's id, and the number of handlers.
    handlers: Mutex<BTreeMap<u128, (u128, usize)>>,
    /// The last term in which this manager confirmed that it has applied all entries of earlier leaders.
    pub(crate) settled_term: AtomicU64,
}

impl OpenRequests {
    /// Registers a handler of the request until the result is dropped. Returns `None` if a different request with the
    /// same client's id is in progress.
    pub(crate) fn open(&self, client: u128, id: &RequestId) -> Option<OpenRequest<'_>> {
        let mut handlers = self.handlers();
        let (first, count) = handlers.entry(client).or_insert((id.first, 0));
        if *first != id.first {
            return None;
        }
        *count += 1;
        Some(OpenRequest { requests: self, client })
    }

    fn handlers(&self) -> MutexGuard<'_, BTreeMap<u128, (u128, usize)>> {
        self.handlers.lock().ignore_poison()
    }
}

/// Unregisters a handler when dropped.
pub(crate) struct OpenRequest<'a> {
    requests: &'a OpenRequests,
    client: u128,
}

impl Drop for OpenRequest<'_> {
    fn drop(&mut self) {
        if let Entry::Occupied(mut entry) = self.requests.handlers().entry(self.client) {
            let (_, count) = entry.get_mut();
            *count -= 1;
            if *count == 0 {
                entry.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_done_again_has_the_same_ids() {
        assert_eq!(next(), None);
        let ids = |content| REQUEST.scope(RequestId::bound(7, content), async { [next(), next()] });
        let first = ids(b"a").await;
        assert_ne!(first[0], first[1]);
        assert_eq!(ids(b"a").await, first);
        assert_ne!(ids(b"b").await, first);
    }
}
