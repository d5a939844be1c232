//! The leader's loop that copies pushed images. They pass through it, since workers accept no streams from each other.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use model::{
    ApiError, Code, Intent, NodeId,
    api::{ImageCopies, NodeHealth, RunnerRequest, TaskState},
    intent::Role,
    pushed_image,
};
use netd_images::{
    copies::{Copies, Demand, Member, Step},
    transfer,
};
use netd_lifecycle::{ClusterMember, Daemon, MemberLocal};
use netd_manager::{ImageGate, ImageGates, Manager};
use netd_peer::{Caller, NodeCall, NodeStream};
use tokio::{
    sync::Notify,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::mixed_tags;
use crate::leading::{SharedState, while_leading};

/// Least and most time between two rounds.
const ROUNDS_APART: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(1));
/// How long an image is copied after its push, if no service names it.
const AFTER_PUSH: Duration = Duration::from_secs(120);
const MAX_PUSHES: usize = 256;
/// A node that only seems to be at work must not hold its streams for ever.
const LONGEST_COPY: Duration = Duration::from_secs(2 * 3600);

struct Push {
    asked: Instant,
    /// Changes with each upload.
    version: u64,
    is_planned: bool,
}

static STATE: MemberLocal<SharedState<Images>> = MemberLocal::new();

#[derive(Default)]
struct Images {
    copies: Copies,
    pushes: BTreeMap<String, Push>,
    pushed: Arc<Notify>,
}

/// Runs until it is dropped.
pub async fn run(d: Arc<Daemon>) {
    let d = &d;
    while_leading(d, |c, m| async move {
        tokio::join!(
            copy_all(d, &c, &m),
            mixed_tags::watch(&c, &m, question(d, &Caller::leader()))
        );
    })
    .await;
}

pub fn question(d: &Arc<Daemon>, caller: &Caller) -> NodeCall {
    NodeCall::get(d, caller, "/v1/images/local").timeout(Duration::from_secs(12))
}

/// On the leader.
pub fn problems(c: &ClusterMember) -> Vec<String> {
    let of_copies = STATE.get(c).lock().copies.problems();
    [of_copies, mixed_tags::problems(c)].concat()
}

/// Has the image copied although no service names it yet.
pub fn want(c: &ClusterMember, image: &str, uploaded: bool) -> Result<ImageCopies, ApiError> {
    let board = STATE.get(c);
    let images = &mut *board.lock();
    if let Some(push) = images.pushes.get_mut(image).filter(|_| !uploaded) {
        push.asked = Instant::now();
        return Ok(if push.is_planned {
            images.copies.of_image(image)
        } else {
            ImageCopies::default()
        });
    }
    if images.pushes.len() >= MAX_PUSHES {
        return Err(ApiError::new(
            Code::Unavailable,
            format!("{MAX_PUSHES} images are being pushed"),
            "the same again in two minutes",
        ));
    }
    images.pushes.insert(
        image.to_owned(),
        Push {
            asked: Instant::now(),
            version: rand::random(),
            is_planned: false,
        },
    );
    images.pushed.notify_one();
    Ok(ImageCopies::default())
}

async fn copy_all(d: &Arc<Daemon>, c: &Arc<ClusterMember>, m: &Manager) {
    let (board, pushed) = (STATE.get(c), Arc::new(Notify::new()));
    *board.lock() = Images {
        pushed: pushed.clone(),
        ..Images::default()
    };
    let (began, mut intents, mut jobs) = (Instant::now(), m.store.intent(), JoinSet::new());
    loop {
        while jobs.try_join_next().is_some() {}
        let intent = intents.borrow_and_update().clone();
        let mut demands = demands(&intent);
        let (steps, has_work) = {
            let images = &mut *board.lock();
            images.pushes.retain(|_, push| push.asked.elapsed() < AFTER_PUSH);
            for (image, push) in &mut images.pushes {
                demands.entry(image.clone()).or_default().version ^= push.version;
                push.is_planned = true;
            }
            let has_work = !demands.is_empty();
            let members = if has_work {
                members(c, m, &intent)
            } else {
                BTreeMap::new()
            };
            let steps = images.copies.plan(began.elapsed(), members, demands);
            let gates = gates(&intent, &images.copies, &m.image_gates.borrow());
            m.image_gates
                .send_if_modified(|old| std::mem::replace(old, gates.clone()) != gates);
            (steps, has_work)
        };
        for step in steps {
            jobs.spawn(take(d.clone(), c.clone(), step, began));
        }
        sleep(ROUNDS_APART.0).await;
        tokio::select! {
            changed = intents.changed() => if changed.is_err() { return },
            () = pushed.notified() => {}
            Some(_) = jobs.join_next() => {}
            () = sleep(ROUNDS_APART.1), if has_work => {}
        }
    }
}

