//! The leader's loop that copies pushed images to the nodes that need them.
//!
//! Each round passes the needed images and the live nodes to the scheduler [`Copies`], and runs the steps that it
//! returns: listing a node's images, or copying one. The bytes pass through the leader, since workers accept no
//! streams from each other. The round also tells the manager which rollouts must wait for their image.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::{Duration, Instant},
};

use model::{
    ApiError, Code, Intent, NodeId,
    api::{ImageCopies, NodeHealth, RunnerRequest, TaskState},
    intent::Role,
    problem::{Cause, Problem},
    pushed_image,
    reasons::TaskReason,
};
use netd_images::{
    copies::{Copies, Demand, Member, Step},
    transfer,
};
use netd_lifecycle::{ClusterMember, Daemon, MemberLocal};
use netd_manager::Manager;
use netd_peer::{Caller, NodeCall, NodeStream};
use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{mixed_tags, plan};
use crate::leading::{SharedState, while_leading};

/// The pause after each round, which batches a burst of changes.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// How often a round runs without an event, while any image is needed.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a node may take to list its images.
const LIST_TIMEOUT: Duration = Duration::from_secs(12);
/// How long after a client's last request an image is still copied, if no service uses it.
const PUSH_LIFETIME: Duration = Duration::from_secs(120);
const MAX_PUSHES: usize = 256;
/// Bounds one copy, so that a node that only pretends to make progress cannot hold its streams for ever.
const COPY_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

/// An image that is to be copied ahead of its tasks: after an upload, or before a move.
struct Push {
    last_requested: Instant,
    /// A random number for each upload. A change makes the scheduler ask the nodes again.
    version: u64,
    /// Whether a round has passed this upload to the scheduler.
    is_planned: bool,
    /// The nodes that need the image although they have no task yet.
    nodes: BTreeSet<NodeId>,
}

static STATE: MemberLocal<SharedState<ImageState>> = MemberLocal::new();

#[derive(Default)]
struct ImageState {
    copies: Copies,
    /// The recent pushes, by the image's name.
    pushes: BTreeMap<String, Push>,
    /// Wakes the loop after a push.
    pushed: Arc<Notify>,
}

impl ImageState {
    /// Adds `node` to the receivers of a push. Returns the outcome of its copy, once there is one.
    fn poll_copy(&mut self, image: &str, node: NodeId) -> Option<Result<(), String>> {
        let push = self.pushes.get_mut(image)?;
        push.nodes.insert(node);
        if !push.is_planned {
            None
        } else if self.copies.holds(image, node) {
            Some(Ok(()))
        } else if self.copies.is_lost(image) {
            Some(Err("no living node lists it".to_owned()))
        } else {
            self.copies.obstacle(image, node).map(|why| Err(why.to_owned()))
        }
    }

    /// Forgets the expired pushes, and adds the others to `demands`.
    fn add_pushes(&mut self, demands: &mut BTreeMap<String, Demand>) {
        self.pushes
            .retain(|_, push| push.last_requested.elapsed() < PUSH_LIFETIME);
        for (image, push) in &mut self.pushes {
            // The combined version changes with an upload as well as with an update of a service.
            let demand = demands.entry(image.clone()).or_default();
            demand.version ^= push.version;
            demand.nodes.extend(&push.nodes);
            push.is_planned = true;
        }
    }
}

/// Runs the controller whenever this node leads, until the future is dropped.
pub async fn run(daemon: Arc<Daemon>) {
    let daemon = &daemon;
    while_leading(daemon, |member, manager| async move {
        tokio::join!(
            run_rounds(daemon, &member, &manager),
            mixed_tags::track_images(&member, &manager, list_images_call(daemon, &Caller::leader()))
        );
    })
    .await;
}

/// Builds the call that asks a node for its images.
pub fn list_images_call(daemon: &Arc<Daemon>, caller: &Caller) -> NodeCall {
    NodeCall::get(daemon, caller, "/v1/images/local").timeout(LIST_TIMEOUT)
}

