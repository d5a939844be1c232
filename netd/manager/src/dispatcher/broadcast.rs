//! Broadcasts the intent (the cluster's desired state) to the nodes' streams in rounds.
//!
//! An isolated change goes out at once. Changes that follow closely merge into the next round's increment, which is
//! encoded once for all streams. A slow stream skips rounds and gets one combined increment. So a burst does not cost
//! changes times streams.
//!
//! Confined workers share a second, [redacted](cluster::redaction) form of each round.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::Result,
    sync::{Arc, Mutex, OnceLock},
    time::Duration,
};

use cluster::redaction::{Edition, OwnServices, Redacted, Redactor};
use model::{
    Name, NodeId,
    error::ApiError,
    intent::{Intent, Role},
};
use netd_gossip::seal::GossipKey;
use netd_rpc::{CompactDelta, frame, message::ToNode};
use netd_support::sync::watch;
use netd_util::IgnorePoison;

use super::backend::DispatcherBackend;

/// Each stream adds this to the interval between rounds: 10 ms for a hundred, 100 ms for a thousand. It is several
/// times the cost of one send.
const PER_STREAM: Duration = Duration::from_micros(100);
/// Maximum interval between rounds.
const MAX_ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Shorter intervals are not worth a sleep.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(1);

/// A cache of encoded increments, by the revision that they start from.
type Frames = Mutex<BTreeMap<u64, Arc<[u8]>>>;

fn encode_once(frames: &Frames, from: u64, message: impl FnOnce() -> ToNode) -> Result<Arc<[u8]>> {
    // Held during encoding, since the waiters want the same frame.
    let mut frames = frames.lock().ignore_poison();
    if let Some(frame) = frames.get(&from) {
        return Ok(frame.clone());
    }
    let frame: Arc<[u8]> = frame::encode(&message())?.into();
    frames.insert(from, frame.clone());
    Ok(frame)
}

/// One round of the broadcast.
pub(super) struct IntentBroadcast {
    pub(super) intent: Arc<Intent>,
    keys: OnceLock<Arc<[GossipKey]>>,
    /// Encoded increments to this intent, by starting revision.
    frames: Frames,
    compact_frames: Frames,
    /// The same round for confined workers.
    for_confined: OnceLock<Arc<IntentBroadcast>>,
    /// Set if this is the round for confined workers.
    redacted: Option<Redacted>,
    /// The results of [`Redacted::changed_since`], by starting revision.
    changed_services: Mutex<BTreeMap<u64, Arc<BTreeSet<Name>>>>,
}

impl IntentBroadcast {
    pub(super) fn new(intent: Arc<Intent>) -> IntentBroadcast {
        IntentBroadcast {
            intent,
            keys: OnceLock::new(),
            frames: Mutex::default(),
            compact_frames: Mutex::default(),
            for_confined: OnceLock::new(),
            redacted: None,
            changed_services: Mutex::default(),
        }
    }

    pub(super) fn of_redacted(redacted: Redacted) -> IntentBroadcast {
        let mut round = IntentBroadcast::new(redacted.shared.clone().into());
        round.redacted = Some(redacted);
        round
    }

    /// Returns this round in its redacted form. The secret of the managers' token keys the digests.
    pub(super) fn for_confined(
        &self,
        redactor: &Mutex<Redactor>,
        backend: &dyn DispatcherBackend,
    ) -> std::result::Result<Arc<IntentBroadcast>, ApiError> {
        if let Some(round) = self.for_confined.get() {
            return Ok(round.clone());
        }
        let secret = backend.secrets()?.token(Role::Manager)?.secret;
        let redact = || IntentBroadcast::of_redacted(redactor.lock().ignore_poison().redact(&self.intent, &secret));
        Ok(self.for_confined.get_or_init(|| redact().into()).clone())
    }

    /// `None` for the whole intent.
    pub(super) fn edition(&self) -> Option<Edition> {
        self.redacted.as_ref().map(|redacted| redacted.edition)
    }

