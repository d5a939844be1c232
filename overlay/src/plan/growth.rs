//! Plans new members, blocks and VIPs of the routed overlay without a reading of the kernel. In a large cluster, each
//! sandbox holds tens of thousands of entries.

use std::collections::{BTreeMap, BTreeSet};

use super::OverlayPlan;
use crate::{
    desired::DesiredOverlay,
    objects::{Ns, WantedNamespace, WantedObjects},
    step::OverlayStep,
};

/// The steps for a kernel that holds `want(before)`. Returns `None` unless `now` only adds entries to sandboxes.
pub fn plan_growth(
    before: &DesiredOverlay,
    now: &DesiredOverlay,
    want: impl Fn(&DesiredOverlay) -> WantedObjects,
) -> Option<OverlayPlan> {
    if before.endpoints != now.endpoints {
        return None;
    }
    let (had, mut wanted) = (want(&differing_part(before, now)), want(&differing_part(now, before)));
    let mut plan = OverlayPlan::default();
    for (path, sandbox) in &mut wanted.sandboxes {
        let had = &had.sandboxes.get(path)?.space;
        plan.steps
            .extend(take_additions(&Ns::Sandbox(path.clone()), had, &mut sandbox.space));
    }
    (wanted == had).then_some(plan)
}

/// Leaves out the members and VIPs that `other` has too. No entry depends on two of them.
fn differing_part(one: &DesiredOverlay, other: &DesiredOverlay) -> DesiredOverlay {
    let mut part = one.clone();
    // One endpoint of each network shows whether the objects of endpoints change.
    let mut networks = BTreeSet::new();
    part.endpoints
        .retain(|_, endpoint| networks.insert((endpoint.vni, endpoint.via_host)));
    part.remotes.retain(|id, remote| other.remotes.get(id) != Some(remote));
    for (vni, network) in &mut part.networks {
        network
            .vips
            .retain(|vip| other.networks.get(vni).is_none_or(|n| !n.vips.contains(vip)));
    }
    part
}

fn take_additions(ns: &Ns, had: &WantedNamespace, wanted: &mut WantedNamespace) -> Vec<OverlayStep> {
    let mut steps = Vec::new();
    for (link, classifier) in wanted
        .classifiers
        .extract_if(.., |filter| !had.classifiers.contains(filter))
    {
        steps.push(OverlayStep::AddClassifier {
            ns: ns.clone(),
            link,
            classifier,
        });
    }
    for ((link, address), mac) in take_new(&had.neighbours, &mut wanted.neighbours) {
        steps.push(OverlayStep::SetNeighbour {
            ns: ns.clone(),
            link,
            address,
            mac,
        });
    }
    for ((link, mac), to) in take_new(&had.fdb, &mut wanted.fdb) {
        steps.push(OverlayStep::SetFdb {
            ns: ns.clone(),
            link,
            mac,
            to,
        });
    }
    for (key, route) in take_new(&had.routes, &mut wanted.routes) {
        steps.push(OverlayStep::AddRoute {
            ns: ns.clone(),
            key,
            route,
            replace: false,
        });
    }
    steps
}

fn take_new<K: Ord, V>(had: &BTreeMap<K, V>, wanted: &mut BTreeMap<K, V>) -> Vec<(K, V)> {
    wanted.extract_if(.., |key, _| !had.contains_key(key)).collect()
}
