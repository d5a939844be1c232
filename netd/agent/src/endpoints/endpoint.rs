//! One endpoint of this node: what is stored about it, and whether it is ready for traffic.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use model::{
    EndpointId, EndpointState, Intent, Name, PortSpec, Proto, Vni,
    api::PortMapping,
    intent::{PublishedPort, Service},
    problem::Problem,
    row::{Aliases, EndpointExtras},
};
use serde::{Deserialize, Serialize};

use super::{EndpointProcess, attachment::Attachment};

/// An endpoint of this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    pub vni: Vni,
    /// The network's name at the time of attachment.
    pub network: Name,
    pub netns: PathBuf,
    /// Whether netd created the namespace, and so deletes it on detach.
    #[serde(rename = "ours")]
    pub owns_netns: bool,
    /// Interface in the namespace.
    pub interface: String,
    /// Host offset in the network's subnets.
    pub offset: u32,
    /// Revision of the intent that `offset` was chosen from.
    #[serde(default)]
    pub chosen_at: u64,
    pub service: Option<Name>,
    pub slot: Option<u32>,
    /// The primary endpoint, if this one is on a task's additional network. Both are attached and detached together.
    #[serde(default, rename = "of")]
    pub primary: Option<EndpointId>,
    /// The health, weight and aliases that clients have set for the endpoint itself.
    #[serde(default, skip_serializing_if = "EndpointExtras::is_empty")]
    pub extras: EndpointExtras,
    /// The runner of its task; `None` means netd-run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runner: Option<Name>,
    /// Set if it was attached by process id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process: Option<EndpointProcess>,
    /// Whether Docker configures the namespace too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub docker: bool,
    /// Set if a container runtime attached it through netd-cni.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attachment: Option<Box<Attachment>>,
    /// Whether the namespace had a default route before it was attached. That route wins over netd's.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_own_default_route: bool,
    /// Its task's DNS servers for names outside the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dns: Vec<IpAddr>,
    /// Whether its task's names follow Swarm's rules ([`model::ServiceSpec::follows_swarm`]).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_swarm: bool,
    /// The container's name, short id and host name of its running task. Restored from its last row after a restart.
    #[serde(skip)]
    pub names: Aliases,
    /// Whether `process` has ended. Checked again when the table is opened.
    #[serde(skip)]
    pub ended: bool,
    pub draining: bool,
    /// Lets a waiting drain notice its cancellation even if another drain has begun since.
    #[serde(skip)]
    pub cancelled_drains: u64,
    /// Whether it has taken connections during its drain, as [its service's last task](cluster::last_task).
    #[serde(skip)]
    pub drained_as_last: bool,
    /// The health in its task's last report. Persisted, so that a restart of netd withdraws nothing.
    #[serde(default)]
    pub healthy: Option<bool>,
    /// Whether the task runs, according to its runner's last report, if any. Not persisted.
    #[serde(skip)]
    pub running: Option<bool>,
    /// The spec that its task was started with. Not persisted: after a restart, netd assumes what the log prescribes.
    #[serde(skip)]
    pub origin: Option<TaskOrigin>,
    /// The last observed listening ports. Not persisted.
    #[serde(skip)]
    pub listening: BTreeSet<(Proto, u16)>,
    /// The same for the ports that are bound to loopback addresses alone.
    #[serde(skip)]
    pub loopback: BTreeSet<(Proto, u16)>,
    /// Whether it has listeners, and none of them accepts IPv6.
    #[serde(skip)]
    pub ipv4_only: bool,
    /// Its listening ports, each with whether it accepts IPv6. A port for IPv4 alone stays when its listener closes,
    /// so that a task that shuts down keeps its translated connections.
    #[serde(skip)]
    pub listeners_by_family: BTreeMap<(Proto, u16), bool>,
    /// The numbers of redirected ports whose listeners it has closed during its drain. Its VIP must not
    /// start to translate those connections. Restored from its last row after a restart.
    #[serde(skip)]
    pub closed_listeners: BTreeSet<(Proto, u16)>,
    /// The addresses of its listeners, open or in `closed_listeners`, whose ports have no wildcard listener of that
    /// family.
    #[serde(skip)]
    pub bound_only: BTreeSet<(Proto, SocketAddr)>,
    /// See [`model::EndpointRow::awaits_ack`].
    #[serde(skip)]
    pub awaits_ack: bool,
    /// The endpoint was ready and has had a listener ever since, so publishing another port does not make it unready.
    /// Restored from its last row after a restart.
    #[serde(skip)]
    pub served: bool,
    /// The endpoint has been ready since its task began to run. Restored from its last row after a restart.
    #[serde(skip)]
    pub was_ready: bool,
    /// Whether the kernel is fully programmed for it. Not persisted.
    #[serde(skip)]
    pub attached: bool,
    /// The damage that changes inside its namespace have caused, such as a deleted interface. Not persisted.
    #[serde(skip)]
    pub impairment: overlay::Impairment,
    /// Why the reconciler could not set it up. Not persisted.
    #[serde(skip)]
    pub problem: Option<Problem>,
}

