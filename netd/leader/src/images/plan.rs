//! The image controller's decisions that follow from the log. There is no I/O here.
//!
//! A [`Demand`] tells the scheduler [`Copies`] which nodes need a pushed image. An [`ImageGate`] tells a rollout
//! which nodes have the new image, so that it does not replace tasks before their successors can start.

use std::collections::{BTreeMap, BTreeSet};

use cluster::state::State;
use model::{
    Intent, Name, NodeId,
    intent::{Rollout, Service, SlotSet, slots::union_all},
    pushed_image,
};
use netd_images::copies::{Copies, Demand, LaterUse};
use netd_manager::{ImageGate, ImageGates};

/// The nodes to which each update is going to move tasks. They need its image before it stops one.
pub(super) type Destinations = BTreeMap<Name, BTreeSet<NodeId>>;

/// Finds the destinations of the updates to a pushed image among the `living` nodes, and adds them to the `demands`.
pub(super) fn plan_destinations(
    state: &State,
    is_living: impl Fn(NodeId) -> bool,
    demands: &mut BTreeMap<String, Demand>,
) -> Destinations {
    let mut destinations = Destinations::new();
    let intent = state.intent();
    let architecture = |node: &NodeId| intent.nodes.get(node).map(|node| &node.machine.arch);
    for (name, service) in &intent.services {
        if let Some(rollout) = service.rollout.as_ref().filter(|rollout| rollout.is_moving())
            && let Some(demand) = pushed_image::of_spec(&service.spec).and_then(|image| demands.get_mut(image))
        {
            let pending = union_all(rollout.pending.iter().map(|group| &group.slots));
            // The image has one platform, and is copied to no node of another.
            let present = intent.placements.get(name).into_iter().flat_map(|placed| placed.keys());
            let architectures = BTreeSet::from_iter(present.map(architecture));
            let can_start = |node| is_living(node) && architectures.contains(&architecture(&node));
            let nodes = BTreeSet::from_iter(state.choose_nodes(name, &pending, |_, _| true, can_start).into_keys());
            demand.nodes.extend(&nodes);
            destinations.insert(name.clone(), nodes);
        }
    }
    destinations
}

/// Returns the demand for each pushed image that the cluster refers to.
///
/// An image that only a rollback or the setting `https-image` names has a demand without nodes.
pub(super) fn image_demands(intent: &Intent) -> BTreeMap<String, Demand> {
    let mut demands = BTreeMap::<String, Demand>::new();
    for (name, service) in &intent.services {
        for image in pushed_image::of_service(service) {
            let demand = demands.entry(image.to_owned()).or_default();
            demand.version = demand.version.max(service.changed);
            for (node, slots) in intent.placements.get(name).into_iter().flatten() {
                if slots_need_image(service, slots, image) {
                    demand.nodes.insert(*node);
                    demand.service.get_or_insert_with(|| name.to_string());
                }
            }

            if pushed_image::of_spec(&service.spec) == Some(image) {
                demand.later_uses.insert(LaterUse::IdleService(name.to_string()));
            } else if service.previous.as_deref().and_then(pushed_image::of_spec) == Some(image) {
                demand.later_uses.insert(LaterUse::Rollback(name.to_string()));
            }
        }
    }

    if let Some(image) = &intent.fields.cluster.https_image
        && pushed_image::digest(image).is_some()
    {
        demands
            .entry(image.clone())
            .or_default()
            .later_uses
            .insert(LaterUse::Proxy);
    }
    demands
}

/// Whether `image` is the service's current one, or an unfinished rollout still runs it in one of `slots`.
fn slots_need_image(service: &Service, slots: &SlotSet, image: &str) -> bool {
    if pushed_image::of_spec(&service.spec) == Some(image) {
        return true;
    }
    service.rollout.as_ref().is_some_and(Rollout::is_open)
        && slots.iter().any(|slot| {
            let (spec, _) = service.template(slot);
            pushed_image::of_spec(spec) == Some(image)
        })
}

/// Returns a gate for each service that is rolling out a pushed image. `previous` is the last round's result.
pub(super) fn rollout_gates(
    intent: &Intent,
    destinations: &Destinations,
    copies: &Copies,
    previous: &ImageGates,
) -> ImageGates {
    let mut gates = ImageGates::new();
    for (name, service) in &intent.services {
        if service.rollout.as_ref().is_some_and(Rollout::is_moving)
            && let Some(image) = pushed_image::of_spec(&service.spec)
            && let Some(placed) = intent.placements.get(name)
        {
            let destinations = destinations.get(name).cloned().unwrap_or_default();
            let nodes = Vec::from_iter(placed.keys().chain(&destinations).copied());
            let gate = build_gate(service, image, &nodes, copies, previous.get(name));
            gates.insert(name.clone(), ImageGate { destinations, ..gate });
        }
    }
    gates
}

fn build_gate(
    service: &Service,
    image: &str,
    nodes: &[NodeId],
    copies: &Copies,
    previous: Option<&ImageGate>,
) -> ImageGate {
    let mut gate = ImageGate {
        of: (service.changed, image.to_owned()),
        destinations: BTreeSet::new(),
        holders: BTreeSet::new(),
        failing: BTreeSet::new(),
        progress: describe_progress(image, nodes, copies),
    };
    let previous = previous.filter(|previous| previous.of == gate.of);

    for &node in nodes {
        // A gate that closes restarts the rollout's monitoring. So a node remains a holder until it reports that it
        // lacks the image; a missing or failed response is not enough.
        let was_holder = previous.is_some_and(|previous| previous.holders.contains(&node));
        if copies.holds(image, node) || (was_holder && !copies.lacks(image, node)) {
            gate.holders.insert(node);
        }
        if copies.obstacle(image, node).is_some() {
            gate.failing.insert(node);
        }
    }
    gate
}

