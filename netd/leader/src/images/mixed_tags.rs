//! Finds services whose tasks run different images under one tag, as after a rebuild on one node.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use model::{
    EndpointId, Intent, Name, NodeId,
    api::{NodeImages, TaskState},
    hint,
    intent::Service,
    pushed_image,
};
use netd_lifecycle::{ClusterMember, MemberLocal};
use netd_manager::Manager;
use netd_peer::NodeCall;
use tokio::time::sleep;

use crate::leading::SharedState;

/// Least time between two looks.
const PAUSE: Duration = Duration::from_secs(3);
/// Nodes that a problem names for each version.
const MAX_NAMED: usize = 3;

/// Running tasks, with their process ids.
type Tasks = BTreeMap<EndpointId, Option<u32>>;

static STATE: MemberLocal<SharedState<Versions>> = MemberLocal::new();

/// For each node, its tasks when it was asked, and its answer.
#[derive(Default)]
struct Versions(BTreeMap<NodeId, (Tasks, NodeImages)>);

fn mere_tag(service: &Service) -> Option<&str> {
    let is_steady = service.spec.runner.is_none() && service.rollout.as_ref().is_none_or(|rollout| !rollout.is_open());
    let image = service.spec.run().image.as_deref().filter(|_| is_steady)?;
    (!image.contains('@') && pushed_image::digest(image).is_none()).then_some(image)
}

fn tagged(intent: &Intent) -> BTreeMap<&Name, &str> {
    let has_several = |name| {
        intent
            .placements
            .get(name)
            .is_some_and(|placed| placed.values().map(|slots| slots.len()).sum::<u32>() > 1)
    };
    let tags = intent
        .services
        .iter()
        .filter_map(|(name, service)| Some((name, mere_tag(service)?)));
    tags.filter(|(name, _)| has_several(*name)).collect()
}

fn running(m: &Manager, intent: &Intent) -> BTreeMap<NodeId, Tasks> {
    let (services, mut all) = (tagged(intent), BTreeMap::<_, Tasks>::new());
    if services.is_empty() {
        return all;
    }
    for (node, received) in m.dispatcher.snapshot() {
        for (id, task) in received.report.tasks.iter() {
            if task.state == TaskState::Running && id.slot().is_some_and(|(service, _)| services.contains_key(&service))
            {
                all.entry(node).or_default().insert(id.clone(), task.pid);
            }
        }
    }
    all
}

/// Asks a node only after one of its tasks has started or ended.
pub(super) async fn watch(c: &ClusterMember, m: &Manager, question: NodeCall) {
    let (board, mut reports) = (STATE.get(c), m.dispatcher.changed());
    loop {
        sleep(PAUSE).await;
        reports.mark_unchanged();
        let mut changed = running(m, &c.intent());
        board
            .lock()
            .0
            .retain(|node, (tasks, _)| changed.get(node) == Some(tasks) && changed.remove(node).is_some());
        for (node, answer) in question.on_each(changed.keys().copied().collect()).await {
            // An older release has no answer, now or later.
            let answer = answer.or_else(|e| if e.retryable { Err(e) } else { Ok(NodeImages::default()) });
            board
                .lock()
                .0
                .extend(changed.remove(&node).zip(answer.ok()).map(|entry| (node, entry)));
        }
        if reports.changed().await.is_err() {
            return;
        }
    }
}

pub(super) fn problems(c: &ClusterMember) -> Vec<String> {
    let (intent, board) = (c.intent(), STATE.get(c));
    let now = c.leading().map(|m| running(&m, &intent)).unwrap_or_default();
    let versions = board.lock();
    let mut problems = Vec::new();
    for (service, tag) in tagged(&intent) {
        // Each architecture has an image of its own.
        let mut found = BTreeMap::<&str, BTreeMap<&str, BTreeSet<&str>>>::new();
        for (id, slots) in intent
            .placements
            .get(service)
            .into_iter()
            .flat_map(|placed| placed.iter())
        {
            let current = versions.0.get(id).filter(|(tasks, _)| now.get(id) == Some(tasks));
            let Some(((tasks, images), node)) = current.zip(intent.nodes.get(id)) else {
                continue;
            };
            // A task that is still stopping may have the former image.
            if tasks
                .keys()
                .filter_map(EndpointId::slot)
                .any(|(name, slot)| name == *service && !slots.contains(slot))
            {
                continue;
            }
            for checksum in images.running.get(service.as_str()).into_iter().flatten() {
                found
                    .entry(&node.machine.arch)
                    .or_default()
                    .entry(checksum)
                    .or_default()
                    .insert(&node.hostname);
            }
        }
        if let Some(mixed) = found.values().find(|versions| versions.len() > 1) {
            let places = mixed
                .values()
                .take(MAX_NAMED)
                .map(|nodes| Vec::from_iter(nodes.iter().take(MAX_NAMED).copied()).join(" and "));
            let message = format!(
                "{service}: its tasks run {} different images named {tag}: one on {}",
                mixed.len(),
                Vec::from_iter(places).join(", one on ")
            );
            problems.push(hint::inline(
                &message,
                &format!("netctl service update {service} --push"),
            ));
        }
    }
    problems
}
