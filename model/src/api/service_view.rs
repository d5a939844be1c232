//! The views of services, backends and tasks.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, Ipv6Addr},
};

use netd_util::text::{and_more_in_parens, list_at_most};
use serde::{Deserialize, Serialize};

use super::WayOutView;
use crate::{
    EndpointId, EndpointState, Meta, Name, NodeId, Proto, Vni,
    api::TaskState,
    defaults::is_default,
    intent::Service,
    reasons::{BackendReason, FailingReason, TaskReason, task_messages},
    row::describe_silence,
    spec::Order,
};

/// The most tasks that [`ServiceView::silence`] names for one set of ports.
const MAX_NAMED_TASKS: usize = 3;

/// A service with its current state. `GET /v1/services` returns a list of these, `GET /v1/services/NAME` one.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct ServiceView {
    /// Name of the service.
    pub name: Name,
    /// Configuration of the service, with its virtual addresses and its last change.
    #[serde(flatten)]
    pub service: Service,
    /// Number of tasks that should run: the replicas, or for a global service the eligible nodes. 0 for a service
    /// without a command.
    #[serde(default)]
    pub wanted: u32,
    /// Number of tasks and manually attached endpoints that get new flows on all their networks.
    pub ready: u32,
    /// Its endpoints on all nodes.
    pub backends: Vec<BackendView>,
    /// Reason why an update or a move of tasks makes no progress: the managers refused the next step, which is retried.
    /// Also names the volumes that its tasks have left behind, unless the service itself says `move`. Null if there is
    /// none, or if no leader can be reached.
    #[serde(default)]
    pub stuck: Option<String>,
    /// Number of tasks that ended successfully and are not restarted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub complete: u32,
    /// Number of a job's tasks that the restart policy has given up. A job is over when these and `complete` add up
    /// to `wanted`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub failed: u32,
    /// Reason of the first task that does not run or is unhealthy, and the number of other such tasks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing: Option<String>,
    /// Id, version and times.
    #[serde(default, skip_serializing_if = "is_default")]
    pub meta: Meta,
    /// What `failing` means.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing_reason: Option<FailingReason>,
    /// What the cluster's setting `site-update-order=start-first` means for this service. Null without that setting,
    /// and for a service without an HTTPS route: the orders of its specification then apply.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site_orders: Option<SiteOrders>,
    /// Where its connections leave the cluster now. Left out for a service without `egress`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ways_out: Vec<WayOutView>,
}

/// The tasks of a service that wait for nodes which are down. `GET /v1/services/NAME/awaited-nodes` returns this.
///
/// It is empty unless the return of those nodes would give every task a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct AwaitedNodes {
    /// Number of tasks that no other node can take.
    pub tasks: u32,
    /// Host names of the nodes.
    pub hostnames: Vec<String>,
}

/// The orders in which the tasks of a service with an HTTPS route are replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct SiteOrders {
    /// The order of updates and restarts.
    pub update: Order,
    /// The order of rollbacks.
    pub rollback: Order,
    /// Why one of them is `stop-first`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stops_first_because: Option<String>,
}

impl ServiceView {
    /// Describes all problems of the service and its tasks.
    pub fn why(&self) -> Option<String> {
        join_problems(
            self.trouble()
                .into_iter()
                .chain(self.failing.clone())
                .chain(self.unanswering_tasks()),
        )
    }

    /// Describes the tasks that run, but whose namespace is impaired, or in which nothing listens on a published port.
    pub fn unanswering_tasks(&self) -> impl Iterator<Item = String> {
        self.describe_impairment().into_iter().chain(self.silence())
    }

    /// Describes the first backend whose network namespace cannot answer.
    fn describe_impairment(&self) -> Option<String> {
        let mut impaired = self
            .backends
            .iter()
            .filter(|backend| backend.has_reason(BackendReason::Impaired));
        let first = impaired.next()?;
        let text = format!("{} on {}: {}", first.endpoint, first.hostname, first.why.as_ref()?);
        Some(and_more_in_parens(&text, impaired.count()))
    }