/// Tells the user why the image cannot arrive, or else how far the copies are.
fn describe_progress(image: &str, nodes: &[NodeId], copies: &Copies) -> Vec<String> {
    if copies.is_lost(image) {
        return vec!["no living node lists it".to_owned()];
    }
    match nodes.iter().find_map(|node| copies.obstacle(image, *node)) {
        Some(obstacle) => vec![obstacle.to_owned()],
        None => copies.progress(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use model::{
        NodeId, ServiceSpec,
        api::NodeImages,
        intent::{Pending, RolloutState},
    };
    use netd_images::copies::Member;

    use super::*;
    use crate::fixtures::{intent_with, rollout};

    const NODE: NodeId = NodeId(1);

    fn pushed(name: &str) -> String {
        format!("{}{name}:{}", pushed_image::PREFIX, "0".repeat(64))
    }

    fn spec_with(image: String) -> ServiceSpec {
        let mut spec = ServiceSpec::default();
        spec.run_mut().image = Some(image);
        spec
    }

    /// A service on nodes 1 and 2 that goes from the image `old` to `new`. Node 2 is updated last.
    fn updating(state: RolloutState, changed: u64) -> Intent {
        let old = Box::new(spec_with(pushed("old")));
        let mut rollout = rollout(state);
        if rollout.is_open() {
            rollout.pending.push(Pending {
                spec: old.clone(),
                generation: 0,
                slots: [2].into_iter().collect(),
            });
        }
        let service = Service {
            spec: spec_with(pushed("new")),
            previous: Some(old),
            rollout: Some(rollout),
            changed,
            ..Service::default()
        };
        intent_with("web", &service, &[1, 2])
    }

    /// The scheduler after `NODE` has listed one image, or has failed to respond.
    fn copies_after(intent: &Intent, listed: Option<&str>) -> Copies {
        let mut copies = Copies::default();
        copies.plan(
            Duration::ZERO,
            [(NODE, Member::default())].into(),
            image_demands(intent),
        );
        let images = listed.map(|name| NodeImages {
            has_docker: true,
            pushed: [(pushed(name), Default::default())].into(),
            ..NodeImages::default()
        });
        copies.record_answer(NODE, images.ok_or_else(|| "timeout".to_owned()));
        copies
    }

    #[test]
    fn an_old_image_is_needed_only_where_it_still_runs() {
        for (state, old_nodes, gates) in [
            (RolloutState::Updating, vec![NodeId(2)], 1),
            (RolloutState::Paused, vec![NodeId(2)], 0),
            (RolloutState::Completed, vec![], 0),
        ] {
            let intent = updating(state, 7);
            let demands = image_demands(&intent);
            assert_eq!(
                demands[&pushed("new")].nodes,
                [NodeId(1), NodeId(2)].into(),
                "{state:?}"
            );
            assert_eq!(demands[&pushed("new")].version, 7);
            assert!(demands[&pushed("old")].nodes.iter().eq(&old_nodes), "{state:?}");
            assert_eq!(
                rollout_gates(&intent, &Destinations::new(), &Copies::default(), &ImageGates::new()).len(),
                gates,
                "{state:?}"
            );
        }
    }

    #[test]
    fn a_pruned_image_is_a_problem_even_if_no_task_runs_it() {
        let mut intent = updating(RolloutState::Completed, 7);
        let problems = copies_after(&intent, Some("new")).problems();
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert!(
            problems[0].to_string().starts_with("web cannot roll back"),
            "{problems:?}"
        );

        // The service is scaled to 0.
        intent.placements = Default::default();
        let problems = copies_after(&intent, Some("old")).problems();
        assert_eq!(problems.len(), 1, "{problems:?}");
        assert!(
            problems[0].to_string().starts_with("web: no living node lists"),
            "{problems:?}"
        );

        let of_silent_node = copies_after(&intent, None).problems();
        assert!(of_silent_node.is_empty(), "{of_silent_node:?}");
    }

    #[test]
    fn a_node_remains_a_holder_until_it_denies_it_or_the_service_changes() {
        let first = updating(RolloutState::Updating, 7);
        let previous = rollout_gates(
            &first,
            &Destinations::new(),
            &copies_after(&first, Some("new")),
            &ImageGates::new(),
        );

        for (case, changed, listed, is_holder, is_failing) in [
            ("still listed", 7, Some("new"), true, false),
            ("pruned", 7, Some("old"), false, false),
            ("silent", 7, None, true, true),
            ("silent after another update", 8, None, false, true),
        ] {
            let intent = updating(RolloutState::Updating, changed);
            let gates = rollout_gates(&intent, &Destinations::new(), &copies_after(&intent, listed), &previous);
            let gate = gates.values().next().unwrap();
            assert_eq!(gate.holders.contains(&NODE), is_holder, "{case}");
            assert_eq!(gate.failing.contains(&NODE), is_failing, "{case}");
        }
    }
}
