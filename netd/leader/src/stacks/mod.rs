//! Deploys stacks. [`netd_deployments::deploy`] decides, and this module does the I/O.
//!
//! 1. [`submit`] takes a request. `files` turns its secrets, configs and logins into commands, so that it keeps only their
//!    names.
//! 2. `admission` makes a plan, and tries all of it on a copy of the state and on the nodes. It uses `project` for the
//!    data of a Compose project, `images` for digests, and `host_checks`. A dry run ends here, with a `preview`.
//! 3. `store` puts the plan into the log. If another deployment of the stack has yet to end, it stores the request
//!    instead, which is admitted at its turn.
//! 4. The `controller` makes the moves, with the `observer` for its waits, and `ending` writes the report.
//!
//! # Where a check belongs
//!
//! A check that can refuse the creation or update of a service must also run before a deployment's first change.
//! One that needs only the log belongs in the state machine or in [`crate::admission`], and the copy then has it too.
//! One that asks the nodes must also be called in `host_checks`.
//!
//! No task runs in the copy, and no rollout ends there. So a service that stays cannot pass a fixed address of its
//! tasks to another service in one deployment. The real write would race with the node that returns the address.

mod admission;
mod client_writes;
mod controller;
mod ending;
mod files;
mod host_checks;
mod images;
mod observer;
mod parts;
mod preview;
mod project;
mod rollback;
mod store;

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher, BuildHasherDefault, DefaultHasher},
    sync::Arc,
    time::Duration,
};

use model::{
    ApiError, Code, Name, STACK_LABEL,
    api::{DeploymentState, DeploymentView, StackSpec},
    format,
    limits::MAX_OPEN_DEPLOYMENTS,
};
use netd_lifecycle::{Daemon, MemberLocal};
use netd_util::shell::Word;
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, MutexGuard, Notify};

use self::store::{Head, Work};
pub use self::{client_writes::preview_writes, controller::run, parts::add_part, store::find_user_of_file};
use crate::{leading::SharedState, log_writes::commit, volumes::leader::Leader};

/// The longest name of a stack, in bytes.
const MAX_NAME: usize = 255;

/// Held while the deployments of a stack are changed. A hash of its name chooses one.
static LOCKS: [Mutex<()>; 256] = [const { Mutex::const_new(()) }; 256];
/// Wakes the controller for a new deployment.
static SUBMITTED: Notify = Notify::const_new();
/// What the services of each running deployment wait for, by its stack. That changes too often for the log.
static WAITS: MemberLocal<SharedState<BTreeMap<String, BTreeMap<Name, String>>>> = MemberLocal::new();

/// How a deployment is carried out.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Options {
    /// How long each wait may last without progress.
    pub timeout: Duration,
    /// Whether it ends with its last write, without waiting for the tasks.
    pub detach: bool,
    /// Whether it begins without pulling images.
    pub skips_pulls: bool,
    /// Whether it is only admitted and described.
    pub is_dry_run: bool,
}

/// Admits a deployment and starts it, or lets it wait for its turn. Without a `request`, it is a rollback.
///
/// A repeat of the client's request finds the deployment that the first try has made.
pub async fn submit(
    daemon: &Arc<Daemon>,
    stack: String,
    request: Option<StackSpec>,
    options: Options,
) -> Result<DeploymentView, ApiError> {
    check_name(&stack)?;
    let leader = Leader::of(daemon)?;
    let id = netd_manager::request_number().unwrap_or_default();

    // The task goes on if the client disconnects, and its commands do not use the ids of the client's request.
    let task = netd_support::sync::spawn(netd_support::sync::boxed(async move {
        let _lock = if options.is_dry_run {
            None
        } else {
            Some(lock(&stack).await)
        };
        let result = match store::find(&leader.manager, &stack, id) {
            Some(head) => Ok(head.view),
            None => take(&leader, &stack, id, request, options).await,
        };
        // A write that has timed out may yet have entered the log.
        SUBMITTED.notify_one();
        result
    }));
    task.await.map_err(|e| ApiError::internal("admitting a stack", e))?
}

