//! Gets a node ready for the tasks that are to follow their data there, while they still run elsewhere.
//!
//! The node's netd-run checks what placement cannot know, such as a process's user or Docker's runtime, and fetches
//! the images.

use std::{collections::BTreeSet, time::Duration};

use cluster::volumes::{self, FilesToLeave, Group};
use futures_util::future::BoxFuture;
use model::{
    ApiError, Code, Intent, Name, NodeId, ServiceSpec,
    api::{CheckAnswer, CheckVerdict, DeclaredVolumes, ImageQuestion, RunnerRequest, TaskCheck},
    pushed_image,
    reasons::problem_lines,
};
use netd_manager::without_binds;
use tokio::time::{Instant, sleep, timeout_at};

use super::{
    leader::{Leader, NODE_TIMEOUT, search_for},
    transfer::is_lost,
};
use crate::{images::controller::provide_copy, task_check::build_check};

/// How long a request waits for the preparation. Clients and forwarding nodes give up on it after about 30 s.
pub const REQUEST_WAIT: Duration = Duration::from_secs(10);
/// Bounds a whole preparation. netd-run gives up much sooner on a pull that makes no progress.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(2 * 3600);
const MONITOR_INTERVAL: Duration = Duration::from_secs(1);
/// Names the requests in the node's audit log.
const AUDIT_PATH: &str = "/v1/volumes/prepare-move";

/// The rest of a preparation that has outlasted its deadline. It advances only while it is awaited.
pub type Preparation = BoxFuture<'static, Result<(), ApiError>>;

/// Prepares `to` for the tasks that use `volumes` on `from`. Returns `None` if that is done by the `deadline`.
pub(super) async fn prepare_until(
    leader: &Leader,
    volumes: BTreeSet<String>,
    from: NodeId,
    to: NodeId,
    deadline: Instant,
) -> Result<Option<Preparation>, ApiError> {
    let templates = templates_to_stop(&leader.intent(), volumes, from);
    let leader = leader.clone();
    let mut preparation: Preparation = Box::pin(async move {
        tokio::select! {
            result = prepare_all(&leader, &templates, to) => result,
            why = watch_for_loss(&leader, to) => Err(ApiError::new(Code::Conflict, why, "netctl node ls")),
        }
    });

    match timeout_at(deadline, &mut preparation).await {
        Ok(result) => result.map(|()| None),
        Err(_) => Ok(Some(preparation)),
    }
}

/// Refuses to take running tasks to the copy of `volume` on `to` if they could not start there, or only empty.
///
/// A slow pull is no obstacle, because a user who chooses another copy wants the writes to the present one to end.
pub async fn before_choice(leader: &Leader, volume: &str, to: NodeId) -> Result<(), ApiError> {
    let deadline = Instant::now() + REQUEST_WAIT;
    refuse_empty_copies(leader, volume, to).await?;

    for copy in volumes::recorded_copies(&leader.intent()) {
        if copy.name == volume && copy.node != to && !is_lost(leader, copy.node) {
            prepare_until(leader, [copy.name].into(), copy.node, to, deadline).await?;
        }
    }
    Ok(())
}

/// Checks each volume and bind that the choice of `volume` on `to` would exchange for an empty one.
async fn refuse_empty_copies(leader: &Leader, volume: &str, to: NodeId) -> Result<(), ApiError> {
    let intent = leader.intent();
    let slots = leader.manager.store.with(|state| state.slots_for_copy(volume, to))?;
    let mut to_leave = FilesToLeave::list(&intent, &slots, to);
    if to_leave.is_empty() {
        return Ok(());
    }

    let search = search_for(&to_leave.iter().map(|files| files.location().1.to_owned()).collect());
    let chosen = leader.data_on(to, &search).await?;
    to_leave.retain(|files| !files.has_substitute(&chosen));

    let nodes = BTreeSet::from_iter(to_leave.iter().map(|files| files.location().0));
    for node in nodes {
        let present = if is_lost(leader, node) {
            None
        } else {
            leader.data_on(node, &search).await.ok()
        };
        for files in to_leave.iter().filter(|files| files.location().0 == node) {
            files.check_empty_start(&leader.hostname(to), present.as_ref())?;
        }
    }
    Ok(())
}

