//! The symmetric keys that encrypt gossip, and the phases of replacing one.
//!
//! A new key is first distributed for decryption only, and encrypts once all nodes have it. Keys rotate
//! periodically, and after a node's removal, since that node still knows them.

use netd_gossip::seal::{GossipKey, MAX_KEYS};
use netd_util::fault_injection::{self, Mutant};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GossipPhase {
    /// Nodes receive the new key for decryption; the old one still encrypts.
    Receive,
    /// The new key encrypts.
    Send,
}

/// The keys and the state of their rotation. The Raft log stores this as JSON, so the field names must stay.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipKeys {
    /// The first key encrypts.
    keys: Vec<GossipKey>,
    /// The id of the newest key.
    last: u32,
    /// The phase of the rotation in progress.
    pub phase: Option<GossipPhase>,
    /// Start of the phase, in ms of log time.
    pub since_ms: u64,
    /// When the newest key was created, in ms of log time.
    pub made_ms: u64,
    /// Index of the last node removal before the newest key was created. Nodes removed up to then do not know it.
    pub after: u64,
    /// A removed node knows the older keys, so this rotation discards them.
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

    /// The first key encrypts.
    pub fn keys(&self) -> &[GossipKey] {
        &self.keys
    }

    /// Number of the newest key.
    pub fn newest(&self) -> u32 {
        self.last
    }

    /// Adds a new key for decryption. `removed_at` is the index of the last node removal.
    pub(super) fn add_key(&mut self, removed_at: u64, now_ms: u64, secret: [u8; 32]) {
        self.last += 1;
        let key = GossipKey { id: self.last, secret };
        // Behind the encrypting key, so that the oldest one is dropped if the list is full.
        self.keys.insert(1.min(self.keys.len()), key);
        self.keys.truncate(MAX_KEYS);

        self.phase = Some(GossipPhase::Receive);
        self.purge |= removed_at > self.after;
        self.since_ms = now_ms;
        self.made_ms = now_ms;
        self.after = removed_at;
    }

    /// Starts encrypting with the new key, once all nodes have it.
    pub(super) fn activate_newest(&mut self, now_ms: u64) {
        self.keys.sort_by_key(|key| std::cmp::Reverse(key.id));
        self.phase = Some(GossipPhase::Send);
        self.since_ms = now_ms;
    }

    /// Ends the rotation, once all nodes encrypt with the new key.
    pub(super) fn finish(&mut self) {
        self.phase = None;
        if std::mem::take(&mut self.purge) && !fault_injection::on(Mutant::KeepLeakedKeys) {
            self.keys.truncate(1);
        }
    }
}
