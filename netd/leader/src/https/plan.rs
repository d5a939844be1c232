//! What the HTTPS controller knows about the proxy's tasks, and what it concludes from that. There is no I/O here.
//!
//! A *bundle* is Caddy's configuration with all certificates. The controller loads one into each task.

use std::{collections::BTreeMap, sync::Arc};

use model::{
    Intent,
    https::{PROXY, RouteKey},
    problem::Problem,
};
use netd_https::{Bundle, Routes, proxy};

use super::proxy_tasks::ProxyTask;

const MAX_CONCURRENT_LOADS: usize = 16;

/// The results of loading bundles into one task.
#[derive(Default)]
pub(super) struct LoadState {
    /// The last bundle that this leader has loaded successfully.
    pub(super) bundle: Option<Arc<Bundle>>,
    pub(super) is_loading: bool,
    /// The number of failed loads since the last success.
    pub(super) failures: u32,
    pub(super) last_failure: Option<Problem>,
}

impl LoadState {
    /// Returns the state after a successful load.
    pub(super) fn loaded(bundle: Arc<Bundle>) -> LoadState {
        LoadState {
            bundle: Some(bundle),
            ..LoadState::default()
        }
    }

    /// Whether no load may start for this task, while `running_loads` are under way for all tasks.
    pub(super) fn must_wait(&self, running_loads: usize) -> bool {
        self.is_loading || running_loads >= MAX_CONCURRENT_LOADS
    }

    /// Whether the task is known to have the files of `wanted`. After a failed load its files are unknown.
    pub(super) fn has_files_of(&self, wanted: &Bundle) -> bool {
        self.failures == 0 && self.bundle.as_ref().is_some_and(|loaded| loaded.tar == wanted.tar)
    }

    fn answers_challenge(&self, routes: &Routes, name: &str) -> bool {
        self.bundle
            .as_ref()
            .is_some_and(|bundle| bundle.answers_challenges(routes) && bundle.knows_name(name))
    }
}

/// What this leader has learned about the proxy since its election.
#[derive(Default)]
pub(super) struct ProxyState {
    /// Why the service could not be set up, or a bundle could not be built.
    pub(super) failure: Option<Problem>,
    pub(super) tasks: BTreeMap<ProxyTask, LoadState>,
}

impl ProxyState {
    /// Whether the proxy can answer the CA's challenge for `name`, so that its order may start.
    ///
    /// Every task must know the current ACME account. It must know the name too, because a proxy in front may send the
    /// challenge over TLS. Tasks whose load has failed are excepted: a task that the leader cannot reach must not stop
    /// the renewals for the others.
    pub(super) fn answers_challenge(&self, routes: &Routes, name: &str) -> bool {
        self.tasks.values().any(|load| load.answers_challenge(routes, name))
            && self
                .tasks
                .values()
                .all(|load| load.answers_challenge(routes, name) || load.failures > 0)
    }

    /// Whether there are `tasks`, and all of them serve the route `key` with its current options and certificate.
    pub(super) fn all_serve(&self, tasks: &[ProxyTask], key: &RouteKey, routes: &Routes) -> bool {
        !tasks.is_empty()
            && tasks
                .iter()
                .all(|task| self.bundle_of(task).is_some_and(|bundle| bundle.serves(key, routes)))
    }

    /// Returns the oldest revision that one of `tasks` has loaded. A task without a bundle counts as 0.
    pub(super) fn oldest_revision(&self, tasks: &[ProxyTask]) -> Option<u64> {
        tasks
            .iter()
            .map(|task| self.bundle_of(task).map_or(0, |bundle| bundle.revision))
            .min()
    }

    /// Describes the most basic problem of the proxy: one of its setup, else of its service, else of a task.
    pub(super) fn problem(&self, intent: &Intent) -> Option<Problem> {
        self.failure
            .clone()
            .or_else(|| service_problem(intent))
            .or_else(|| self.load_problem())
    }

    fn load_problem(&self) -> Option<Problem> {
        // A single failure is normal for a task that was just stopping.
        self.tasks
            .values()
            .filter(|load| load.failures > 1)
            .find_map(|load| load.last_failure.clone())
    }

    fn bundle_of(&self, task: &ProxyTask) -> Option<&Bundle> {
        self.tasks.get(task)?.bundle.as_deref()
    }
}

