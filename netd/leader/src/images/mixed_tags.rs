//! Finds services whose tasks run different images under one tag, as after a rebuild on one node.
//!
//! The image controller runs [`track_images`], which asks the nodes for the checksums of their running images.
//! [`problems`] compares those when the cluster's status is requested.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::{
    EndpointId, Intent, Name, NodeId,
    api::{NodeImages, TaskState},
    intent::Service,
    problem::Problem,
    pushed_image,
};
use netd_lifecycle::{ClusterMember, MemberLocal};
use netd_manager::Manager;
use netd_peer::NodeCall;
use tokio::time::sleep;

use crate::leading::SharedState;

const MIN_ROUND_INTERVAL: Duration = Duration::from_secs(3);
/// The most images that a problem names, and the most nodes for each image.
const MAX_NAMED: usize = 3;

/// A node's running tasks. Their process ids reveal a restart.
type Tasks = BTreeMap<EndpointId, Option<u32>>;
/// Host names, by the checksum of the image that they run.
type HostsByImage<'a> = BTreeMap<&'a str, BTreeSet<&'a str>>;

/// The images that a node has reported. They count only while the node runs the same `tasks`.
struct Inventory {
    tasks: Tasks,
    images: NodeImages,
}

static INVENTORIES: MemberLocal<SharedState<BTreeMap<NodeId, Inventory>>> = MemberLocal::new();

/// Keeps the inventories current. Asks a node again only after one of its tasks has started or ended.
pub(super) async fn track_images(member: &ClusterMember, manager: &Manager, list_images: NodeCall) {
    let inventories = INVENTORIES.get(member);
    let mut reports = manager.dispatcher.changed();
    loop {
        sleep(MIN_ROUND_INTERVAL).await;
        reports.mark_unchanged();

        let mut to_ask = running_tasks(manager, &member.intent());
        {
            let mut inventories = inventories.lock();
            inventories.retain(|node, inventory| to_ask.get(node) == Some(&inventory.tasks));
            to_ask.retain(|node, _| !inventories.contains_key(node));
        }

        for (node, response) in list_images.on_each(to_ask.keys().copied().collect()).await {
            let images = match response {
                Ok(images) => images,
                Err(error) if error.retryable => continue,
                // Asking again would not help.
                Err(_) => NodeImages::default(),
            };
            if let Some(tasks) = to_ask.remove(&node) {
                inventories.lock().insert(node, Inventory { tasks, images });
            }
        }

        if reports.changed().await.is_err() {
            return;
        }
    }
}

/// Describes each service that runs several images under its tag. Returns nothing unless this node leads.
pub(super) fn problems(member: &ClusterMember) -> Vec<Problem> {
    let intent = member.intent();
    let running = member
        .leading()
        .map(|manager| running_tasks(&manager, &intent))
        .unwrap_or_default();
    let shared = INVENTORIES.get(member);
    let inventories = shared.lock();

    let mut problems = Vec::new();
    for (service, tag) in services_to_compare(&intent) {
        if let Some(images) = find_mixed_images(&intent, service, &inventories, &running) {
            problems.push(describe_problem(service, tag, &images));
        }
    }
    problems
}

/// Returns the images of `service` on the first CPU architecture that has several. Images of different
/// architectures always differ.
fn find_mixed_images<'a>(
    intent: &'a Intent,
    service: &Name,
    inventories: &'a BTreeMap<NodeId, Inventory>,
    running: &BTreeMap<NodeId, Tasks>,
) -> Option<HostsByImage<'a>> {
    let mut by_architecture = BTreeMap::<&str, HostsByImage>::new();
    for (id, slots) in intent.placements.get(service)? {
        let (Some(inventory), Some(node)) = (inventories.get(id), intent.nodes.get(id)) else {
            continue;
        };
        if running.get(id) != Some(&inventory.tasks) {
            continue;
        }

        // A task that has lost its slot is still stopping, and may have the previous image.
        let mut running_slots = inventory.tasks.keys().filter_map(EndpointId::slot);
        if running_slots.any(|(name, slot)| name == *service && !slots.contains(slot)) {
            continue;
        }

        for checksum in inventory.images.running.get(service.as_str()).into_iter().flatten() {
            let images = by_architecture.entry(&node.machine.arch).or_default();
            images.entry(checksum).or_default().insert(&node.hostname);
        }
    }
    by_architecture.into_values().find(|images| images.len() > 1)
}

fn describe_problem(service: &Name, tag: &str, images: &HostsByImage) -> Problem {
    let places = images
        .values()
        .take(MAX_NAMED)
        .map(|hosts| Vec::from_iter(hosts.iter().take(MAX_NAMED).copied()).join(" and "));
    let message = format!(
        "{service}: its tasks run {} different images named {tag}: one on {}",
        images.len(),
        Vec::from_iter(places).join(", one on ")
    );
    Problem::new(message, format!("netctl service update {service} --push")).about_service(service)
}

/// Returns each node's running tasks of the [`services_to_compare`].
fn running_tasks(manager: &Manager, intent: &Intent) -> BTreeMap<NodeId, Tasks> {
    let services = services_to_compare(intent);
    let mut running = BTreeMap::<_, Tasks>::new();
    if services.is_empty() {
        return running;
    }

    for (node, received) in manager.dispatcher.snapshot() {
        for (id, task) in received.report.tasks.iter() {
            if task.state == TaskState::Running && id.slot().is_some_and(|(service, _)| services.contains_key(&service))
            {
                running.entry(node).or_default().insert(id.clone(), task.pid);
            }
        }
    }
    running
}

