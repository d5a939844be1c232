//! Lists the backends of a service for the overview, each with the reason why it gets no traffic, if so.
//!
//! Two sources are combined: the service's endpoints, of which a task has one on each network, and the status of its
//! tasks, which also covers those that have no endpoint yet.

use std::{collections::BTreeMap, net::IpAddr};

use model::{
    EndpointId, EndpointState, NodeId,
    api::{BackendView, ServiceView, TaskState, TaskView},
    reasons::BackendReason,
};
use serde::Serialize;

use super::traffic::{Rates, Share};

/// A task or a manually attached endpoint. A task on several networks counts once.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Backend {
    pub name: EndpointId,
    pub node: NodeId,
    pub addresses: Vec<IpAddr>,
    pub state: BackendState,
    /// Reason why it gets no new connections.
    pub why: Option<String>,
    pub rates: Rates,
    /// Whether `why` says no more than that an endpoint is starting.
    #[serde(skip)]
    is_starting: bool,
}

/// Ordered from good to bad.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum BackendState {
    Ready,
    /// Starting or draining.
    Waiting,
    Failed,
}

impl Backend {
    fn new((node, name): &(NodeId, EndpointId)) -> Backend {
        Backend {
            name: name.clone(),
            node: *node,
            addresses: Vec::new(),
            state: BackendState::Ready,
            why: None,
            rates: Rates::default(),
            is_starting: false,
        }
    }

    /// Adds one of the backend's endpoints. The backend takes the state of its worst endpoint.
    fn add_endpoint(&mut self, endpoint: &BackendView) {
        self.addresses.extend(endpoint.v4.map(IpAddr::from));
        self.addresses.extend(endpoint.v6.map(IpAddr::from));
        let (state, why) = match (endpoint.state, endpoint.why.as_deref()) {
            _ if endpoint.in_use => return,
            // netd's reason names the node by its id, which the page does not show.
            _ if is_on_dead_node(endpoint) => (BackendState::Failed, format!("node {} is down", endpoint.hostname)),
            // The endpoint has started and is not draining, so whatever keeps traffic from it is a fault.
            (EndpointState::Ready, Some(why)) => (BackendState::Failed, why.to_owned()),
            (_, Some(why)) if endpoint.has_reason(BackendReason::Unhealthy) => (BackendState::Failed, why.to_owned()),
            (_, why) => (BackendState::Waiting, why.unwrap_or("starting").to_owned()),
        };
        if state > self.state {
            self.state = state;
            self.why = Some(why);
            self.is_starting = endpoint.why.is_none() || endpoint.has_reason(BackendReason::Starting);
        }
    }

    /// Refines the state from the task's status, if the backend has no endpoint or is waiting.
    fn add_task(&mut self, task: &TaskView) {
        let attached = !self.addresses.is_empty();
        if attached && self.state != BackendState::Waiting {
            return;
        }

        let (state, word) = match task.state {
            state if state.is_failure() => (BackendState::Failed, "failed"),
            _ if task.health == Some(false) => (BackendState::Failed, "unhealthy"),
            // The endpoint has given a more specific reason, such as draining.
            _ if attached && !self.is_starting => return,
            TaskState::Assigned => (BackendState::Waiting, "its node has not started it yet"),
            TaskState::Shutdown => (BackendState::Waiting, "stopped"),
            _ => (BackendState::Waiting, "starting"),
        };
        self.state = state;
        self.why = Some(match task.message.as_str() {
            "" => word.to_owned(),
            message if task.state.is_failure() => message.to_owned(),
            message => with_label(word, message),
        });
    }
}

/// Puts `label` before `message`, unless that would repeat it.
fn with_label(label: &str, message: &str) -> String {
    if message.starts_with(label) {
        return message.to_owned();
    }
    format!("{label}: {message}")
}

pub(super) fn is_on_dead_node(endpoint: &BackendView) -> bool {
    endpoint.has_reason(BackendReason::NodeDown)
}

/// Lists the backends by slot, with the tasks that have no endpoint.
pub(super) fn list(view: &ServiceView, tasks: &[TaskView], shares: &[Share]) -> Vec<Backend> {
    let mut rates = BTreeMap::<_, Rates>::new();
    for (key, share) in shares {
        *rates.entry((key.backend_node, key.backend.as_ref())).or_default() += share;
    }

    let mut by_task = BTreeMap::new();
    for endpoint in &view.backends {
        let backend = by_task
            .entry(endpoint.unit(&view.name))
            .or_insert_with_key(Backend::new);
        backend.add_endpoint(endpoint);
        if let Some(rates) = rates.get(&(Some(endpoint.node), Some(&endpoint.endpoint))) {
            backend.rates += rates;
        }
    }

    let desired_tasks = tasks.iter().filter(|task| task.desired && task.service == view.name);
    for task in desired_tasks.filter(|task| task.state != TaskState::Complete) {
        let entry = by_task.entry((task.node, task.id.clone()));
        entry.or_insert_with_key(Backend::new).add_task(task);
    }

    let mut backends: Vec<Backend> = by_task.into_values().collect();
    backends.sort_by_cached_key(|backend| {
        (
            backend.name.slot().map_or(u32::MAX, |(_, slot)| slot),
            backend.name.clone(),
        )
    });
    backends
}