    /// The values that `node` needs beside the increment from `from`. Returns `None` if it needs no message.
    pub(super) fn own_services(&self, from: &Intent, node: NodeId) -> Option<OwnServices> {
        let redacted = self.redacted.as_ref()?;
        let changed = {
            let mut cache = self.changed_services.lock().ignore_poison();
            let find = || redacted.changed_since(from).into();
            cache.entry(from.revision).or_insert_with(find).clone()
        };
        let own = redacted.own_services(from, &changed, node);
        (from.revision == 0 || !own.services.is_empty()).then_some(own)
    }

    /// Gossip keys, at least as new as the intent.
    pub(super) fn keys(&self, backend: &dyn DispatcherBackend) -> std::result::Result<Arc<[GossipKey]>, ApiError> {
        if let Some(keys) = self.keys.get() {
            return Ok(keys.clone());
        }
        let keys: Arc<[GossipKey]> = backend.secrets()?.gossip.keys().into();
        Ok(self.keys.get_or_init(|| keys).clone())
    }

    /// The encoded increment from an older intent.
    pub(super) fn frame(&self, from: &Intent) -> Result<Arc<[u8]>> {
        encode_once(&self.frames, from.revision, || {
            ToNode::Delta(Box::new(from.delta_to(&self.intent)))
        })
    }

    /// Like [`Self::frame`], but encodes a [`CompactDelta`].
    pub(super) fn compact_frame(&self, from: &Intent) -> Result<Arc<[u8]>> {
        encode_once(&self.compact_frames, from.revision, || {
            ToNode::CompactDelta(Box::new(CompactDelta::between(from, &self.intent)))
        })
    }

    #[cfg(test)]
    pub(super) fn encoded(&self) -> usize {
        self.frames.lock().ignore_poison().len()
    }
}

/// The minimum interval between rounds.
fn round_interval(streams: usize) -> Duration {
    let streams = u32::try_from(streams).unwrap_or(u32::MAX);
    PER_STREAM.saturating_mul(streams).min(MAX_ROUND_INTERVAL)
}

/// Broadcasts rounds until all receivers are gone. Calls `changed` with each intent before sending it.
pub(super) fn start(
    backend: &Arc<dyn DispatcherBackend>,
    changed: impl Fn(&Intent) + Send + 'static,
) -> watch::Receiver<Arc<IntentBroadcast>> {
    let mut intent = backend.intent();
    let first = IntentBroadcast::new(intent.borrow_and_update().clone());
    let (tx, rx) = watch::channel(Arc::new(first));

    netd_support::sync::spawn(async move {
        loop {
            tokio::select! {
                r = intent.changed() => if r.is_err() { return },
                () = tx.closed() => return,
            }

            let newest = intent.borrow_and_update().clone();
            changed(&newest);
            tx.send_replace(Arc::new(IntentBroadcast::new(newest)));

            let round_interval = round_interval(tx.receiver_count());
            if round_interval >= MIN_ROUND_INTERVAL {
                tokio::time::sleep(round_interval).await;
            }
        }
    });
    rx
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_are_further_apart_for_more_streams() {
        assert_eq!(round_interval(3), Duration::from_micros(300));
        assert_eq!(round_interval(1000), Duration::from_millis(100));
        assert_eq!(round_interval(usize::MAX), MAX_ROUND_INTERVAL);
    }

    #[test]
    fn an_increment_is_encoded_once_for_all_that_begin_at_the_same_revision() {
        let at = |revision| Intent {
            revision,
            ..Intent::default()
        };
        let round = IntentBroadcast::new(Arc::new(at(9)));
        let one = round.frame(&at(7)).unwrap();
        assert!(Arc::ptr_eq(&one, &round.frame(&at(7)).unwrap()));
        let whole = round.frame(&at(0)).unwrap();
        assert!(!Arc::ptr_eq(&one, &whole) && round.encoded() == 2);
    }
}
