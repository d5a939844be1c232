//! Plans the addition of nodes, address blocks and virtual addresses (VIPs) without reading the kernel.
//!
//! On the IPVS data path each network has a namespace, its *sandbox*. In a large cluster a sandbox holds tens of
//! thousands of entries, which a full plan would have to read.

use std::collections::{BTreeMap, BTreeSet};

use super::OverlayPlan;
use crate::{
    desired::DesiredOverlay,
    objects::{Ns, WantedNamespace, WantedObjects},
    step::OverlayStep,
};

/// Plans the steps from `before` to `after`. The kernel must hold the objects of `before`, without a refused
/// endpoint.
///
/// Returns `None` unless `after` only adds entries to sandboxes, and routes that lead there. The caller then needs a
/// full plan.
pub fn plan_growth(
    before: &DesiredOverlay,
    after: &DesiredOverlay,
    build_objects: impl Fn(&DesiredOverlay) -> WantedObjects,
) -> Option<OverlayPlan> {
    if before.endpoints != after.endpoints {
        return None;
    }

    let old = build_objects(&differing_part(before, after));
    let mut wanted = build_objects(&differing_part(after, before));
    let mut plan = OverlayPlan::default();
    for (path, sandbox) in &mut wanted.sandboxes {
        let old = &old.sandboxes.get(path)?.space;
        plan.steps
            .extend(take_additions(&Ns::Sandbox(path.clone()), old, &mut sandbox.space));
    }
    plan.steps
        .extend(take_new_routes(&Ns::Host, &old.host, &mut wanted.host));

    // With the additions taken out, any remaining difference is a change or a removal.
    (wanted == old).then_some(plan)
}

/// Copies `overlay` without the nodes and VIPs that `other` has too.
///
/// That does not affect the remaining entries, because no entry depends on more than one node or VIP.
fn differing_part(overlay: &DesiredOverlay, other: &DesiredOverlay) -> DesiredOverlay {
    let mut part = overlay.clone();
    // One endpoint of each network shows whether the objects of endpoints change, and which sandboxes have a task.
    let mut networks = BTreeSet::new();
    part.endpoints
        .retain(|id, endpoint| networks.insert((endpoint.vni, endpoint.via_host, overlay.gateways.local.contains(id))));

    part.remotes.retain(|id, remote| other.remotes.get(id) != Some(remote));
    for (vni, network) in &mut part.networks {
        network.vips.retain(|vip| {
            other
                .networks
                .get(vni)
                .is_none_or(|other_network| !other_network.vips.contains(vip))
        });
    }
    part
}

/// Removes the entries that `old` lacks from `wanted`, and returns the steps that create them.
fn take_additions(ns: &Ns, old: &WantedNamespace, wanted: &mut WantedNamespace) -> Vec<OverlayStep> {
    let mut steps = Vec::new();
    for (link, classifier) in wanted
        .classifiers
        .extract_if(.., |filter| !old.classifiers.contains(filter))
    {
        steps.push(OverlayStep::AddClassifier {
            ns: ns.clone(),
            link,
            classifier,
        });
    }

    for ((link, address), mac) in take_new(&old.neighbours, &mut wanted.neighbours) {
        steps.push(OverlayStep::SetNeighbour {
            ns: ns.clone(),
            link,
            address,
            mac,
        });
    }

    for ((link, mac), to) in take_new(&old.fdb, &mut wanted.fdb) {
        steps.push(OverlayStep::SetFdb {
            ns: ns.clone(),
            link,
            mac,
            to,
        });
    }

    steps.extend(take_new_routes(ns, old, wanted));
    steps
}

fn take_new_routes(ns: &Ns, old: &WantedNamespace, wanted: &mut WantedNamespace) -> Vec<OverlayStep> {
    let mut steps = Vec::new();
    for (key, route) in take_new(&old.routes, &mut wanted.routes) {
        steps.push(OverlayStep::AddRoute {
            ns: ns.clone(),
            key,
            route,
            replace: false,
        });
    }
    steps
}

fn take_new<K: Ord, V>(old: &BTreeMap<K, V>, wanted: &mut BTreeMap<K, V>) -> Vec<(K, V)> {
    wanted.extract_if(.., |key, _| !old.contains_key(key)).collect()
}