/// Describes failed copies, lost images and mixed tags. Call it on the leader.
pub fn problems(member: &ClusterMember) -> Vec<Problem> {
    let copy_problems = STATE.get(member).lock().copies.problems();
    let problems = copy_problems.into_iter().chain(mixed_tags::problems(member));
    problems.map(|problem| problem.caused_by(Cause::Image)).collect()
}

/// Asks for copies of `image` although no service uses it yet, and returns their progress.
///
/// A client polls this. It sets `uploaded` in its first request after an upload, which outdates what the nodes
/// have reported about the image.
pub fn request_copies(member: &ClusterMember, image: &str, uploaded: bool) -> Result<ImageCopies, ApiError> {
    let shared = STATE.get(member);
    let state = &mut *shared.lock();
    if !uploaded && let Some(push) = state.pushes.get_mut(image) {
        push.last_requested = Instant::now();
        if !push.is_planned {
            return Ok(ImageCopies::default());
        }
        return Ok(state.copies.image_status(image));
    }

    if state.pushes.len() >= MAX_PUSHES {
        return Err(ApiError::new(
            Code::Unavailable,
            format!("{MAX_PUSHES} images are being pushed"),
            "the same again in two minutes",
        ));
    }
    let push = Push {
        last_requested: Instant::now(),
        version: rand::random(),
        is_planned: false,
        nodes: BTreeSet::new(),
    };
    state.pushes.insert(image.to_owned(), push);
    state.pushed.notify_one();
    Ok(ImageCopies::default())
}

/// Has `image` copied to `node`, and waits until it is there. Fails if a copy fails, or no node has the image.
///
/// It would wait for ever for a dead node, or after this node has lost the lead. The caller must watch for both.
pub(crate) async fn provide_copy(member: &ClusterMember, image: &str, node: NodeId) -> Result<(), ApiError> {
    // The node may have pruned the image since its last answer.
    let mut asks_anew = true;
    loop {
        request_copies(member, image, std::mem::take(&mut asks_anew))?;
        let outcome = STATE.get(member).lock().poll_copy(image, node);
        if let Some(result) = outcome {
            return result.map_err(|why| {
                let message = format!("cannot copy the image {}: {why}", pushed_image::short_name(image));
                ApiError::new(Code::Conflict, message, "netctl image ls").about("image", image)
            });
        }
        sleep(MIN_ROUND_INTERVAL).await;
    }
}

async fn run_rounds(daemon: &Arc<Daemon>, member: &Arc<ClusterMember>, manager: &Manager) {
    let shared = STATE.get(member);
    let pushed = Arc::new(Notify::new());
    *shared.lock() = ImageState {
        pushed: pushed.clone(),
        ..ImageState::default()
    };

    let started = Instant::now();
    let mut intents = manager.store.intent();
    let mut jobs = JoinSet::new();
    loop {
        while jobs.try_join_next().is_some() {}
        let intent = intents.borrow_and_update().clone();
        let mut demands = plan::image_demands(&intent);
        for (service, image) in crate::deployments::rollback_images(manager) {
            let later_use = netd_images::copies::LaterUse::StackRollback(service.to_string());
            demands.entry(image).or_default().later_uses.insert(later_use);
        }

        let has_work;
        let steps = {
            let mut state = shared.lock();
            state.add_pushes(&mut demands);
            has_work = !demands.is_empty();
            let members = if has_work {
                live_members(member, manager, &intent)
            } else {
                BTreeMap::new()
            };
            let is_living = |node| members.contains_key(&node);
            let destinations = manager
                .store
                .with(|log| plan::plan_destinations(log, is_living, &mut demands));
            let steps = state.copies.plan(started.elapsed(), members, demands);
            publish_gates(manager, &intent, &destinations, &state.copies);
            steps
        };
        for step in steps {
            jobs.spawn(run_step(daemon.clone(), member.clone(), step, started));
        }

        sleep(MIN_ROUND_INTERVAL).await;
        tokio::select! {
            changed = intents.changed() => if changed.is_err() { return },
            () = pushed.notified() => {}
            Some(_) = jobs.join_next() => {}
            () = sleep(POLL_INTERVAL), if has_work => {}
        }
    }
}

