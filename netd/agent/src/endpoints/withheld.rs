//! Withholds the addresses of this node that the policy of a node without netd may still trust.
//!
//! Such a node knows this node's endpoints as they were when its netd stopped. So when the verdict comes, this node
//! notes the addresses that are in use or in quarantine, and gives none of them out again. Addresses that it uses later
//! are unknown there, so a task that keeps failing does not use up the network. `cluster::addresses::pause` does the
//! same for the addresses that the log gives out.
//!
//! The notes are saved in `endpoints.json`. A restarted netd has no verdicts yet, so it keeps its notes for a minute,
//! and begins its quarantines on these networks anew.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use cluster::{
    addresses::{self, AddressSpace},
    view,
};
use model::{ApiError, Intent, NodeId, Vni, api::NodeHealth, intent::BLOCK, problem::Cause};
use netd_gossip::{facts::Facts, outage};
use netd_support::problems::record_result;
use netd_util::clock::unix_secs;
use policy::frozen::find_trusting_nodes;
use serde::{Deserialize, Serialize};

use super::{Endpoints, LocalEndpoints, QUARANTINE};
use crate::local_view::LocalView;

/// Far shorter than [`QUARANTINE`], which covers the time until a round has seen the verdict.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// For how long a node's netd must be back. Gossip brings it the rows that it has missed in far less.
const CATCH_UP: Duration = Duration::from_secs(10);

/// A network, and a node that enforces policy there.
type Truster = (Vni, NodeId);

/// The addresses of one network that one node may trust.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Withheld {
    vni: Vni,
    node: NodeId,
    offsets: BTreeSet<u32>,
    /// Those of `offsets` that belonged to no service. The address is the whole identity of such a container, so a
    /// user may ask for it again.
    of_containers: BTreeSet<u32>,
}

/// What the rounds remember.
#[derive(Default)]
struct Rounds {
    /// The trusting nodes of the last round.
    trusting: BTreeSet<Truster>,
    /// When each node was last seen to trust.
    last_seen: BTreeMap<Truster, Instant>,
    /// The time of the first round.
    started: Option<Instant>,
    is_unsaved: bool,
}

/// Follows the verdicts on other nodes. Runs until it is dropped.
pub(crate) async fn withhold_trusted_addresses(endpoints: &LocalEndpoints, view: &LocalView) {
    let mut rounds = Rounds::default();
    endpoints
        .table()
        .renew_quarantines(&view.intent(), &view.facts(), view.me());

    let mut ticks = tokio::time::interval(CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        let facts = view.facts();
        let frozen = outage::frozen_endpoints(&facts).map(|(node, _, row)| (node, row));
        let trusting = find_trusting_nodes(&view.intent(), frozen);

        let saved = endpoints
            .table()
            .follow_trusting_nodes(&mut rounds, trusting, &facts, Instant::now());
        record_result(
            Cause::Disk,
            "save the addresses that a stopped node trusts",
            "df -h",
            &saved,
        );
    }
}

impl Endpoints {
    /// Starts the quarantines anew on the networks where another node enforces policy. They may have run out while this
    /// netd was stopped, and its verdict on that node is still to come.
    fn renew_quarantines(&mut self, intent: &Intent, facts: &Facts, me: NodeId) {
        if self.stored.quarantined.is_empty() {
            return;
        }

        let remote = view::endpoints(intent, facts).filter(|endpoint| endpoint.node != me);
        let enforcing = find_trusting_nodes(intent, remote.map(|endpoint| (endpoint.node, endpoint.row)));
        let until = unix_secs() + QUARANTINE.as_secs();
        for hold in &mut self.stored.quarantined {
            if enforcing.iter().any(|(vni, _)| *vni == hold.vni) {
                hold.until = hold.until.max(until);
            }
        }
    }

    /// Withholds addresses for the nodes that have begun to trust them, and frees those that no node trusts any more.
    fn follow_trusting_nodes(
        &mut self,
        rounds: &mut Rounds,
        mut trusting: BTreeSet<Truster>,
        facts: &Facts,
        now: Instant,
    ) -> std::io::Result<()> {
        // A stopped node keeps its modes, whatever the log says by now.
        let noted = self
            .stored
            .withheld
            .iter()
            .map(|withheld| (withheld.vni, withheld.node));
        trusting.extend(noted.filter(|(_, node)| facts.health.get(node) == Some(&NodeHealth::DaemonDown)));

        // After a restart this notes the present addresses too, since the other netd may have run in between.
        for &(vni, node) in trusting.difference(&rounds.trusting) {
            rounds.is_unsaved |= self.withhold(vni, node);
        }
        rounds.last_seen.extend(trusting.iter().map(|truster| (*truster, now)));
        rounds.trusting = trusting;

        let started = *rounds.started.get_or_insert(now);
        self.stored.withheld.retain(|Withheld { vni, node, .. }| {
            let is_ready = facts.health.get(node) == Some(&NodeHealth::Ready);
            let end = match rounds.last_seen.get(&(*vni, *node)) {
                Some(seen) if is_ready => *seen + CATCH_UP,
                // The host may be silent only for a moment.
                Some(seen) => *seen + QUARANTINE,
                // The entry is from before a restart, and the verdict may be still to come.
                None => started + QUARANTINE,
            };
            let is_over = now >= end;
            rounds.is_unsaved |= is_over;
            !is_over
        });

        if rounds.is_unsaved {
            self.save()?;
            rounds.is_unsaved = false;
        }
        Ok(())
    }