    /// Describes the problems of the service itself, without those of its tasks.
    pub fn trouble(&self) -> Option<String> {
        join_problems(self.service.problem.iter().chain(&self.stuck).cloned())
    }

    /// Describes the faults that close its ways out. [`Self::why`] lacks them, since its tasks still serve.
    pub fn closed_ways_out(&self) -> Option<String> {
        let ways = self.ways_out.iter().filter(|way| !way.lacks_address());
        let causes = join_problems(ways.filter_map(|way| way.closed.clone()))?;
        Some(format!("its connections to the outside are refused: {causes}"))
    }

    /// Describes the target ports of published ports that nothing listens on. Names the tasks if others do listen.
    pub fn silence(&self) -> Option<String> {
        let mut all_tasks = BTreeSet::new();
        let mut tasks_by_port = BTreeMap::<_, BTreeSet<_>>::new();
        for backend in &self.backends {
            // A failing task does not listen either, and `failing` gives the better reason.
            let is_starting = backend.state == EndpointState::Starting && self.failing.is_none();
            if !backend.in_use && !is_starting {
                continue;
            }

            let (_, task) = backend.unit(&self.name);
            for port in &backend.silent {
                let on_loopback = backend.loopback.contains(port);
                tasks_by_port
                    .entry((on_loopback, *port))
                    .or_default()
                    .insert(task.clone());
            }
            all_tasks.insert(task);
        }

        let mut ports_by_tasks = BTreeMap::<_, Vec<_>>::new();
        for ((on_loopback, port), tasks) in tasks_by_port {
            ports_by_tasks.entry((tasks, on_loopback)).or_default().push(port);
        }

        join_problems(ports_by_tasks.into_iter().map(|((tasks, on_loopback), ports)| {
            let text = describe_silence(ports, on_loopback);
            if tasks.len() == all_tasks.len() {
                return text;
            }
            format!("{text} in {}", list_at_most(&tasks, MAX_NAMED_TASKS))
        }))
    }
}

/// A backend of a service, as the node that answers sees it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct BackendView {
    /// Id of the endpoint.
    pub endpoint: EndpointId,
    /// Id of its node.
    pub node: NodeId,
    /// Host name of its node.
    pub hostname: String,
    /// Slot of its task; null: attached manually. A task on several networks has a backend on each.
    #[serde(default)]
    pub slot: Option<u32>,
    /// VXLAN network identifier of its network.
    pub vni: Vni,
    /// IPv4 address.
    pub v4: Option<Ipv4Addr>,
    /// IPv6 address.
    pub v6: Option<Ipv6Addr>,
    /// State that its node reports.
    pub state: EndpointState,
    /// Whether it gets new flows from this node.
    pub in_use: bool,
    /// Reason why it gets no new flows.
    pub why: Option<String>,
    /// Ports that its task listens on.
    pub listening: Vec<(Proto, u16)>,
    /// Target ports of published ports that nothing listens on. They get new flows only while no other backend listens
    /// there.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub silent: BTreeSet<(Proto, u16)>,
    /// Those of `silent` that its task has bound to a loopback address.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub loopback: BTreeSet<(Proto, u16)>,
    /// What `why` means.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<BackendReason>,
}

impl BackendView {
    /// Returns the identity for counting: a task has one backend on each of its networks, but counts once.
    pub fn unit(&self, service: &Name) -> (NodeId, EndpointId) {
        let task = self.slot.map(|slot| EndpointId::task(service, slot));
        (self.node, task.unwrap_or_else(|| self.endpoint.clone()))
    }

    /// Whether the backend is out of use for `reason`.
    pub fn has_reason(&self, reason: BackendReason) -> bool {
        self.reason == Some(reason)
    }
}

