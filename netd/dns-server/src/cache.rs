//! A cache of upstream answers. Honours their TTLs, and is bounded in entries and bytes.

use dns::upstream::{UpstreamAnswer, UpstreamKey};
use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

#[derive(Debug)]
pub(super) struct Cache {
    entries: BTreeMap<UpstreamKey, CachedAnswer>,
    by_expiry: BTreeSet<(Instant, UpstreamKey)>,
    bytes: usize,
    max_entries: usize,
    max_bytes: usize,
}

#[derive(Debug)]
struct CachedAnswer {
    answer: Arc<UpstreamAnswer>,
    stored_at: Instant,
    expires_at: Instant,
}

impl Cache {
    pub(super) fn new(max_entries: usize, max_bytes: usize) -> Self {
        Cache {
            entries: BTreeMap::new(),
            by_expiry: BTreeSet::new(),
            bytes: 0,
            max_entries,
            max_bytes,
        }
    }

    /// Returns an unexpired answer and its age in seconds.
    pub(super) fn get(&self, key: &UpstreamKey, now: Instant) -> Option<(Arc<UpstreamAnswer>, u32)> {
        let entry = self.entries.get(key).filter(|entry| now < entry.expires_at)?;
        let age = now.saturating_duration_since(entry.stored_at).as_secs();
        Some((entry.answer.clone(), u32::try_from(age).unwrap_or(u32::MAX)))
    }

    /// Stores an answer. When full, evicts those that expire first.
    pub(super) fn put(&mut self, key: UpstreamKey, answer: Arc<UpstreamAnswer>, now: Instant) {
        if answer.ttl() == 0 || answer.size() > self.max_bytes || self.max_entries == 0 {
            return;
        }

        self.remove(&key);
        self.bytes += answer.size();
        let expires_at = now + Duration::from_secs(answer.ttl().into());
        self.by_expiry.insert((expires_at, key.clone()));
        self.entries.insert(
            key,
            CachedAnswer {
                answer,
                stored_at: now,
                expires_at,
            },
        );

        while self.entries.len() > self.max_entries || self.bytes > self.max_bytes {
            let Some((_, first)) = self.by_expiry.first().cloned() else {
                return;
            };
            self.remove(&first);
        }
    }

    fn remove(&mut self, key: &UpstreamKey) {
        if let Some(old) = self.entries.remove(key) {
            self.bytes -= old.answer.size();
            self.by_expiry.remove(&(old.expires_at, key.clone()));
        }
    }
}

#[cfg(test)]
mod tests {
    use ::dns::{
        Transport,
        upstream::{UpstreamQuery, UpstreamReply},
    };

    use super::*;

    /// Key and answer of a name of one letter.
    fn sample(letter: u8, ttl: u8) -> (UpstreamKey, Arc<UpstreamAnswer>) {
        let question = [&[1, letter, 3][..], b"com\0\0\x01\0\x01"].concat();
        let query = [&[0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0][..], &question].concat();
        let record = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, ttl, 0, 4, 192, 0, 2, 1];
        let message = [&[0, 7, 0x81, 0x80, 0, 1, 0, 1, 0, 0, 0, 0][..], &question, &record].concat();
        let f = UpstreamQuery::parse(&query, Transport::Udp).unwrap();
        match f.classify_response(7, &message) {
            UpstreamReply::Answer(a) => (f.key().clone(), Arc::new(a)),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn answers_end_with_their_ttl() {
        let mut cache = Cache::new(10, 10_000);
        let t0 = Instant::now();
        let at = |s| t0 + Duration::from_secs(s);
        let (key, answer) = sample(b'a', 5);
        cache.put(key.clone(), answer.clone(), t0);
        assert_eq!(cache.get(&key, at(3)), Some((answer, 3)));
        assert_eq!(cache.get(&key, at(5)), None);
        let (none, zero) = sample(b'b', 0);
        cache.put(none.clone(), zero, t0);
        assert_eq!(cache.get(&none, t0), None);
    }

    #[test]
    fn room_is_bounded_and_the_first_to_end_goes() {
        let t0 = Instant::now();
        let mut cache = Cache::new(2, 10_000);
        for (letter, ttl) in [(b'a', 50), (b'b', 5), (b'c', 20), (b'c', 30)] {
            let (key, answer) = sample(letter, ttl);
            cache.put(key, answer, t0);
        }
        let kept = |c: &Cache, l| c.get(&sample(l, 1).0, t0).is_some();
        assert_eq!([b'a', b'b', b'c'].map(|l| kept(&cache, l)), [true, false, true]);
        assert_eq!(cache.by_expiry.len(), 2);
        assert_eq!(cache.bytes, 2 * sample(b'a', 1).1.size());
        let mut tiny = Cache::new(10, 10);
        let (key, answer) = sample(b'a', 50);
        tiny.put(key, answer, t0);
        assert!(tiny.entries.is_empty());
    }
}