async fn take(
    leader: &Leader,
    stack: &str,
    id: u64,
    request: Option<StackSpec>,
    options: Options,
) -> Result<DeploymentView, ApiError> {
    let manager = &leader.manager;
    let ahead = store::list_open(manager, stack);
    let is_its_turn = ahead.is_empty() || options.is_dry_run;
    if !is_its_turn && ahead.len() >= MAX_OPEN_DEPLOYMENTS {
        let message = format!("{MAX_OPEN_DEPLOYMENTS} deployments of {stack} wait or run already");
        return Err(ApiError::new(
            Code::Conflict,
            message,
            format!("netctl stack watch {}", Word(stack)),
        ));
    }
    let mut head = Head {
        stack: stack.to_owned(),
        sequence: store::list(manager, stack).last().map_or(0, |last| last.sequence + 1),
        options,
        // A leader of the previous release would leave it lying, and a later one must not resume an outdated plan.
        only_in_term: (!format::is_finished(&leader.intent().fields.cluster)).then(|| controller::term(manager)),
        ..Head::default()
    };
    head.view.id = id;
    head.view.is_rollback = request.is_none();

    let (mut work, file_commands) = match request {
        None => (Work::Rollback, Vec::new()),
        Some(request) => {
            let mut request = parts::assemble(&leader.member, stack, request)?;
            complete_request(stack, &mut request)?;
            let (stored, intent) = manager.store.with(|state| (state.files().clone(), state.intent()));
            for (name, service) in &request.services {
                cluster::state::check_sizes(&intent, name, &service.spec)?;
            }
            let commands = files::take_files(&mut request, &stored, &intent, &mut head)?;
            (Work::Deploy(Box::new(request)), commands)
        }
    };
    if is_its_turn {
        work = Work::Admitted(Box::new(
            admission::admit(leader, &mut head, work, &file_commands).await?,
        ));
    }
    if options.is_dry_run {
        head.view.state = DeploymentState::Done;
        return Ok(head.view);
    }

    head.check_size()?;
    for command in file_commands {
        commit(manager, command).await?;
    }
    head.mark_files_as_created();
    store::write(manager, &mut head, Some(&work)).await?;
    Ok(head.view)
}

/// Returns the stack's latest deployments, the oldest first, or only the one with the number `id`.
pub async fn list(leader: &Leader, stack: &str, id: Option<u64>) -> Vec<DeploymentView> {
    let heads = match id {
        Some(id) => Vec::from_iter(store::find(&leader.manager, stack, id)),
        None => {
            // A deployment that is being admitted is not stored yet.
            let _lock = lock(stack).await;
            store::list(&leader.manager, stack)
        }
    };
    let waits = WAITS.get(&leader.member);
    let views = heads.into_iter().map(|Head { mut view, .. }| {
        if !view.state.has_ended() {
            view.progress = waits.lock().get(stack).cloned().unwrap_or_default();
        }
        view
    });
    views.collect()
}

/// Ends the stack's unfinished deployments, and returns them. Their changes so far stay, and a job that runs goes on.
pub async fn cancel(leader: &Leader, stack: &str) -> Result<Vec<DeploymentView>, ApiError> {
    let _lock = lock(stack).await;
    let mut cancelled = Vec::new();
    for head in store::list_open(&leader.manager, stack).into_iter().rev() {
        let error = ApiError::new(Code::NotConverged, "the deployment was cancelled", "").because("cancelled");
        cancelled.push(ending::abort(leader, head, error).await?);
    }
    Ok(cancelled)
}

async fn lock(stack: &str) -> MutexGuard<'static, ()> {
    let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(stack);
    LOCKS[hash as usize % LOCKS.len()].lock().await
}

fn check_name(stack: &str) -> Result<(), ApiError> {
    if (1..=MAX_NAME).contains(&stack.len()) && !stack.contains(|c: char| c == '/' || c.is_control()) {
        return Ok(());
    }
    let message = format!("{stack:.80?} is no name for a stack");
    Err(ApiError::new(Code::Invalid, message, "use letters, digits, - and _"))
}

/// Refuses a request that contradicts itself, and gives its objects the stack's label.
fn complete_request(stack: &str, request: &mut StackSpec) -> Result<(), ApiError> {
    let invalid = |message: String, hint: &str| Err(ApiError::new(Code::Invalid, message, hint));
    let count = request.services.len();
    if count > StackSpec::MAX_SERVICES {
        let message = format!("the stack has {count} services, more than {}", StackSpec::MAX_SERVICES);
        return invalid(message, "split it into several stacks, which share external networks");
    }
    if let Some(unknown) = request.only.iter().find(|name| !request.services.contains_key(*name)) {
        return invalid(
            format!("only: the stack has no service {unknown}"),
            "name one of its services",
        );
    }
    if request.prune && !request.only.is_empty() {
        return invalid(
            "a deployment of only some services cannot prune".to_owned(),
            "leave out one of the two",
        );
    }

    let mut jobs = BTreeSet::new();
    let mut steps = request.services.values().flat_map(|service| &service.pre_start);
    if let Some(step) = steps.find(|step| !jobs.insert(&step.name)) {
        return invalid(
            format!("two steps of pre_start are named {}", step.name),
            "rename one of them",
        );
    }

    let mut labels = Vec::from_iter(request.networks.values_mut().map(|network| &mut network.labels));
    let files = request.secrets.values_mut().chain(request.configs.values_mut());
    labels.extend(files.map(|file| &mut file.labels));
    for service in request.services.values_mut() {
        labels.push(&mut service.spec.labels);
        labels.extend(service.pre_start.iter_mut().map(|step| &mut step.spec.labels));
    }
    for labels in labels {
        labels.insert(STACK_LABEL.to_owned(), stack.to_owned());
    }
    Ok(())
}