/// Tells the manager's rollouts which nodes have their new image.
fn publish_gates(manager: &Manager, intent: &Intent, destinations: &plan::Destinations, copies: &Copies) {
    let gates = plan::rollout_gates(intent, destinations, copies, &manager.image_gates.borrow());
    manager
        .image_gates
        .send_if_modified(|old| std::mem::replace(old, gates.clone()) != gates);
}

/// Describes this node and all other ready nodes for the scheduler.
fn live_members(member: &ClusterMember, manager: &Manager, intent: &Intent) -> BTreeMap<NodeId, Member> {
    let facts = member.facts();
    let reports = manager.dispatcher.snapshot();

    let living = intent
        .nodes
        .iter()
        .filter(|(id, _)| **id == member.me || facts.health.get(id) == Some(&NodeHealth::Ready));
    living
        .map(|(id, node)| {
            let mut tasks = reports
                .get(id)
                .into_iter()
                .flat_map(|received| received.report.tasks.values());
            let summary = Member {
                hostname: node.hostname.clone(),
                architecture: node.machine.arch.clone(),
                is_manager: node.role == Role::Manager,
                is_confined: intent.is_confined(*id),
                waits: tasks
                    .any(|task| task.state < TaskState::Running && task.has_reason(TaskReason::AwaitsPushedImage)),
            };
            (*id, summary)
        })
        .collect()
}

/// Runs one step, and reports its result to the scheduler, whose clock counts from `started`.
async fn run_step(daemon: Arc<Daemon>, member: Arc<ClusterMember>, step: Step, started: Instant) {
    let state = STATE.get(&member);
    match step {
        Step::Ask(node) => {
            let images = list_images_call(&daemon, &Caller::leader()).on(node).await;
            state.lock().copies.record_answer(node, images.map_err(sanitize_error));
        }
        Step::Copy { image, from, to } => {
            let copy = copy_image(&member, &image, from, to, |bytes| {
                state.lock().copies.count_bytes(to, bytes)
            });
            let result = timeout(COPY_TIMEOUT, copy)
                .await
                .unwrap_or_else(|elapsed| Err(transfer::stream_error(elapsed.into())))
                .map_err(sanitize_error);
            tracing::info!(image, %from, %to, ?result, "the copy of an image has ended");
            state.lock().copies.record_copy(started.elapsed(), to, result);
        }
    }
}

/// Reduces another node's error to one short line that is safe to print.
fn sanitize_error(error: ApiError) -> String {
    format!("{:.300}", error.message.replace(char::is_control, " "))
}

/// Relays `image` from one node's netd-run to another's. Calls `progress` with the size of each relayed part.
async fn copy_image(
    member: &ClusterMember,
    image: &str,
    from: NodeId,
    to: NodeId,
    progress: impl Fn(u64),
) -> Result<(), ApiError> {
    const AUDIT_PATH: &str = "/v1/images/copies";
    let send = RunnerRequest::SendImage { name: image.into() };
    let receive = RunnerRequest::ReceiveImage { name: image.into() };

    let sender = NodeStream::to_runner(member, from, Caller::leader(), AUDIT_PATH, &send).await;
    let mut sender = sender.map_err(|e| ApiError {
        message: format!("its source, node {from}: {}", e.message),
        ..e
    })?;
    let mut receiver = NodeStream::to_runner(member, to, Caller::leader(), AUDIT_PATH, &receive).await?;
    transfer::relay(&mut sender.io, &mut receiver.io, progress).await
}
