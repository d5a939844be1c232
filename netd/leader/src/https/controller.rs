//! The leader's loops: one keeps the proxy's service, the other its files and the certificates.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use model::{ApiError, Intent, Name, api::HttpsView, hint, https::PROXY};
use netd_https::{Bundle, OrderRecord, Routes, has_routes, proxy};
use netd_lifecycle::{ClusterMember, Daemon, MemberLocal};
use netd_manager::Manager;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    orders, proxy_service,
    proxy_tasks::{self, ProxyTask},
    stored::{Stored, now, write_secret},
};
use crate::leading::{SharedState, while_leading};

/// Least and most time between two rounds.
const ROUNDS_APART: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(1));
/// The first pause after a failure, and the longest. A try to start the proxy may ask a registry.
const RETRY: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(60));
const MAX_ORDERS: usize = 4;
const MAX_LOADS: usize = 16;

#[derive(Default)]
struct Loaded {
    bundle: Option<Arc<Bundle>>,
    is_loading: bool,
    failures: u32,
    failure: Option<String>,
}

static STATE: MemberLocal<SharedState<Proxy>> = MemberLocal::new();

#[derive(Default)]
struct Proxy {
    /// Why its service is not as it should be.
    failure: Option<String>,
    tasks: BTreeMap<ProxyTask, Loaded>,
}

/// Runs until it is dropped.
pub async fn run(d: Arc<Daemon>) {
    while_leading(&d, |c, m| async move {
        *STATE.get(&c).lock() = Proxy::default();
        tokio::join!(keep_service(&c, &m), keep_files(&c, &m));
    })
    .await;
}

/// On the leader.
pub fn views(c: &ClusterMember, m: &Manager) -> Vec<HttpsView> {
    let (stored, board) = (Stored::read(m), STATE.get(c));
    let (routes, tasks) = (stored.routes(), proxy_tasks::ready(c, m, &stored.intent));
    let state = board.lock();
    let bundle = |task| state.tasks.get(task)?.bundle.as_ref();
    let mut views = routes.views(now(), |name, route| {
        !tasks.is_empty()
            && tasks
                .iter()
                .all(|task| bundle(task).is_some_and(|bundle| bundle.serves(name, route)))
    });
    let trouble = trouble(&state, &stored.intent);
    for view in views.iter_mut().filter(|view| !view.served && view.problem.is_none()) {
        view.problem.clone_from(&trouble);
    }
    views
}

/// On the leader: the newest revision that all ready tasks have loaded.
pub fn loaded_revision(c: &ClusterMember, m: &Manager) -> u64 {
    let (intent, board) = (c.intent(), STATE.get(c));
    let revision = |task| Some(board.lock().tasks.get(&task)?.bundle.as_ref()?.revision);
    let all = proxy_tasks::ready(c, m, &intent)
        .into_iter()
        .map(|task| revision(task).unwrap_or(0));
    all.min().unwrap_or(intent.revision)
}

/// On the leader.
pub fn proxy_problem(c: &ClusterMember) -> Option<String> {
    trouble(&STATE.get(c).lock(), &c.intent())
}

fn trouble(state: &Proxy, intent: &Intent) -> Option<String> {
    let of_service = || {
        let rollout = &proxy::find(intent)?.rollout;
        if intent
            .placements
            .get(&proxy::name())
            .is_none_or(|placed| placed.is_empty())
        {
            return Some(format!(
                "no active node may run {PROXY}; try: netctl cluster update https-constraints=EXPR"
            ));
        }
        // A changed setting is about to resume it.
        if proxy::wanted(intent).is_ok_and(|wanted| proxy::find(intent).is_some_and(|had| had.spec != wanted)) {
            return None;
        }
        let paused = rollout
            .as_ref()
            .filter(|rollout| rollout.is_open() && !rollout.is_moving())?;
        Some(format!(
            "the update of {PROXY} is paused: {}; hint: read the logs of {PROXY} and mend the cause, or change https-constraints; then run netctl service restart {PROXY}",
            paused.message
        ))
    };
    // A task that was just ending fails once.
    let of_tasks = || {
        state
            .tasks
            .values()
            .filter(|task| task.failures > 1)
            .find_map(|task| task.failure.clone())
    };
    state.failure.clone().or_else(of_service).or_else(of_tasks)
}

async fn keep_service(c: &ClusterMember, m: &Manager) {
    let (board, mut intents, mut pause) = (STATE.get(c), m.store.intent(), RETRY.0);
    loop {
        let before = intents.borrow_and_update().clone();
        let failure = Box::pin(proxy_service::reconcile(c, m)).await.err();
        board.lock().failure = failure
            .as_ref()
            .map(|e| hint::inline(&format!("the leader cannot set up {PROXY}: {}", e.message), &e.hint));
        if failure.is_some() {
            let inputs = |intent: &Intent| (has_routes(intent), proxy::wanted(intent).ok());
            let tried = inputs(&before);
            if timeout(pause, intents.wait_for(|intent| inputs(intent) != tried))
                .await
                .is_ok()
            {
                board.lock().failure = None;
            }
            pause = (pause * 2).min(RETRY.1);
        } else if intents.changed().await.is_ok() {
            pause = RETRY.0;
        } else {
            return;
        }
        sleep(ROUNDS_APART.0).await;
    }
}