fn demands(intent: &Intent) -> BTreeMap<String, Demand> {
    let mut demands = BTreeMap::<String, Demand>::new();
    for (name, service) in &intent.services {
        for image in pushed_image::of_service(service) {
            let demand = demands.entry(image.to_owned()).or_default();
            demand.version = demand.version.max(service.changed);
            let is_image = |spec| pushed_image::of_spec(spec) == Some(image);
            let placed = intent.placements.get(name).into_iter().flat_map(|placed| placed.iter());
            let is_open = service.rollout.as_ref().is_some_and(|rollout| rollout.is_open());
            for (node, slots) in placed {
                if is_image(&service.spec) || (is_open && slots.iter().any(|slot| is_image(service.template(slot).0))) {
                    demand.nodes.insert(*node);
                    demand.service.get_or_insert_with(|| name.to_string());
                }
            }
        }
    }
    let of_proxy = intent
        .fields
        .cluster
        .https_image
        .iter()
        .filter(|image| pushed_image::digest(image).is_some());
    for image in of_proxy {
        demands.entry(image.clone()).or_default();
    }
    demands
}

fn members(c: &ClusterMember, m: &Manager, intent: &Intent) -> BTreeMap<NodeId, Member> {
    let (facts, reports) = (c.facts(), m.dispatcher.snapshot());
    let living = intent
        .nodes
        .iter()
        .filter(|(id, _)| **id == c.me || facts.health.get(id) == Some(&NodeHealth::Ready));
    living
        .map(|(id, node)| {
            let mut tasks = reports
                .get(id)
                .into_iter()
                .flat_map(|received| received.report.tasks.values());
            let member = Member {
                hostname: node.hostname.clone(),
                architecture: node.machine.arch.clone(),
                is_manager: node.role == Role::Manager,
                is_confined: intent.is_confined(*id),
                waits: tasks.any(|task| task.state < TaskState::Running && task.message.contains(pushed_image::PREFIX)),
            };
            (*id, member)
        })
        .collect()
}

fn gates(intent: &Intent, copies: &Copies, before: &ImageGates) -> ImageGates {
    let updated = intent
        .services
        .iter()
        .filter(|(_, service)| service.rollout.as_ref().is_some_and(|r| r.is_moving()));
    updated
        .filter_map(|(name, service)| {
            let (image, nodes) = (
                pushed_image::of_spec(&service.spec)?,
                intent.placements.get(name)?.keys().copied(),
            );
            let of = (service.changed, image.to_owned());
            // A gate that closes restarts the update's monitoring, so a mere doubt does not close it.
            let former = before.get(name).filter(|gate| gate.of == of);
            let still_holds =
                |node| former.is_some_and(|gate| gate.holders.contains(&node)) && !copies.lacks(image, node);
            let gate = ImageGate {
                of,
                holders: nodes
                    .clone()
                    .filter(|node| copies.holds(image, *node) || still_holds(*node))
                    .collect(),
                failing: nodes
                    .clone()
                    .filter(|node| copies.obstacle(image, *node).is_some())
                    .collect(),
                progress: match nodes.clone().find_map(|node| copies.obstacle(image, node)) {
                    _ if copies.is_lost(image) => vec!["no living node lists it".to_owned()],
                    Some(why) => vec![why.to_owned()],
                    None => copies.progress(),
                },
            };
            Some((name.clone(), gate))
        })
        .collect()
}

async fn take(d: Arc<Daemon>, c: Arc<ClusterMember>, step: Step, began: Instant) {
    let board = STATE.get(&c);
    let told = |e: ApiError| format!("{:.300}", e.message.replace(char::is_control, " "));
    match step {
        Step::Ask(node) => {
            let answer = question(&d, &Caller::leader()).on(node).await;
            board.lock().copies.answered(node, answer.map_err(told));
        }
        Step::Copy { image, from, to } => {
            let copied = timeout(
                LONGEST_COPY,
                copy(&c, &image, from, to, |bytes| board.lock().copies.count_bytes(to, bytes)),
            )
            .await;
            let result = copied.unwrap_or_else(|e| Err(transfer::broken(e.into()))).map_err(told);
            tracing::info!(image, %from, %to, ?result, "the copy of an image has ended");
            board.lock().copies.copied(began.elapsed(), to, result);
        }
    }
}

async fn copy(
    c: &ClusterMember,
    image: &str,
    from: NodeId,
    to: NodeId,
    progress: impl Fn(u64),
) -> Result<(), ApiError> {
    const PATH: &str = "/v1/images/copies";
    let (send, receive) = (
        RunnerRequest::SendImage { name: image.into() },
        RunnerRequest::ReceiveImage { name: image.into() },
    );
    let sender = NodeStream::to_runner(c, from, Caller::leader(), PATH, &send).await;
    let mut sender = sender.map_err(|e| ApiError {
        message: format!("its source, node {from}: {}", e.message),
        ..e
    })?;
    let mut receiver = NodeStream::to_runner(c, to, Caller::leader(), PATH, &receive).await?;
    transfer::relay(&mut sender.io, &mut receiver.io, progress).await
}