impl Endpoint {
    pub(super) fn find_service<'a>(&self, intent: &'a Intent) -> Option<&'a Service> {
        intent.services.get(self.service.as_ref()?)
    }

    /// The origin of a task that would start in this endpoint's slot now.
    pub(super) fn current_origin(&self, intent: &Intent) -> Option<TaskOrigin> {
        TaskOrigin::now(intent, self.service.as_ref(), self.slot)
    }

    /// The number that identifies this endpoint in the kernel's policy maps. It also covers the address and
    /// the namespace, to tell this endpoint from another that reuses `id`.
    pub fn guard_number(&self, id: &EndpointId) -> u64 {
        policy::identity::of(format_args!(
            "{id} {} {} {}",
            self.vni,
            self.offset,
            self.netns.display()
        ))
    }

    /// The state for its row: ready if the task runs, is healthy and listens.
    pub fn state(&self, intent: &Intent) -> EndpointState {
        if self.draining {
            return EndpointState::Draining;
        }
        let is_connected = self.attached && self.impairment.fault.is_none();
        if is_connected && !self.ended && self.is_healthy(intent) && self.serves(intent) {
            EndpointState::Ready
        } else {
            EndpointState::Starting
        }
    }

    /// The aliases for its row: its task's names, then those that were set for it. The latter win if not all fit.
    pub fn all_names(&self) -> Aliases {
        let all = [self.names.names(), self.extras.aliases.names()].concat();
        all.try_into().unwrap_or_else(|_| self.extras.aliases.clone())
    }

    /// Its port mappings, with their numbers.
    pub fn mapped_ports(&self) -> impl Iterator<Item = (u16, PortMapping)> {
        self.attachment
            .iter()
            .flat_map(|attachment| &attachment.ports)
            .map(|(number, port)| (*number, *port))
    }

    /// Whether its slot should run another generation by now.
    pub fn is_outdated(&self, intent: &Intent) -> bool {
        self.current_origin(intent)
            .zip(self.origin.as_ref())
            .is_some_and(|(current, origin)| current.generation != origin.generation)
    }

    /// Combines the health set for the endpoint with that of its task. It is `false` if either is, and `None`
    /// if neither is known.
    pub fn health(&self) -> Option<bool> {
        self.healthy.into_iter().chain(self.extras.healthy).min()
    }

    /// Whether the runner's reports allow traffic. If the service has a health check, one must have passed. A manually
    /// attached endpoint is checked by its owner, if at all.
    pub fn is_healthy(&self, intent: &Intent) -> bool {
        let healthy_by_default = !self.has_task_health_check(intent);
        self.running != Some(false) && self.health().unwrap_or(healthy_by_default)
    }

    /// Whether it belongs to a task whose runner checks its health.
    fn has_task_health_check(&self, intent: &Intent) -> bool {
        let (Some(service), Some(slot)) = (self.find_service(intent), self.slot) else {
            return false;
        };
        match &self.origin {
            Some(origin) => origin.has_health_check,
            None => service.template(slot).0.health.is_some(),
        }
    }

    /// Whether it listens on at least one published port, if its service requires that. Each other port waits for its
    /// own listener.
    pub fn serves(&self, intent: &Intent) -> bool {
        let service = self.find_service(intent);
        if service
            .is_some_and(|service| service.spec.ports_optional && model::https::routed_ports(&service.spec).is_empty())
        {
            return true;
        }
        let expected = self.expected_ports(intent);
        let still_serves = self.served && !self.listening.is_empty();
        expected.is_empty() || !expected.is_disjoint(&self.listening) || still_serves
    }

    /// Whether it listens nowhere, or not on all published ports of its service.
    pub fn lacks_listener(&self, intent: &Intent) -> bool {
        self.listening.is_empty() || !self.expected_ports(intent).is_subset(&self.listening)
    }

    /// The ports on which it should listen: the targets of its service's published ports and HTTPS routes.
    pub(crate) fn expected_ports(&self, intent: &Intent) -> BTreeSet<(Proto, u16)> {
        let service = self.find_service(intent);
        let mut ports = self.published(intent);
        ports.extend(service.into_iter().flat_map(cluster::view::routed_ports));
        ports
    }

    /// The target ports of its service's published ports.
    pub fn published(&self, intent: &Intent) -> BTreeSet<(Proto, u16)> {
        let Some(service) = self.find_service(intent) else {
            return BTreeSet::new();
        };
        service
            .ports
            .values()
            .filter_map(|port| Some((port.spec.proto, self.target(service, port)?)))
            .collect()
    }

    /// The target of one published port on this endpoint ([`Service::target`]).
    pub fn target(&self, service: &Service, port: &PublishedPort) -> Option<u16> {
        match &self.origin {
            Some(origin) => service.target_of(origin.generation, &origin.publish, port),
            None => service.target(self.slot, port),
        }
    }
}

/// The spec that a task was started with. The log does not show which slots a rollout has reached but not yet replaced.
/// Their tasks and endpoints keep the old spec until they stop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskOrigin {
    pub(super) generation: u64,
    publish: Vec<PortSpec>,
    /// Whether the task has a health check.
    pub(super) has_health_check: bool,
}

impl TaskOrigin {
    /// The origin of a task that would start in this slot now.
    pub fn now(intent: &Intent, service: Option<&Name>, slot: Option<u32>) -> Option<TaskOrigin> {
        let (_, generation) = intent.services.get(service?)?.template(slot?);
        TaskOrigin::of_generation(intent, service, slot, generation)
    }

    /// The origin of a task of `generation`, if this slot may run that one.
    pub(super) fn of_generation(
        intent: &Intent,
        service: Option<&Name>,
        slot: Option<u32>,
        generation: u64,
    ) -> Option<TaskOrigin> {
        let spec = cluster::replica_record::template_of_task(intent, service?, slot?, generation)?;
        Some(TaskOrigin {
            generation,
            publish: spec.publish.clone(),
            has_health_check: spec.health.is_some(),
        })
    }
}