async fn keep_files(c: &Arc<ClusterMember>, m: &Arc<Manager>) {
    let (mut intents, mut keeper) = (m.store.intent(), Keeper::default());
    loop {
        intents.mark_unchanged();
        keeper.read(m);
        let has_work = !keeper.routes.by_name.is_empty();
        if keeper.start_loads(c, m) {
            keeper.start_orders(m);
        }
        keeper.forget_a_name(m).await;
        sleep(ROUNDS_APART.0).await;
        tokio::select! {
            changed = intents.changed() => if changed.is_err() { return },
            Some(_) = keeper.loads.join_next() => {}
            Some(Ok(name)) = keeper.orders.join_next() => drop(keeper.ordering.remove(&name)),
            () = sleep(ROUNDS_APART.1), if has_work => {}
        }
    }
}

#[derive(Default)]
struct Keeper {
    /// The revision and the last change of the secrets that the next four fields are derived from.
    seen: (u64, u64),
    intent: Arc<Intent>,
    routes: Routes,
    /// By the networks of a task.
    bundles: BTreeMap<Vec<Name>, Arc<Bundle>>,
    /// Names without a route, by the time at which their records can go.
    unrouted: BTreeSet<(u64, String)>,
    loads: JoinSet<()>,
    orders: JoinSet<String>,
    ordering: BTreeSet<String>,
}

impl Keeper {
    fn read(&mut self, m: &Manager) {
        let version = m.store.with(|state| (state.intent().revision, state.secrets_at()));
        if std::mem::replace(&mut self.seen, version) == version {
            return;
        }
        let stored = Stored::read(m);
        self.routes = stored.routes();
        let unrouted = stored
            .records()
            .filter(|(name, _)| !self.routes.by_name.contains_key(*name));
        self.unrouted = unrouted
            .map(|(name, record)| (record.obsolete_at(name), name.to_owned()))
            .collect();
        self.intent = stored.intent;
        self.bundles.clear();
    }

    fn bundle(&mut self, networks: &[Name]) -> Result<Arc<Bundle>, ApiError> {
        if !self.bundles.contains_key(networks) {
            self.bundles.insert(
                networks.to_vec(),
                Bundle::new(&self.intent, &self.routes, networks)?.into(),
            );
        }
        Ok(self.bundles[networks].clone())
    }

    /// Returns whether the proxy answers challenges.
    fn start_loads(&mut self, c: &Arc<ClusterMember>, m: &Manager) -> bool {
        let (board, tasks) = (STATE.get(c), proxy_tasks::ready(c, m, &self.intent));
        let mut state = board.lock();
        state
            .tasks
            .retain(|task, loaded| loaded.is_loading || tasks.contains(task));
        for task in &tasks {
            let Some(networks) = &task.networks else { continue };
            let loaded = state.tasks.entry(task.clone()).or_default();
            match self.bundle(networks) {
                _ if loaded.is_loading || self.loads.len() >= MAX_LOADS => {}
                Ok(bundle)
                    if loaded.failures == 0 && loaded.bundle.as_ref().is_some_and(|had| had.tar == bundle.tar) =>
                {
                    loaded.bundle = Some(bundle)
                }
                Ok(bundle) => {
                    loaded.is_loading = true;
                    self.loads.spawn(load(c.clone(), task.clone(), bundle, loaded.failures));
                }
                Err(e) => state.failure = Some(e.message),
            }
        }
        // A task that the leader cannot reach must not stop the renewals of the others.
        let answers = |loaded: &Loaded| {
            loaded
                .bundle
                .as_ref()
                .is_some_and(|bundle| bundle.answers_challenges(&self.routes))
        };
        state.tasks.values().any(answers)
            && state
                .tasks
                .values()
                .all(|loaded| answers(loaded) || loaded.failures > 0)
    }

    fn start_orders(&mut self, m: &Arc<Manager>) {
        let (Some(authority), Some(key)) = (&self.routes.authority, &self.routes.account) else {
            return;
        };
        for (name, route) in &self.routes.by_name {
            let is_due = self.routes.due_at(route).is_some_and(|at| at <= now());
            if is_due && self.ordering.len() < MAX_ORDERS && self.ordering.insert(name.clone()) {
                let (m, name, authority, key) = (m.clone(), name.clone(), authority.clone(), key.clone());
                self.orders.spawn(async move {
                    if let Err(e) = orders::attempt(&m, &name, &authority, &key).await {
                        tracing::warn!("the log does not take the order for {name}: {}", e.message);
                        sleep(RETRY.0).await;
                    }
                    name
                });
            }
        }
    }

    async fn forget_a_name(&mut self, m: &Manager) {
        if let Some((_, name)) = self.unrouted.first().filter(|(at, _)| *at <= now()) {
            // The next round tries again.
            let _ = write_secret(m, format!("{}{name}", OrderRecord::SECRET), None).await;
        }
    }
}

async fn load(c: Arc<ClusterMember>, task: ProxyTask, bundle: Arc<Bundle>, failures: u32) {
    let (result, board) = (proxy_tasks::load(&c, &task, &bundle).await, STATE.get(&c));
    let Err(e) = result else {
        board.lock().tasks.insert(
            task,
            Loaded {
                bundle: Some(bundle),
                ..Loaded::default()
            },
        );
        return;
    };
    let why = hint::inline(
        &format!("{PROXY} on {} cannot load its routes: {}", task.hostname, e.message),
        &e.hint,
    );
    tracing::warn!("{why}");
    board
        .lock()
        .tasks
        .entry(task.clone())
        .and_modify(|loaded| (loaded.failures, loaded.failure) = (failures + 1, Some(why)));
    sleep(RETRY.0 * failures.min(5)).await;
    board
        .lock()
        .tasks
        .entry(task)
        .and_modify(|loaded| loaded.is_loading = false);
}
