//! Decides when the leader takes the next step in a rotation of the CA or of the gossip keys.
//!
//! All nodes first learn to accept the new key, then use it, and only then drop the old one. The phase is in the
//! Raft log, so any later leader continues the rotation.

mod ca_roots;
mod gossip_keys;

use std::{collections::BTreeMap, time::Duration};

use model::{Intent, NodeId, api::NodeHealth, intent::Trust};
use netd_util::fault_injection::{self, Mutant};
use serde::{Deserialize, Serialize};

pub use self::{
    ca_roots::{CaChange, CaPhase, CaRoots, RootCertificate},
    gossip_keys::{GossipKeys, GossipPhase},
};

/// Name of [`CaRoots`] among the managers' secrets.
pub const CA_SECRET: &str = "ca";
/// Name of [`GossipKeys`] among the managers' secrets.
pub const GOSSIP_SECRET: &str = "gossip";

/// Longest wait for unresponsive nodes in each phase of a CA rotation. They can exchange their old certificate later.
pub const CA_DEADLINE: Duration = Duration::from_secs(3600);
/// The same for gossip keys. A node that lacks the new one gets it when it next connects to a manager.
pub const GOSSIP_DEADLINE: Duration = Duration::from_secs(30);

/// The roots, certificate and gossip keys that a node reports holding.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Holding {
    /// Fingerprints of the roots that it trusts.
    pub roots: Vec<String>,
    /// Fingerprint of the root that issued its certificate.
    pub issuer: String,
    /// Certificate expiry, in seconds since 1970.
    pub until: u64,
    /// Numbers of its gossip keys. The first key encrypts.
    pub gossip: Vec<u32>,
}

/// A node as the leader sees it.
#[derive(Debug, Clone)]
pub struct KeyHolder {
    /// From gossip. A node marked dead in the log counts as [`NodeHealth::Down`].
    pub health: NodeHealth,
    /// Its last report.
    pub holds: Option<Holding>,
}

/// All nodes as manager `me` sees them. `report` returns a node's holding only while its stream is connected.
pub fn key_holders(
    intent: &Intent,
    me: NodeId,
    health: &BTreeMap<NodeId, NodeHealth>,
    report: impl Fn(NodeId) -> Option<Holding>,
) -> BTreeMap<NodeId, KeyHolder> {
    let holders = intent.nodes.iter().map(|(id, node)| {
        let health = match health.get(id) {
            _ if *id == me => NodeHealth::Ready,
            // A node may be marked down only for placement.
            Some(NodeHealth::Ready) => NodeHealth::Ready,
            _ if node.down => NodeHealth::Down,
            Some(health) => *health,
            None => NodeHealth::Unknown,
        };

        let holds = report(*id);
        (*id, KeyHolder { health, holds })
    });
    holders.collect()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RotationStep {
    /// Start signing with the new root.
    CaRenew,
    /// Stop trusting the old root.
    CaFinish,
    /// Distribute a new gossip key, for decryption only.
    GossipReceive,
    /// Start encrypting with the new gossip key.
    GossipSend,
    /// Complete the gossip key rotation.
    GossipFinish,
    /// The keys stay, but the intent does not show them yet.
    PublishTrust,
}

impl RotationStep {
    /// Changes the keys. The caller then proposes them together with their [`KeyRotation::trust`].
    /// `entropy` becomes the new gossip key, if this step makes one.
    pub fn apply<R: RootCertificate>(
        self,
        ca: &mut CaRoots<R>,
        gossip: &mut GossipKeys,
        removed_at: u64,
        now_ms: u64,
        entropy: [u8; 32],
    ) {
        match self {
            RotationStep::CaRenew => ca.begin_renewal(now_ms),
            RotationStep::CaFinish => ca.finish(),
            RotationStep::GossipReceive => gossip.add_key(removed_at, now_ms, entropy),
            RotationStep::GossipSend => gossip.activate_newest(now_ms),
            RotationStep::GossipFinish => gossip.finish(),
            RotationStep::PublishTrust => {}
        }
    }
}

/// The keys as the log holds them. The leader needs no other memory.
#[derive(Debug)]
pub struct KeyRotation<'a, R> {
    pub ca: &'a CaRoots<R>,
    pub gossip: &'a GossipKeys,
}

