//! Finds the endpoints whose policy is *frozen*, because netd is stopped or locked on their node.
//!
//! A *guard* is the kernel's policy state for one endpoint, a task's interface on one network. Without netd it keeps
//! its last modes, rules and addresses, and so may deny what the current rules allow. netd reports such guards, and
//! delays updates whose new tasks they would deny. It also gives out no address that they may still trust.

use std::collections::BTreeSet;

use model::{
    EndpointRow, Intent, Name, NodeId, Outage, Vni,
    problem::{Cause, Problem, Subject},
    spec::PolicyMode,
};

use crate::{modes, party::Party, rule::End, rule_set::RuleSet};

/// The guards of one service, or of one endpoint without a service, on a node without netd.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct FrozenGuard {
    pub node: NodeId,
    pub host: String,
    /// Why netd is not running there.
    pub outage: Outage,
    /// The service or endpoint that the guards protect.
    pub party: Party,
}

/// Finds the guards that may deny a connection, among the endpoints of nodes without netd.
pub fn find_guards<'a>(
    intent: &Intent,
    endpoints: impl Iterator<Item = (NodeId, Outage, &'a EndpointRow)>,
) -> Vec<FrozenGuard> {
    let mut guards = BTreeSet::new();
    for (node, outage, row) in endpoints {
        let (Some(entry), Some((network, _))) = (intent.nodes.get(&node), intent.network_by_vni(row.vni)) else {
            continue;
        };
        let party = match (&row.service, row.v4) {
            (Some(service), _) => Party::of_service(service, network),
            (None, Some(address)) => Party::at(intent, address.into(), None),
            (None, None) => continue,
        };

        // The row is as old as the guard, and has a probe key only if the guard has an inward mode. If the current
        // mode is off nevertheless, it was turned off after that netd had stopped, and the guard may still enforce.
        let modes = party.modes(intent);
        let misses_change = modes.inward == PolicyMode::Off && row.probe_key.is_some();
        if modes.any_enforced() || misses_change {
            guards.insert(FrozenGuard {
                node,
                host: entry.hostname.clone(),
                outage,
                party,
            });
        }
    }
    guards.into_iter().collect()
}

/// Finds the networks on which these endpoints may enforce policy, each with the endpoint's node. Without netd, such a
/// node goes on granting the rights of each address there to whoever has it.
///
/// The rules play no part, since the node may have some that were removed since.
pub fn find_trusting_nodes<'a>(
    intent: &Intent,
    endpoints: impl Iterator<Item = (NodeId, &'a EndpointRow)>,
) -> BTreeSet<(Vni, NodeId)> {
    let is_policy_used = std::cell::LazyCell::new(|| modes::are_used(intent));
    let mut trusting = BTreeSet::new();
    for (node, row) in endpoints {
        let Some((network, _)) = intent.network_by_vni(row.vni) else {
            continue;
        };

        // The modes of a removed service are unknown, except that a probe key shows an inward one.
        let is_removed = row
            .service
            .as_ref()
            .is_some_and(|name| !intent.services.contains_key(name));
        let may_enforce = if is_removed {
            row.probe_key.is_some() || *is_policy_used
        } else {
            modes::of_endpoint(intent, row.service.as_ref(), network, &[]).any_enforced()
        };
        if may_enforce && intent.nodes.contains_key(&node) {
            trusting.insert((row.vni, node));
        }
    }
    trusting
}

impl FrozenGuard {
    /// Says why the guard may deny what the rules allow.
    pub fn describe(&self) -> String {
        format!(
            "{} on {}, so the policy of {} there is frozen: it knows no rule, mode or task that is newer",
            self.outage.cause(),
            self.host,
            self.party.end()
        )
    }

    /// [`Self::describe`], as a consequence of the node's outage.
    pub fn problem(&self) -> Problem {
        Problem::new(self.describe(), self.outage.remedy())
            .about(Subject::Cluster)
            .caused_by(Cause::NodeUnavailable { node: self.node })
    }

    /// Whether the guard is one of `party`'s.
    pub fn belongs_to(&self, party: &Party) -> bool {
        self.party.network == party.network && self.party.end() == party.end()
    }
}

impl RuleSet<'_> {
    /// Whether the guard lets in the present tasks of `client`, and would deny new ones.
    ///
    /// A rule that names a service matches by the addresses of its tasks, and a frozen guard learns no new ones.
    /// A rule that names a network covers future addresses too.
    pub fn denies_new_tasks(&self, guard: &FrozenGuard, client: &Name) -> bool {
        let (Some(network), Some(service)) = (&guard.party.network, self.intent.services.get(client)) else {
            return false;
        };
        let enforces = guard.party.modes(self.intent).inward == PolicyMode::Enforce;
        let shares_network = service.networks().any(|own| own == network);
        if !enforces || !shares_network {
            return false;
        }

        let client_ends = self.matching_ends(&Party::of_service(client, network));
        let server_ends = self.matching_ends(&guard.party);
        server_ends
            .iter()
            .flat_map(|end| self.rules_to(end))
            .any(|rule| client_ends.contains(&rule.from) && !matches!(rule.from, End::Network(_)))
    }
}
