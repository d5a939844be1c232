//! The HTTPS controller: two loops on the leader, and the status that the API shows of them.
//!
//! One loop keeps the service `netd-proxy` in line with the routes and settings. The other orders certificates,
//! and loads a *bundle*, which is Caddy's configuration with all certificates, into each task of that service.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use model::{
    ApiError, Intent, Name, ServiceSpec,
    api::{HttpsView, NodeHealth},
    hint,
    https::PROXY,
    problem::{Explain, Problem},
};
use netd_https::{Bundle, Routes, has_routes, proxy};
use netd_lifecycle::{ClusterMember, Daemon, MemberLocal};
use netd_manager::Manager;
use netd_util::{Backoff, clock::unix_secs};
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    order_scheduler::OrderScheduler,
    plan::{LoadState, ProxyState},
    proxy_service,
    proxy_tasks::{self, ProxyTask},
    stored::Stored,
};
use crate::leading::{SharedState, while_leading};

/// The pause after each round, which batches a burst of changes.
const MIN_ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// How often tasks and due dates are checked while there are routes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// The longest pause between attempts to set up the proxy. Each attempt may query an image registry.
const MAX_SETUP_DELAY: Duration = Duration::from_secs(60);
/// The longest pause between attempts to load a bundle into one task.
const MAX_LOAD_DELAY: Duration = Duration::from_secs(10);

static STATE: MemberLocal<SharedState<ProxyState>> = MemberLocal::new();

/// Runs the controller whenever this node leads, until the future is dropped.
pub async fn run(daemon: Arc<Daemon>) {
    while_leading(&daemon, |member, manager| async move {
        *STATE.get(&member).lock() = ProxyState::default();
        tokio::join!(
            maintain_service(&member, &manager),
            super::proxy_ports::maintain(&manager, || loaded_revision(&member, &manager)),
            maintain_bundles(&member, &manager)
        );
    })
    .await;
}

/// Returns the status of each route. Only the leader knows whether a route is served.
pub fn route_views(member: &ClusterMember, manager: &Manager) -> Vec<HttpsView> {
    let stored = Stored::read(manager);
    let routes = stored.routes();
    let tasks = proxy_tasks::find_ready(member, manager, &stored.intent);

    let shared = STATE.get(member);
    let state = shared.lock();
    let mut views = routes.views(unix_secs(), |key| state.all_serve(&tasks, key, &routes));
    let problem = state.problem(&stored.intent);
    for view in views.iter_mut().filter(|view| !view.served && view.problem.is_none()) {
        view.problem.clone_from(&problem);
    }
    if let Some(warning) = describe_stopped_daemons(member, &tasks) {
        // A route that has a problem or lacks its certificate waits for that first.
        let waits_for_proxy = |view: &HttpsView| !view.served && view.problem.is_none() && view.expires_at.is_some();
        for view in views.iter_mut().filter(|view| waits_for_proxy(view)) {
            view.warning = Some(warning.clone());
        }
    }
    super::traffic::describe(member, &mut views);
    views
}

/// Names the nodes whose proxy task runs without netd. The leader can neither load a change there, nor check its routes.
fn describe_stopped_daemons(member: &ClusterMember, tasks: &[ProxyTask]) -> Option<String> {
    let facts = member.facts();
    let stopped = tasks
        .iter()
        .filter(|task| facts.health.get(&task.node) == Some(&NodeHealth::DaemonDown));
    let hostnames = Vec::from_iter(stopped.map(|task| task.hostname.as_str()));
    if hostnames.is_empty() {
        return None;
    }

    let message = format!(
        "netd is stopped on {}, so the proxy there may serve the route as it was before",
        hostnames.join(", ")
    );
    Some(hint::inline(&message, "start netd there"))
}

/// Returns the newest revision of the log that all ready tasks have loaded. Call it on the leader.
pub fn loaded_revision(member: &ClusterMember, manager: &Manager) -> u64 {
    let intent = member.intent();
    let tasks = proxy_tasks::find_ready(member, manager, &intent);
    STATE
        .get(member)
        .lock()
        .oldest_revision(&tasks)
        .unwrap_or(intent.revision)
}

/// Describes what is wrong with the proxy as a whole, if anything. Call it on the leader.
pub fn proxy_problem(member: &ClusterMember) -> Option<Problem> {
    STATE.get(member).lock().problem(&member.intent())
}

/// Reconciles the proxy's service after each change of the log, and retries failures.
async fn maintain_service(member: &ClusterMember, manager: &Manager) {
    let state = STATE.get(member);
    let mut intents = manager.store.intent();
    let mut backoff = Backoff::new(RETRY_DELAY, MAX_SETUP_DELAY);
    loop {
        let intent = intents.borrow_and_update().clone();
        match Box::pin(proxy_service::reconcile(member, manager)).await {
            Ok(()) => {
                state.lock().failure = None;
                if intents.changed().await.is_err() {
                    return;
                }
                backoff.reset();
            }
            Err(error) => {
                let message = format!("the leader cannot set up {PROXY}: {}", error.message);
                state.lock().failure = Some(Problem::new(message, &error.hint));

                // Only a change that concerns the proxy ends the pause early.
                let failed_inputs = service_inputs(&intent);
                let inputs_changed = intents.wait_for(|intent| service_inputs(intent) != failed_inputs);
                if timeout(backoff.next_delay(), inputs_changed).await.is_ok() {
                    state.lock().failure = None;
                }
            }
        }
        sleep(MIN_ROUND_INTERVAL).await;
    }
}

