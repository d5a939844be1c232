//! The phases of a rotation of the gossip keys. The log stores them as JSON, so the field names must stay.

use serde::{Deserialize, Serialize};

use crate::{
    fault_injection::{self, Mutant},
    seal::{GossipKey, MAX_KEYS},
};

/// Where a change of gossip keys stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GossipPhase {
    /// All nodes learn to open with the new key; the old one seals.
    Receive,
    /// The new key seals.
    Send,
}

/// The gossip keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipKeys {
    /// The one to seal with first.
    keys: Vec<GossipKey>,
    /// Highest number given out.
    last: u32,
    /// Under way.
    pub phase: Option<GossipPhase>,
    /// Since when, log time, ms.
    pub since_ms: u64,
    /// When the newest key was made, log time, ms.
    pub made_ms: u64,
    /// The last removal of a node that the newest key was made after: who was removed before does not know it.
    pub after: u64,
    /// A removed node knows the older keys: they end with this change.
    purge: bool,
}

impl GossipKeys {
    pub fn new(secret: [u8; 32]) -> GossipKeys {
        GossipKeys {
            keys: vec![GossipKey { id: 1, secret }],
            last: 1,
            phase: None,
            since_ms: 0,
            made_ms: 0,
            after: 0,
            purge: false,
        }
    }

    /// All, the one to seal with first.
    pub fn keys(&self) -> &[GossipKey] {
        &self.keys
    }

    /// Number of the newest key.
    pub fn newest(&self) -> u32 {
        self.last
    }

    /// A new key for all to open with. `removed_at`: the last removal of a node.
    pub(super) fn receive(&mut self, removed_at: u64, now_ms: u64, secret: [u8; 32]) {
        self.last += 1;
        let key = GossipKey { id: self.last, secret };
        self.keys.insert(1.min(self.keys.len()), key);
        self.keys.truncate(MAX_KEYS);
        self.phase = Some(GossipPhase::Receive);
        self.purge |= removed_at > self.after;
        (self.since_ms, self.made_ms, self.after) = (now_ms, now_ms, removed_at);
    }

    /// All can open with the new key: it seals from now on.
    pub(super) fn send(&mut self, now_ms: u64) {
        self.keys.sort_by_key(|k| std::cmp::Reverse(k.id));
        self.phase = Some(GossipPhase::Send);
        self.since_ms = now_ms;
    }

    /// All seal with the new key.
    pub(super) fn finish(&mut self) {
        self.phase = None;
        if std::mem::take(&mut self.purge) && !fault_injection::on(Mutant::KeepLeakedKeys) {
            self.keys.truncate(1);
        }
    }
}
