//! Pauses the quarantines of a network while a node without netd enforces policy there.
//!
//! Such a node knows tasks and services by their addresses, and learns of no change. It would give an address's next
//! holder the rights of the last one. The leader records these nodes in the log, and the clock of the network's
//! quarantines then stands still.
//!
//! During a pause no quarantine ends: not by time, not to make room, and not for a user who asks for the address. The
//! pause lasts until the node has applied the log, is dead, or is removed. It covers VIPs, single addresses and
//! returned blocks. Each node withholds the addresses of its own blocks by itself, in
//! `netd/agent/src/endpoints/withheld.rs`.
//!
//! The ordinary quarantine covers the seconds between the stop of that netd and the verdict on it. The leader cannot
//! end a quarantine early then, because the node still counts as living, and has not applied the quarantine's start.

use std::collections::BTreeSet;

use model::{
    Intent, Name, NodeId, Vni,
    fields::{ClusterFields, ObjectPatch, Patch},
};

/// The node for which the quarantines of `network` have paused the longest, and the log time at which they did.
pub(crate) fn find_pause(intent: &Intent, network: &Name) -> Option<(NodeId, u64)> {
    let pauses = intent.fields.cluster.paused_quarantines.get(network)?;
    pauses.iter().copied().min_by_key(|(_, since_ms)| *since_ms)
}

/// The log time up to which the quarantines of a network have run.
pub(crate) fn quarantine_clock(intent: &Intent, vni: Vni, now_ms: u64) -> u64 {
    let pause = intent
        .network_by_vni(vni)
        .and_then(|(name, _)| find_pause(intent, name));
    pause.map_or(now_ms, |(_, since_ms)| since_ms.min(now_ms))
}

/// Returns the change that brings the log's pauses up to date, if it needs one.
///
/// `trusting` are the nodes without netd, with the networks on which they enforce policy. A recorded node stays until
/// `has_ended` says that it is back or dead, since a new leader may know nothing of it yet.
pub fn plan_record(
    intent: &Intent,
    trusting: &BTreeSet<(Vni, NodeId)>,
    has_ended: impl Fn(NodeId) -> bool,
    now_ms: u64,
) -> Option<ObjectPatch> {
    let before: &ClusterFields = &intent.fields.cluster;
    let mut paused = before.paused_quarantines.clone();
    paused.retain(|name, nodes| {
        let Some(network) = intent.networks.get(name) else {
            return false;
        };
        nodes.retain(|(node, _)| trusting.contains(&(network.vni, *node)) || !has_ended(*node));
        !nodes.is_empty()
    });

    for &(vni, node) in trusting {
        let Some((name, _)) = intent.network_by_vni(vni) else {
            continue;
        };
        let nodes = paused.entry(name.clone()).or_default();
        if nodes.iter().all(|(known, _)| *known != node) {
            nodes.push((node, now_ms));
        }
    }
    if paused == before.paused_quarantines {
        return None;
    }

    let mut after = before.clone();
    after.paused_quarantines = paused;
    Some(ObjectPatch::Cluster(Patch::between(before, &after)))
}