/// Reports a proxy that has no node to run on, or whose update is paused.
fn service_problem(intent: &Intent) -> Option<Problem> {
    let service = proxy::find(intent)?;
    let placement = intent.placements.get(&proxy::name());
    if placement.is_none_or(|nodes| nodes.is_empty()) {
        return Some(Problem::new(
            format!("no active node may run {PROXY}"),
            "netctl cluster update https-constraints=EXPR",
        ));
    }

    // A changed setting is about to resume a paused update.
    if proxy::desired_spec(intent).is_ok_and(|wanted| wanted != service.spec) {
        return None;
    }

    let paused = service
        .rollout
        .as_ref()
        .filter(|rollout| rollout.is_open() && !rollout.is_moving())?;
    Some(Problem::new(
        format!("the update of {PROXY} is paused: {}", paused.message),
        format!(
            "read the logs of {PROXY} and mend the cause, or change https-constraints; then run netctl service \
             restart {PROXY}"
        ),
    ))
}

#[cfg(test)]
mod tests {
    use model::{
        EndpointId, NodeId,
        intent::{RolloutState, Service},
    };

    use super::*;
    use crate::fixtures::{intent_with, rollout};

    struct NoSecrets;

    impl netd_https::Secrets for NoSecrets {
        fn of_managers(&self, _: &str) -> Option<&[u8]> {
            None
        }

        fn of_users(&self, _: &str) -> Option<&[u8]> {
            None
        }
    }

    /// Returns a bundle that knows the name `a.test`.
    fn bundle(files: &str) -> Arc<Bundle> {
        let mut service = Service::default();
        let route = model::spec::HttpsRoute::new(80, None);
        service.spec.https.insert("a.test".into(), route);
        let mut intent = Intent::default();
        intent.services.insert("web".parse().unwrap(), service);

        let mut bundle = Bundle::new(&intent, &Routes::read(&intent, &NoSecrets), &[]).unwrap();
        bundle.tar = files.into();
        Arc::new(bundle)
    }

    fn load(files: Option<&str>, failures: u32) -> LoadState {
        LoadState {
            bundle: files.map(bundle),
            is_loading: false,
            failures,
            last_failure: (failures > 0).then(|| Problem::new("load failed", "")),
        }
    }

    fn proxy_with(loads: Vec<LoadState>) -> ProxyState {
        let mut state = ProxyState::default();
        for (slot, load) in (1..).zip(loads) {
            let task = ProxyTask {
                node: NodeId(1),
                hostname: "a".into(),
                id: EndpointId::task(&proxy::name(), slot),
                pid: None,
                networks: None,
            };
            state.tasks.insert(task, load);
        }
        state
    }

    #[test]
    fn a_load_is_skipped_only_if_the_task_certainly_has_the_files() {
        for (files, failures, expected) in [
            (None, 0, false),
            (Some("old"), 0, false),
            (Some("new"), 0, true),
            (Some("new"), 1, false),
        ] {
            assert_eq!(
                load(files, failures).has_files_of(&bundle("new")),
                expected,
                "{files:?}, {failures}"
            );
        }
    }

    #[test]
    fn orders_wait_for_every_task_that_has_not_failed() {
        for (case, loads, expected) in [
            ("no task", vec![], false),
            ("all loaded", vec![load(Some("a"), 0), load(Some("a"), 0)], true),
            ("one is new", vec![load(Some("a"), 0), load(None, 0)], false),
            ("one has failed", vec![load(Some("a"), 0), load(None, 1)], true),
            ("all have failed", vec![load(None, 1)], false),
        ] {
            let proxy = proxy_with(loads);
            assert_eq!(
                proxy.answers_challenge(&Routes::default(), "a.test"),
                expected,
                "{case}"
            );
            assert!(
                !proxy.answers_challenge(&Routes::default(), "not-loaded.test"),
                "{case}"
            );
        }
    }

    #[test]
    fn the_most_basic_problem_is_reported() {
        let mut service = Service {
            spec: proxy::desired_spec(&Intent::default()).unwrap(),
            ..Service::default()
        };
        let healthy = intent_with(PROXY, &service, &[1]);
        let unplaced = intent_with(PROXY, &service, &[]);
        service.rollout = Some(rollout(RolloutState::Paused));
        let paused = intent_with(PROXY, &service, &[1]);
        service.spec.placement.constraints.clear();
        let about_to_resume = intent_with(PROXY, &service, &[1]);

        for (intent, setup_failure, load_failures, expected) in [
            (&healthy, None, 0, None),
            (&healthy, None, 1, None),
            (&healthy, None, 2, Some("load failed")),
            (&paused, None, 2, Some("the update of netd-proxy is paused")),
            (&about_to_resume, None, 0, None),
            (&unplaced, None, 2, Some("no active node may run netd-proxy")),
            (&unplaced, Some("port taken"), 2, Some("port taken")),
        ] {
            let mut state = proxy_with(vec![load(None, load_failures)]);
            state.failure = setup_failure.map(|message| Problem::new(message, ""));
            let problem = state.problem(intent);
            let first_clause = problem.as_ref().and_then(|problem| problem.message.split(':').next());
            assert_eq!(first_clause, expected);
        }
    }
}
