//! Tracks the requests that wait for a manager's reply.
//!
//! They outlive the connection on which they were sent: after a reconnect, the driver sends them again.

use std::collections::BTreeMap;

use model::error::ApiError;
use netd_rpc::message::{ManagerReply, ManagerRequest, ToManager};
use tokio::sync::oneshot;

pub(super) type PendingRequest = (ManagerRequest, oneshot::Sender<Result<ManagerReply, ApiError>>);

#[derive(Default)]
pub(super) struct PendingRequests {
    by_id: BTreeMap<u64, PendingRequest>,
    last_id: u64,
}

impl PendingRequests {
    /// Registers a request under a new id.
    ///
    /// Returns the message to send, or `None` if the caller has given up and no longer expects any effect.
    pub(super) fn add(&mut self, (request, caller): PendingRequest) -> Option<ToManager> {
        if caller.is_closed() {
            return None;
        }
        self.drop_abandoned();
        self.last_id += 1;
        let id = self.last_id;
        self.by_id.insert(id, (request.clone(), caller));
        Some(ToManager::Request { id, request })
    }

    /// Hands a reply to its caller. Ignores an unknown id.
    pub(super) fn complete(&mut self, id: u64, reply: Result<ManagerReply, ApiError>) {
        if let Some((_, caller)) = self.by_id.remove(&id) {
            let _ = caller.send(reply);
        }
    }

    /// Returns the messages to repeat on a new connection, oldest first.
    pub(super) fn unanswered(&mut self) -> Vec<ToManager> {
        self.drop_abandoned();
        self.by_id
            .iter()
            .map(|(&id, (request, _))| ToManager::Request {
                id,
                request: request.clone(),
            })
            .collect()
    }

    fn drop_abandoned(&mut self) {
        self.by_id.retain(|_, (_, caller)| !caller.is_closed());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_sent_and_repeated_only_while_its_caller_waits() {
        let mut pending = PendingRequests::default();
        let (gave_up, _) = oneshot::channel();
        assert!(pending.add((ManagerRequest::Leave, gave_up)).is_none());
        let [mut answered, abandoned, _waiting] = [(); 3].map(|()| {
            let (caller, reply) = oneshot::channel();
            pending.add((ManagerRequest::Leave, caller)).unwrap();
            reply
        });
        pending.complete(1, Ok(ManagerReply::Left));
        assert!(matches!(answered.try_recv(), Ok(Ok(ManagerReply::Left))));
        drop(abandoned);
        assert!(matches!(pending.unanswered()[..], [ToManager::Request { id: 3, .. }]));
    }
}