/// A task. `GET /v1/services/NAME/tasks`, `GET /v1/nodes/NODE/tasks` and `GET /v1/tasks` (at most 10,000 tasks) return
/// a list of these, `GET /v1/tasks/ID` one slot's. Within a slot the wanted task comes first, then former ones, the
/// newest first.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TaskView {
    /// Id of the task, `SERVICE.SLOT`, for example `web.1`.
    pub id: EndpointId,
    /// Name of its service.
    pub service: Name,
    /// Slot of the service that it fills.
    pub slot: u32,
    /// Id of its node.
    pub node: NodeId,
    /// Host name of its node.
    pub hostname: String,
    /// Whether the task should run on that node now. If not, the entry is history.
    pub desired: bool,
    /// Current stage.
    pub state: TaskState,
    /// Seconds since it entered that stage.
    pub since_s: u64,
    /// Details for the user, for example `exit status 1, next try in 2 s`.
    pub message: String,
    /// Its addresses on its networks.
    pub addresses: Vec<String>,
    /// Number of restarts on that node.
    pub restarts: u32,
    /// Generation of the service that it was started from; 0: not reported.
    #[serde(default)]
    pub generation: u64,
    /// Result of its health check; null: no health check, or no success yet.
    #[serde(default)]
    pub health: Option<bool>,
    /// Process id on its node.
    #[serde(default)]
    pub pid: Option<u32>,
    /// Whether it has used up its restarts on that node.
    #[serde(default)]
    pub exhausted: bool,
    /// Image of its container. Left out for a process, and for a former task whose specification is gone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,
    /// What `message` means.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<TaskReason>,
}

impl TaskView {
    /// Whether the task is in its state for `reason`. The message counts only if no reason came with it.
    pub fn has_reason(&self, reason: TaskReason) -> bool {
        match self.reason {
            Some(reported) => reported == reason,
            None => task_messages::task_message_means(&self.message, reason),
        }
    }
}

fn join_problems(problems: impl Iterator<Item = String>) -> Option<String> {
    problems.reduce(|joined, next| joined + "; " + &next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ports_without_a_listener_are_told_with_their_tasks() {
        let backend = |slot: u32, state, silent: &[u16]| BackendView {
            endpoint: format!("shop.{slot}").parse().unwrap(),
            node: NodeId(1),
            hostname: String::new(),
            slot: Some(slot),
            vni: Vni::try_from(4097).unwrap(),
            v4: None,
            v6: None,
            state,
            in_use: state == EndpointState::Ready,
            why: None,
            listening: Vec::new(),
            silent: silent.iter().map(|p| (Proto::Tcp, *p)).collect(),
            loopback: [(Proto::Tcp, 9000)].into(),
            reason: None,
        };
        use EndpointState::{Draining, Ready, Starting};
        let mut view = ServiceView {
            name: "shop".parse().unwrap(),
            service: Service::default(),
            wanted: 3,
            ready: 3,
            backends: Vec::new(),
            stuck: None,
            complete: 0,
            failed: 0,
            failing: None,
            meta: Meta::default(),
            failing_reason: None,
            site_orders: None,
            ways_out: Vec::new(),
        };
        let mut why = |states: [(EndpointState, &[u16]); 3], failing: Option<&str>| {
            view.backends = (1..)
                .zip(states)
                .map(|(n, (state, silent))| backend(n, state, silent))
                .collect();
            view.failing = failing.map(str::to_owned);
            view.why().unwrap_or_default()
        };
        assert_eq!(why([(Ready, &[]); 3], None), "");
        assert_eq!(why([(Ready, &[443]); 3], None), "nothing listens on 443/tcp");
        assert_eq!(
            why([(Ready, &[443]), (Ready, &[80, 443]), (Draining, &[80])], None),
            "nothing listens on 443/tcp; nothing listens on 80/tcp in shop.2"
        );
        assert_eq!(
            why([(Ready, &[443, 9000]); 3], None),
            "nothing listens on 443/tcp; the listener on 9000/tcp is on loopback only (bind it to 0.0.0.0)"
        );
        let starting: [(_, &[u16]); 3] = [(Ready, &[]), (Starting, &[80]), (Ready, &[])];
        assert_eq!(why(starting, None), "nothing listens on 80/tcp in shop.2");
        assert_eq!(
            why(starting, Some("shop.2 on n2: no such file")),
            "shop.2 on n2: no such file"
        );
    }
}