/// Returns whether the proxy is needed, and the specification that it should have.
fn service_inputs(intent: &Intent) -> (bool, Option<ServiceSpec>) {
    (has_routes(intent), proxy::desired_spec(intent).ok())
}

/// Keeps the bundle of each task current, and orders the certificates that are due.
async fn maintain_bundles(member: &Arc<ClusterMember>, manager: &Arc<Manager>) {
    let mut intents = manager.store.intent();
    let mut controller = BundleController::default();
    loop {
        intents.mark_unchanged();
        controller.read_log(manager);
        let has_routes = !controller.routes.by_name.is_empty();
        controller.start_loads(member, manager);
        controller.start_orders(member, manager);
        controller.order_scheduler.clean_up(manager).await;
        let must_poll = has_routes || controller.order_scheduler.has_leftovers();

        sleep(MIN_ROUND_INTERVAL).await;
        tokio::select! {
            changed = intents.changed() => if changed.is_err() { return },
            Some(_) = controller.loads.join_next() => {}
            () = controller.order_scheduler.wait_for_end() => {}
            () = sleep(POLL_INTERVAL), if must_poll => {}
        }
    }
}

#[derive(Default)]
struct BundleController {
    /// The intent's revision and the last change of the secrets. The next three fields are derived from that state.
    log_version: (u64, u64),
    intent: Arc<Intent>,
    routes: Routes,
    /// A cache of bundles, by the networks that a task is attached to.
    bundles: BTreeMap<Vec<Name>, Arc<Bundle>>,
    loads: JoinSet<()>,
    order_scheduler: OrderScheduler,
}

impl BundleController {
    /// Reads the routes again if the log has changed.
    fn read_log(&mut self, manager: &Manager) {
        let version = manager
            .store
            .with(|state| (state.intent().revision, state.secrets_at()));
        if version == self.log_version {
            return;
        }
        self.log_version = version;

        let stored = Stored::read(manager);
        self.routes = stored.routes();
        self.order_scheduler.read_log(&stored, &self.routes);
        self.intent = stored.intent;
        self.bundles.clear();
    }

    fn bundle_for(&mut self, networks: &[Name]) -> Result<Arc<Bundle>, ApiError> {
        if let Some(bundle) = self.bundles.get(networks) {
            return Ok(bundle.clone());
        }
        let bundle = Arc::new(Bundle::new(&self.intent, &self.routes, networks)?);
        self.bundles.insert(networks.to_vec(), bundle.clone());
        Ok(bundle)
    }

    /// Starts a load for each task whose bundle is outdated.
    fn start_loads(&mut self, member: &Arc<ClusterMember>, manager: &Manager) {
        let tasks = proxy_tasks::find_ready(member, manager, &self.intent);
        let shared = STATE.get(member);
        let mut state = shared.lock();
        state.tasks.retain(|task, load| load.is_loading || tasks.contains(task));

        for task in &tasks {
            let Some(networks) = &task.networks else { continue };
            let load = state.tasks.entry(task.clone()).or_default();
            let wanted = self.bundle_for(networks);
            if load.must_wait(self.loads.len()) {
                continue;
            }
            match wanted {
                // The files are the same, so the task has the newer revision without a reload.
                Ok(bundle) if load.has_files_of(&bundle) => load.bundle = Some(bundle),
                Ok(bundle) => {
                    load.is_loading = true;
                    self.loads
                        .spawn(load_and_record(member.clone(), task.clone(), bundle, load.failures));
                }
                Err(error) => state.failure = Some(error.explain()),
            }
        }
    }

    fn start_orders(&mut self, member: &Arc<ClusterMember>, manager: &Arc<Manager>) {
        let shared = STATE.get(member);
        let answers_challenge = |name: &str| shared.lock().answers_challenge(&self.routes, name);
        self.order_scheduler
            .start_due(member, manager, &self.routes, answers_challenge);
    }
}

/// Loads `bundle` into `task`, and records the result in [`STATE`].
async fn load_and_record(member: Arc<ClusterMember>, task: ProxyTask, bundle: Arc<Bundle>, earlier_failures: u32) {
    let result = proxy_tasks::load_bundle(&member, &task, &bundle).await;
    let state = STATE.get(&member);
    let Err(error) = result else {
        state.lock().tasks.insert(task, LoadState::loaded(bundle));
        return;
    };

    let message = format!("{PROXY} on {} cannot load its routes: {}", task.hostname, error.message);
    let failure = Problem::new(message, &error.hint);
    tracing::warn!("{failure}");
    if let Some(load) = state.lock().tasks.get_mut(&task) {
        load.failures = earlier_failures + 1;
        load.last_failure = Some(failure);
    }

    // The task counts as loading during this pause, which delays the next attempt.
    sleep((RETRY_DELAY * earlier_failures).min(MAX_LOAD_DELAY)).await;
    if let Some(load) = state.lock().tasks.get_mut(&task) {
        load.is_loading = false;
    }
}