/// Returns the services that have several tasks and an [`unpinned_tag`], with that tag.
fn services_to_compare(intent: &Intent) -> BTreeMap<&Name, &str> {
    intent
        .services
        .iter()
        .filter_map(|(name, service)| Some((name, unpinned_tag(service)?)))
        .filter(|(name, _)| count_slots(intent, name) > 1)
        .collect()
}

fn count_slots(intent: &Intent, service: &Name) -> u32 {
    intent
        .placements
        .get(service)
        .map_or(0, |placed| placed.values().map(|slots| slots.len()).sum())
}

/// Returns the service's image if no digest pins it.
///
/// Returns `None` during a rollout, when different images are expected, and for a runner other than netd-run.
fn unpinned_tag(service: &Service) -> Option<&str> {
    let is_updating = service.rollout.as_ref().is_some_and(|rollout| rollout.is_open());
    if is_updating || service.spec.runner.is_some() {
        return None;
    }
    let image = service.spec.run().image.as_deref();
    image.filter(|image| !image.contains('@') && pushed_image::digest(image).is_none())
}

#[cfg(test)]
mod tests {
    use model::intent::RolloutState;

    use super::*;
    use crate::fixtures::{add_workers, intent_with, rollout, service_with_image};

    /// What sets the second of two nodes apart, besides its image.
    #[derive(Debug, Clone, Copy, PartialEq)]
    enum SecondNode {
        Ordinary,
        OtherArchitecture,
        NotAskedYet,
        RestartedItsTask,
        StopsAnOldTask,
    }

    fn web() -> Name {
        "web".parse().unwrap()
    }

    fn inventory(slot: u32, checksum: &str) -> Inventory {
        let mut images = NodeImages::default();
        images.running.insert("web".into(), [checksum.to_owned()].into());
        Inventory {
            tasks: [(EndpointId::task(&web(), slot), Some(100))].into(),
            images,
        }
    }

    #[test]
    fn only_a_settled_service_with_several_tasks_and_a_plain_tag_is_compared() {
        let pushed = format!("{}web:{}", pushed_image::PREFIX, "a".repeat(64));
        for (image, nodes, state, runner, expected) in [
            ("web:1", vec![1, 2], None, None, true),
            ("web:1", vec![1], None, None, false),
            ("web:1@sha256:abc", vec![1, 2], None, None, false),
            (pushed.as_str(), vec![1, 2], None, None, false),
            ("web:1", vec![1, 2], Some(RolloutState::Updating), None, false),
            ("web:1", vec![1, 2], Some(RolloutState::Paused), None, false),
            ("web:1", vec![1, 2], Some(RolloutState::Completed), None, true),
            ("web:1", vec![1, 2], None, Some("other"), false),
        ] {
            let mut service = service_with_image(image);
            service.rollout = state.map(rollout);
            service.spec.runner = runner.map(|name| name.parse().unwrap());

            let intent = intent_with("web", &service, &nodes);
            let is_compared = !services_to_compare(&intent).is_empty();
            assert_eq!(is_compared, expected, "{image}, {nodes:?}, {state:?}, {runner:?}");
        }
    }

    #[test]
    fn images_are_mixed_only_if_current_inventories_of_one_architecture_differ() {
        for (checksum, case, is_mixed) in [
            ("a", SecondNode::Ordinary, false),
            ("b", SecondNode::Ordinary, true),
            ("b", SecondNode::OtherArchitecture, false),
            ("b", SecondNode::NotAskedYet, false),
            ("b", SecondNode::RestartedItsTask, false),
            ("b", SecondNode::StopsAnOldTask, false),
        ] {
            let mut intent = intent_with("web", &service_with_image("web:1"), &[1, 2]);
            add_workers(&mut intent, &[1, 2]);
            if case == SecondNode::OtherArchitecture {
                intent.nodes.get_mut(&NodeId(2)).unwrap().machine.arch = "riscv64".into();
            }

            let first = inventory(1, "a");
            let mut second = inventory(2, checksum);
            if case == SecondNode::StopsAnOldTask {
                second.tasks.insert(EndpointId::task(&web(), 3), Some(50));
            }
            let running = BTreeMap::from([(NodeId(1), first.tasks.clone()), (NodeId(2), second.tasks.clone())]);
            if case == SecondNode::RestartedItsTask {
                second.tasks.insert(EndpointId::task(&web(), 2), Some(50));
            }
            let mut inventories = BTreeMap::from([(NodeId(1), first)]);
            if case != SecondNode::NotAskedYet {
                inventories.insert(NodeId(2), second);
            }

            let found = find_mixed_images(&intent, &web(), &inventories, &running);
            let both = HostsByImage::from([("a", ["h1"].into()), ("b", ["h2"].into())]);
            assert_eq!(found, is_mixed.then_some(both), "{checksum}, {case:?}");
        }
    }

    #[test]
    fn a_problem_counts_all_images_but_names_only_a_few_hosts() {
        let images = HostsByImage::from([
            ("a", ["h1", "h2", "h3", "h4"].into()),
            ("b", ["h5"].into()),
            ("c", ["h6"].into()),
            ("d", ["h7"].into()),
        ]);
        assert_eq!(
            describe_problem(&web(), "web:1", &images).to_string(),
            "web: its tasks run 4 different images named web:1: one on h1 and h2 and h3, one on h5, one on h6; \
             try: netctl service update web --push"
        );
    }
}
