//! Requests and answers about networks, services and published ports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::net::Ipv6Addr;

use serde::{Deserialize, Serialize};

use crate::ids::EndpointId;
use crate::ids::Name;
use crate::ids::NodeId;
use crate::ids::Proto;
use crate::ids::Vni;
use crate::intent::Network;
use crate::intent::Service;
use crate::intent::SlotSet;
use crate::row::EndpointState;
use crate::spec::PortSpec;
use crate::spec::ServiceSpec;

/// A network. `GET /v1/networks` returns a list of these, `GET /v1/networks/NAME` one.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NetworkView {
    /// Name of the network.
    pub name: Name,
    /// Configuration and addresses of the network.
    #[serde(flatten)]
    pub network: Network,
    /// Services attached to the network.
    pub services: Vec<Name>,
    /// Number of endpoints on all nodes.
    pub endpoints: u32,
    /// How full the network is. Absent in answers of releases before 0.3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub addresses: Option<super::AddressUsage>,
    /// Address blocks assigned to nodes: prefixes by node.
    pub blocks: BTreeMap<NodeId, Vec<String>>,
    /// Place of the network in the kernel of the node that answers; null: it is not there yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub here: Option<super::DatapathLocation>,
    /// Id, version and times.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub meta: crate::Meta,
    /// User-defined labels.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub labels: BTreeMap<String, String>,
    /// Text that programs keep with it.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub annotations: crate::Annotations,
}

/// `POST /v1/networks/NAME/subnets`: gives a network more addresses. Its tasks keep running.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct AddSubnets {
    /// IPv4 subnets, down to /29. Those that the network has already change nothing.
    #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
    pub subnets: Vec<ipnet::IpNet>,
}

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
    #[serde(default, skip_serializing_if = "is_zero")]
    pub complete: u32,
    /// Number of a job's tasks that the restart policy has given up. A job is over when these and `complete` add up
    /// to `wanted`.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub failed: u32,
    /// Reason of the first task that does not run or is unhealthy, and the number of other such tasks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failing: Option<String>,
    /// Id, version and times.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub meta: crate::Meta,
}

fn is_zero(n: &u32) -> bool {
    *n == 0
}

impl ServiceView {
    /// All problems of the service and its tasks, as text for the user.
    pub fn why(&self) -> Option<String> {
        let all: Vec<String> = [self.trouble(), self.failing.clone(), self.silence()]
            .into_iter()
            .flatten()
            .collect();
        (!all.is_empty()).then(|| all.join("; "))
    }

    /// Target ports of published ports that nothing listens on. Names the tasks if others do listen.
    pub fn silence(&self) -> Option<String> {
        // A failing task does not listen either, and `failing` gives the better reason.
        let starts = |b: &&BackendView| b.state == EndpointState::Starting && self.failing.is_none();
        let there = self.backends.iter().filter(|b| b.in_use || starts(b));
        let (mut all, mut silent) = (BTreeSet::new(), BTreeMap::<_, BTreeSet<_>>::new());
        for b in there {
            let (_, unit) = b.unit(&self.name);
            for port in &b.silent {
                let key = (b.loopback.contains(port), *port);
                silent.entry(key).or_default().insert(unit.clone());
            }
            all.insert(unit);
        }
        let mut by_tasks = BTreeMap::<_, Vec<_>>::new();
        for ((on_loopback, port), tasks) in silent {
            by_tasks.entry((tasks, on_loopback)).or_default().push(port);
        }
        let told = by_tasks.into_iter().map(|((tasks, on_loopback), ports)| {
            let text = crate::row::describe_silence(ports, on_loopback);
            let first: Vec<&str> = tasks.iter().map(EndpointId::as_str).take(3).collect();
            match tasks.len() {
                n if n == all.len() => text,
                n if n > first.len() => format!("{text} in {} and {} more", first.join(", "), n - first.len()),
                _ => format!("{text} in {}", first.join(", ")),
            }
        });
        let told: Vec<String> = told.collect();
        (!told.is_empty()).then(|| told.join("; "))
    }