impl<R: RootCertificate> KeyRotation<'_, R> {
    /// The step that is due at log time `now_ms`. `removed_at` is the log index of the last removal of a node.
    /// `nodes` may be empty unless a rotation is [in progress](Self::in_progress).
    pub fn next_step(
        &self,
        now_ms: u64,
        intent: &Intent,
        removed_at: u64,
        nodes: &BTreeMap<NodeId, KeyHolder>,
    ) -> Option<RotationStep> {
        let period = Duration::from_millis(intent.settings.gossip_key_rotation_ms);
        self.gossip_step(now_ms, period, removed_at, nodes)
            .or_else(|| self.ca_step(now_ms, nodes))
            .or_else(|| (intent.trust != self.trust()).then_some(RotationStep::PublishTrust))
    }

    fn gossip_step(
        &self,
        now_ms: u64,
        period: Duration,
        removed_at: u64,
        nodes: &BTreeMap<NodeId, KeyHolder>,
    ) -> Option<RotationStep> {
        let Some(phase) = self.gossip.phase else {
            // A node that was removed after the newest key was made still knows that key.
            let due = removed_at > self.gossip.after || has_elapsed(now_ms, self.gossip.made_ms, period);
            return due.then_some(RotationStep::GossipReceive);
        };

        let ready = self.gossip_waits(nodes).is_empty()
            || has_elapsed(now_ms, self.gossip.since_ms, GOSSIP_DEADLINE)
            || fault_injection::on(Mutant::SwitchKeyEarly);
        ready.then_some(match phase {
            GossipPhase::Receive => RotationStep::GossipSend,
            GossipPhase::Send => RotationStep::GossipFinish,
        })
    }

    fn ca_step(&self, now_ms: u64, nodes: &BTreeMap<NodeId, KeyHolder>) -> Option<RotationStep> {
        let change = self.ca.change.as_ref()?;
        let ready = self.ca_waits(nodes).is_empty()
            || has_elapsed(now_ms, change.since_ms, CA_DEADLINE)
            || fault_injection::on(Mutant::SwitchRootEarly);
        ready.then_some(match change.phase {
            CaPhase::Trust => RotationStep::CaRenew,
            CaPhase::Renew => RotationStep::CaFinish,
        })
    }

    pub fn in_progress(&self) -> bool {
        self.ca.change.is_some() || self.gossip.phase.is_some()
    }

    /// Nodes that a change of the CA waits for.
    pub fn ca_waits(&self, nodes: &BTreeMap<NodeId, KeyHolder>) -> Vec<NodeId> {
        let Some(change) = &self.ca.change else {
            return Vec::new();
        };
        let wanted = self.ca.coming().fingerprint();
        // Wait for a dead daemon on a live host, since it will restart soon.
        let living = nodes.iter().filter(|(_, node)| node.health != NodeHealth::Down);
        let lagging = living.filter(|(_, node)| match (&node.holds, change.phase) {
            (None, _) => true,
            (Some(report), CaPhase::Trust) => !report.roots.contains(&wanted),
            (Some(report), CaPhase::Renew) => report.issuer != wanted,
        });
        lagging.map(|(id, _)| *id).collect()
    }

    /// Nodes that a change of the gossip keys waits for.
    pub fn gossip_waits(&self, nodes: &BTreeMap<NodeId, KeyHolder>) -> Vec<NodeId> {
        let newest = self.gossip.newest();
        let living = nodes
            .iter()
            .filter(|(_, node)| matches!(node.health, NodeHealth::Ready | NodeHealth::Unknown));
        let lagging = living.filter(|(_, node)| match (&node.holds, self.gossip.phase) {
            (None, _) => true,
            (Some(report), Some(GossipPhase::Receive)) => !report.gossip.contains(&newest),
            (Some(report), Some(GossipPhase::Send)) => report.gossip.first() != Some(&newest),
            (Some(_), None) => false,
        });
        lagging.map(|(id, _)| *id).collect()
    }

    /// The public part, which all nodes receive.
    pub fn trust(&self) -> Trust {
        Trust {
            roots: self
                .ca
                .trusted()
                .into_iter()
                .map(|root| root.cert().to_owned())
                .collect(),
            issuer: self.ca.root().fingerprint(),
            gossip: self.gossip.keys().iter().map(|key| key.id).collect(),
        }
    }
}

fn has_elapsed(now_ms: u64, since_ms: u64, limit: Duration) -> bool {
    u128::from(now_ms.saturating_sub(since_ms)) >= limit.as_millis()
}
