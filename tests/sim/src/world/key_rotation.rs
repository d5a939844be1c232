//! Drives [`cluster::key_rotation`] on the leader, and checks that no step locks out a living node.

use std::{collections::BTreeMap, time::Duration};

use cluster::key_rotation::{CA_DEADLINE, GOSSIP_DEADLINE, Holding, key_holders};
use model::{Intent, NodeId, api::NodeHealth, intent::Trust};

use super::{
    World,
    client::{LeaderTask, Purpose},
};
use crate::{
    keys::ClusterKeys,
    oracle::{Check, broken},
};

/// A node's credentials. They belong to its identity, so they survive a wiped disk.
#[derive(Default)]
pub(crate) struct NodeKeys {
    pub(super) holds: Holding,
    /// Revision of the intent that they come from.
    revision: u64,
}

impl NodeKeys {
    /// Takes over roots and gossip keys. The certificate follows with the next call, since a manager must sign it.
    pub(super) fn follow(&mut self, intent: &Intent) {
        let Trust { roots, issuer, gossip } = &intent.trust;
        if intent.revision < self.revision {
            return;
        }
        self.revision = intent.revision;
        if self.holds.roots == *roots {
            self.holds.issuer.clone_from(issuer);
        }
        self.holds.roots.clone_from(roots);
        self.holds.gossip.clone_from(gossip);
    }
}

/// Whether a node and an up-to-date peer accept each other's certificates.
fn certificates_match(holds: &Holding, peer: &Trust) -> bool {
    holds.roots.contains(&peer.issuer) && peer.roots.contains(&holds.issuer)
}

/// Whether a node and an up-to-date peer can open each other's gossip.
fn gossip_keys_match(holds: &Holding, peer: &Trust) -> bool {
    let opens = |sender: &[u32], receiver: &[u32]| sender.first().is_some_and(|key| receiver.contains(key));
    opens(&holds.gossip, &peer.gossip) && opens(&peer.gossip, &holds.gossip)
}

impl World {
    pub(super) fn rotate_keys(&mut self, host: usize, me: NodeId, health: &BTreeMap<NodeId, NodeHealth>) -> Check {
        let (h, client) = (&self.hosts[host], LeaderTask::KeyRotation.client(host));
        let Some(m) = h.manager.as_ref().filter(|_| self.clients[client].is_idle()) else {
            return Ok(());
        };
        let state = m.read();
        let Some(old) = ClusterKeys::read(&state) else {
            return Ok(());
        };
        let (intent, now_ms) = (state.intent(), state.now_ms());
        let (seen, removed_at) = (state.secrets_at(), state.removed_at());
        drop(state);
        let nodes = key_holders(&intent, me, health, |n| Some(h.leader.reports.get(&n)?.holds.clone()));
        let Some(step) = old.rotation().next_step(now_ms, &intent, removed_at, &nodes) else {
            return Ok(());
        };
        let mut new = old.clone();
        step.apply(&mut new.ca, &mut new.gossip, removed_at, now_ms, self.entropy());
        // The log refuses the step of a leader that lags.
        if seen == self.oracle.state.secrets_at() {
            let mut living = intent
                .nodes
                .keys()
                .filter(|n| health.get(n) == Some(&NodeHealth::Ready));
            if let Some(node) = living.find(|n| self.locks_out(**n, &old, &new, now_ms)) {
                return broken(20, format!("the step {step:?} locks out {node}, which lives"));
            }
        }
        self.order(client, new.command(seen), Purpose::Other);
        Ok(())
    }

    /// Whether the keys on a node's disk stop working before the deadline of the phase.
    fn locks_out(&self, node: NodeId, old: &ClusterKeys, new: &ClusterKeys, now_ms: u64) -> bool {
        let Some(host) = self.host_of(node) else { return false };
        let holds = &self.hosts[host].keys.holds;
        let (before, after) = (old.rotation().trust(), new.rotation().trust());
        let breaks = |matches: fn(&Holding, &Trust) -> bool| matches(holds, &before) && !matches(holds, &after);
        let age = |since_ms: u64| Duration::from_millis(now_ms.saturating_sub(since_ms));
        let ca_overdue = old.ca.change.as_ref().is_some_and(|c| age(c.since_ms) >= CA_DEADLINE);
        let gossip_overdue = old.gossip.phase.is_some() && age(old.gossip.since_ms) >= GOSSIP_DEADLINE;
        (breaks(certificates_match) && !ca_overdue) || (breaks(gossip_keys_match) && !gossip_overdue)
    }

    /// Whether every rotation has ended, and no removed node knows a key in use.
    pub(super) fn keys_are_settled(&self) -> Result<(), String> {
        let keys = ClusterKeys::read(&self.oracle.state).ok_or("the cluster has no keys")?;
        let trust = keys.rotation().trust();
        if keys.rotation().in_progress() || self.oracle.state.intent().trust != trust {
            return Err("a key rotation is in progress".into());
        }
        match trust.gossip.iter().find(|key| self.oracle.leaked_keys.contains(key)) {
            Some(key) => Err(format!("a removed node knows gossip key {key}")),
            None => Ok(()),
        }
    }
}