/// Returns the distinct specifications of the group's tasks on `from`. A service without a task there loses nothing.
fn templates_to_stop(intent: &Intent, volumes: BTreeSet<String>, from: NodeId) -> Vec<(Name, ServiceSpec)> {
    let mut templates = Vec::new();
    for name in Group::around(intent, volumes, from).slots.into_keys() {
        let Some((service, slots)) = intent.services.get(&name).zip(intent.slots(&name, from)) else {
            continue;
        };

        let mut generations = BTreeSet::new();
        for (spec, generation) in slots.iter().map(|slot| service.template(slot)) {
            if spec.runner.is_none() && generations.insert(generation) {
                templates.push((name.clone(), spec.clone()));
            }
        }
    }
    templates
}

/// Returns the reason once the preparation of `node` can no longer succeed.
pub(crate) async fn watch_for_loss(leader: &Leader, node: NodeId) -> String {
    let began = Instant::now();
    while began.elapsed() < PREPARATION_TIMEOUT {
        sleep(MONITOR_INTERVAL).await;
        if !leader.manager.leads() {
            return "the leader has changed".to_owned();
        }
        if is_lost(leader, node) {
            return format!("{} went down", leader.hostname(node));
        }
    }
    format!("{} has not got the images in time", leader.hostname(node))
}

async fn prepare_all(leader: &Leader, templates: &[(Name, ServiceSpec)], node: NodeId) -> Result<(), ApiError> {
    // Checking the engine starts a container, so it is done only once.
    let mut is_engine_checked = false;
    for (name, spec) in templates {
        let steps = async {
            let Some(image) = &spec.run().image else {
                // The move has checked the binds already.
                return run_check(leader, without_binds(&build_check(spec)), node).await;
            };
            if !std::mem::replace(&mut is_engine_checked, true) {
                let check = TaskCheck {
                    engine_only: true,
                    ..TaskCheck::default()
                };
                run_check(leader, check, node).await?;
            }
            fetch_image(leader, spec, image, node).await
        };

        steps.await.map_err(|e| {
            let host = leader.hostname(node);
            let message = format!("{name} could not run on {host}, so no task was stopped ({})", e.message);
            ApiError::new(Code::Conflict, message, e.hint)
                .because("wrong_state")
                .about("service", name)
        })?;
    }
    Ok(())
}

async fn run_check(leader: &Leader, check: TaskCheck, node: NodeId) -> Result<(), ApiError> {
    let request = RunnerRequest::Check(Box::new(check));
    let (answer, _) = leader
        .ask_runner::<CheckAnswer>(node, AUDIT_PATH, &request, NODE_TIMEOUT)
        .await?;
    let CheckVerdict::Refused { why } = answer.verdict else {
        return Ok(());
    };
    Err(problem_lines::decode_line(&why).into_error(Code::Conflict))
}

/// Returns once `node` has the image.
pub(crate) async fn fetch_image(
    leader: &Leader,
    spec: &ServiceSpec,
    image: &str,
    node: NodeId,
) -> Result<(), ApiError> {
    if pushed_image::digest(image).is_some() {
        return provide_copy(&leader.member, image, node).await;
    }

    // To answer this question, the node pulls the image if it lacks it.
    let question = ImageQuestion {
        image: image.to_owned(),
        registry_auth: leader.manager.store.with(|state| state.files().registry_auth(spec))?,
    };
    let request = RunnerRequest::DeclaredVolumes { question };
    let answer = leader.ask_runner::<DeclaredVolumes>(node, AUDIT_PATH, &request, PREPARATION_TIMEOUT);
    answer.await.map(drop).map_err(|e| ApiError {
        hint: format!(
            "pull or load {image} on {}, and repeat the command\n\
             or update the service: a local image needs --push, and a private one --with-registry-auth",
            leader.hostname(node)
        ),
        ..e
    })
}