    /// Notes the addresses of a network that `node` may know. Returns whether there are any.
    fn withhold(&mut self, vni: Vni, node: NodeId) -> bool {
        let now = unix_secs();
        let holds = self
            .stored
            .quarantined
            .iter()
            .filter(|hold| hold.vni == vni && hold.is_active(now));
        let mut offsets = BTreeSet::new();
        let mut of_containers = BTreeSet::new();
        // No other node knows of a reservation.
        for hold in holds.filter(|hold| !self.stored.reserved.contains(hold)) {
            offsets.insert(hold.offset);
            if self.left_by_containers.contains(hold) {
                of_containers.insert(hold.offset);
            }
        }
        for endpoint in self.all().values().filter(|endpoint| endpoint.vni == vni) {
            offsets.insert(endpoint.offset);
            if endpoint.service.is_none() {
                of_containers.insert(endpoint.offset);
            }
        }
        if offsets.is_empty() {
            return false;
        }

        tracing::debug!(%vni, %node, count = offsets.len(), "withholding addresses that a stopped node trusts");
        let withheld = &mut self.stored.withheld;
        match withheld.iter_mut().find(|known| known.vni == vni && known.node == node) {
            Some(known) => {
                known.offsets.extend(offsets);
                known.of_containers.extend(of_containers);
            }
            None => withheld.push(Withheld {
                vni,
                node,
                offsets,
                of_containers,
            }),
        }
        true
    }

    fn withheld_in(&self, vni: Vni) -> impl Iterator<Item = &Withheld> {
        self.stored.withheld.iter().filter(move |withheld| withheld.vni == vni)
    }

    pub(super) fn withheld_offsets(&self, vni: Vni) -> impl Iterator<Item = u32> {
        self.withheld_in(vni).flat_map(|withheld| &withheld.offsets).copied()
    }

    pub(super) fn withheld_blocks(&self) -> impl Iterator<Item = (Vni, u32)> {
        let all = self.stored.withheld.iter();
        all.flat_map(|withheld| withheld.offsets.iter().map(|offset| (withheld.vni, offset / BLOCK)))
    }

    /// The addresses that this node must not return. The log would refuse them to their restarted containers.
    pub(super) fn kept_for_containers(&self, vni: Vni) -> impl Iterator<Item = u32> {
        self.withheld_in(vni)
            .flat_map(|withheld| &withheld.of_containers)
            .copied()
    }

    /// Refuses an address that a user asks for, if a stopped node may give it the rights of a service.
    pub(super) fn check_not_withheld(
        &self,
        intent: &Intent,
        space: &AddressSpace<'_>,
        offset: u32,
    ) -> Result<(), ApiError> {
        let mut all = self.withheld_in(space.network.vni);
        match all.find(|withheld| withheld.offsets.contains(&offset) && !withheld.of_containers.contains(&offset)) {
            Some(withheld) => Err(addresses::address_still_trusted(intent, space, offset, withheld.node)),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use cluster::addresses::Want;

    use super::*;
    use crate::endpoints::tests::{endpoint, intent};

    #[test]
    fn only_addresses_from_before_the_verdict_are_withheld_also_over_a_restart() {
        let dir = std::env::temp_dir().join(format!("netd-withheld-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let (intent, vni) = intent();
        let me = NodeId(1);
        let facts = Facts::default();
        let start = Instant::now();

        let mut table = Endpoints::open(&dir).unwrap();
        for (id, offset, service) in [("early", 32, "web"), ("task", 33, "web"), ("container", 34, "")] {
            let mut new = endpoint(vni, offset);
            new.service = service.parse().ok();
            table.put([(id.parse().unwrap(), new)].into()).unwrap();
        }
        for id in ["early", "container"] {
            table.remove(&id.parse().unwrap()).unwrap();
        }
        let stopped = BTreeSet::from([(vni, NodeId(2))]);
        let mut rounds = Rounds::default();
        table
            .follow_trusting_nodes(&mut rounds, stopped.clone(), &facts, start)
            .unwrap();

        table
            .put([("late".parse().unwrap(), endpoint(vni, 35))].into())
            .unwrap();
        table
            .follow_trusting_nodes(&mut rounds, stopped, &facts, start + 9 * QUARANTINE)
            .unwrap();
        for id in ["task", "late"] {
            table.remove(&id.parse().unwrap()).unwrap();
        }

        // The quarantines are over, and the new netd has no verdict yet.
        let mut table = Endpoints::open(&dir).unwrap();
        table.stored.quarantined.clear();
        let mut rounds = Rounds::default();
        table
            .follow_trusting_nodes(&mut rounds, BTreeSet::new(), &facts, start)
            .unwrap();
        assert_eq!(table.free_offset(&intent, me, vni), Ok(35));
        assert!(!table.may_claim(&intent, me, vni, 33));
        assert!(table.choose(&intent, me, vni, &Want::At(33)).is_err());
        assert_eq!(table.choose(&intent, me, vni, &Want::At(34)).unwrap(), Some(34));

        table
            .follow_trusting_nodes(&mut rounds, BTreeSet::new(), &facts, start + QUARANTINE)
            .unwrap();
        assert_eq!(table.free_offset(&intent, me, vni), Ok(32));
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