    /// Problems of the service itself, without those of its tasks.
    pub fn trouble(&self) -> Option<String> {
        let both: Vec<&str> = [&self.service.problem, &self.stuck]
            .into_iter()
            .filter_map(Option::as_deref)
            .collect();
        (!both.is_empty()).then(|| both.join("; "))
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
}

impl BackendView {
    /// Identity for counting: a task has one backend on each of its networks, but counts once.
    pub fn unit(&self, service: &Name) -> (NodeId, EndpointId) {
        let id = self.slot.map(|s| EndpointId::task(service, s));
        (self.node, id.unwrap_or_else(|| self.endpoint.clone()))
    }
}

/// A task that has lost its place and has not ended yet. `GET /v1/services/NAME/ending` returns a list of these, also
/// for a removed service.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct EndingTask {
    /// Id of the task.
    pub id: EndpointId,
    /// Id of its node.
    pub node: NodeId,
    /// Host name of its node.
    pub hostname: String,
    /// Whether the node responds. If not, the task may have ended or may still run.
    pub answers: bool,
}

/// `POST /v1/services/NAME/scale`: changes the number of tasks.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Scale {
    /// New number of tasks.
    pub replicas: u32,
}

/// `POST /v1/services/NAME/update`: replaces the specification of a service.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Replace {
    /// The whole new specification.
    pub spec: ServiceSpec,
    /// The service's `changed` when the client read it. The request is refused if somebody has changed the service
    /// since.
    pub seen: u64,
    /// Gives every field that `spec` omits its default. Otherwise omitted fields that release 0.1 lacks keep their
    /// values, and netd refuses a `spec` that is visibly partial if a value would be lost.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub whole: bool,
}

impl Replace {
    /// Replaces the whole specification of the service that was `read`. Sets `whole` only where it matters, since
    /// release 0.1 refuses that field.
    pub fn new(read: &Service, spec: ServiceSpec) -> Replace {
        let keys = serde_json::to_value(&read.spec).unwrap_or_default();
        let mut keys = keys.as_object().into_iter().flat_map(|fields| fields.keys());
        Replace {
            spec,
            seen: read.changed,
            whole: keys.any(|key| !Replace::FIRST_FIELDS.contains(&key.as_str())),
        }
    }

    /// The fields of a specification in release 0.1.
    #[rustfmt::skip]
    pub const FIRST_FIELDS: [&str; 21] = [
        "networks", "mode", "replicas", "command", "env", "hostname", "labels", "publish", "endpoint_mode", "lb",
        "health", "restart", "update", "rollback", "placement", "stop_grace_ms", "drain_timeout_ms", "attachable",
        "source_ip", "allow_from", "timeouts",
    ];
}

/// `POST /v1/services/NAME/rebalance`: moves tasks to nodes that have fewer. The answer is a `Rebalanced`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Rebalance {
    /// Maximum number of tasks to move.
    pub budget: u32,
}

/// Answer to `POST /v1/services/NAME/rebalance`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Rebalanced {
    /// Revision that contains the change.
    pub revision: u64,
    /// Number of tasks that move.
    pub moved: u32,
}

/// `POST /v1/services/NAME/preview`: shows where a change would place the tasks, without making the change. The answer
/// is a `PlacementView`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Preview {
    /// Create the service, or replace its specification.
    Spec(Box<ServiceSpec>),
    /// Scale the service to this number of tasks.
    Replicas(u32),
    /// Rebalance the service, moving at most this number of tasks.
    Rebalance(u32),
}

/// Result of a preview: the places of a service's slots.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PlacementView {
    /// Nodes that have slots now or would have some.
    pub nodes: Vec<NodePlacement>,
    /// Number of tasks that would move to another node.
    pub moved: u32,
    /// Reason why some tasks would have no place.
    pub problem: Option<String>,
}

/// Slots of a service on one node, now and after the change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NodePlacement {
    /// Id of the node.
    pub node: NodeId,
    /// Host name of the node.
    pub hostname: String,
    /// Slots that the node has now.
    pub before: SlotSet,
    /// Slots that the node would have.
    pub after: SlotSet,
}

/// `POST /v1/publish` and `POST /v1/unpublish`: publishes a port of a service, or withdraws it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct Publish {
    /// Name of the service. Default: the only service, or the one whose tasks listen on the target port.
    #[serde(default)]
    pub service: Option<Name>,
    /// Published port, target port and protocol.
    pub port: PortSpec,
}

/// Answer to `POST /v1/publish` and `POST /v1/unpublish`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct PublishAnswer {
    /// Revision that contains the change.
    pub revision: u64,
    /// Name of the service.
    pub service: Name,
    /// Published port, target port and protocol, with the port that netd chose for `auto`.
    pub port: PortSpec,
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
            meta: crate::Meta::default(),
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
