//! The filters that limit how many slots a node may have.
//!
//! A slot is the place of one of a service's tasks. [`Filters::node_capacity`] says how many existing slots a node
//! may keep, how many it may have in all, and which [`Filter`] sets that limit. The parent module lists the filters.

use std::fmt;

use model::intent::{Availability, Node};
use model::spec::{Resources, image::runs_on};
use model::{NodeId, Outage};
use netd_util::fault_injection::{self, Mutant};

use super::{CandidateNode, OtherService, PlacementRequest, constraint::Constraint};

/// The number of a service's tasks that fit into a node's generic resources.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GenericRoom {
    /// How many existing tasks may stay, given what the placed slots of other services reserve.
    pub keeps: u32,
    /// The limit for adding tasks. It also counts the slots of other services that are still leaving the node.
    pub takes: u32,
}

/// Why a node is excluded, in evaluation order. The numbers index the request's lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Filter {
    /// The node is down.
    Health,
    /// The node is paused or drained.
    Availability,
    /// The service's restarts there are used up.
    Avoid,
    /// A constraint does not hold.
    Constraint(usize),
    /// The image does not run on its platform.
    Platform,
    /// The node lacks a device, GPUs or the runtime.
    Need(usize),
    /// A service that it should be near is not there.
    Near(usize),
    /// A service that it should be apart from is there.
    Apart(usize),
    /// Another service holds one of the host ports on the node.
    HostPorts,
    /// The service's limit per node is reached.
    PerNode,
    /// The node's task limit is reached.
    MaxTasks,
    /// A service that comes first is not placed.
    After(usize),
    /// The node has not reported its capacity.
    CapacityUnreported,
    /// Too little CPU is left.
    Cpu,
    /// Too little memory is left.
    Memory,
    /// The machine is smaller than a task's limits.
    Limits,
    /// Too few generic resources are left.
    Generic,
    /// The node could take a slot, but lacks a daemon.
    Outage(Outage),
}

impl Filter {
    /// Whether this filter defines the service's intended nodes. A global service is not missing a task on nodes that
    /// it excludes.
    pub(super) fn defines_eligible_nodes(self) -> bool {
        matches!(
            self,
            Filter::Health
                | Filter::Availability
                | Filter::Constraint(_)
                | Filter::Platform
                | Filter::Need(_)
                | Filter::Outage(_)
        )
    }
}

/// How many of a service's slots a node may have.
#[derive(Debug, Clone, Copy)]
pub(super) struct NodeCapacity {
    /// Existing slots that may stay.
    pub(super) keeps: u32,
    /// Maximum total. If it is below `keeps`, the node just gets no new slots.
    pub(super) cap: u32,
    /// The filter that sets `cap`.
    pub(super) limit: Filter,
}

impl NodeCapacity {
    /// The node loses all of its slots.
    fn evicting(limit: Filter) -> Self {
        Self::frozen(0, limit)
    }

    /// The node keeps `keeps` slots, and gets no new ones.
    fn frozen(keeps: u32, limit: Filter) -> Self {
        Self {
            keeps,
            cap: keeps,
            limit,
        }
    }

    /// Lowers `cap` to `room`. If they are equal, the earlier filter remains the reason.
    fn limit_to(&mut self, room: u64, filter: Filter) {
        let room = u32::try_from(room).unwrap_or(u32::MAX);
        if room < self.cap {
            self.cap = room;
            self.limit = filter;
        }
    }
}

/// A request's filters, parsed once.
#[derive(Debug)]
pub(super) struct Filters<'a> {
    request: &'a PlacementRequest<'a>,
    constraints: Vec<Option<Constraint>>,
    /// The service's own limit of slots per node.
    per_node_cap: u32,
    /// The filter that sets `per_node_cap`.
    per_node_filter: Filter,
    /// The index of the first service in `request.after` that is not placed yet.
    unplaced_dependency: Option<usize>,
}

impl<'a> Filters<'a> {
    pub(super) fn new(request: &'a PlacementRequest<'a>) -> Filters<'a> {
        let spec = request.spec;
        let max_per_node = spec.max_per_node.unwrap_or(u32::MAX);
        let apart_from_itself = request.apart.iter().position(|other| other.name == request.service);
        let (per_node_cap, per_node_filter) = if max_per_node > 1 && !request.host_ports.is_empty() {
            (1, Filter::HostPorts)
        } else if max_per_node > 1
            && let Some(index) = apart_from_itself
        {
            (1, Filter::Apart(index))
        } else {
            (max_per_node, Filter::PerNode)
        };

        Filters {
            request,
            // Validation rejects malformed constraints earlier. Should one get here, it matches no node.
            constraints: spec
                .constraints
                .iter()
                .map(|text| Constraint::parse(text).ok())
                .collect(),
            per_node_cap,
            per_node_filter,
            unplaced_dependency: request
                .after
                .iter()
                .position(|other| other.placed.is_none_or(|placed| placed.is_empty())),
        }
    }

    /// Whether a node matches the constraints, the platform and the needs.
    pub(super) fn holds(&self, id: NodeId, node: &Node) -> bool {
        self.first_mismatch(id, node).is_none()
    }

    /// The first constraint that does not hold, or else the platform, or else the first unmet need.
    pub(super) fn first_mismatch(&self, id: NodeId, node: &Node) -> Option<Filter> {
        let request = self.request;
        let engine = request.engines.get(&id);
        for (index, constraint) in self.constraints.iter().enumerate() {
            match constraint {
                Some(constraint) if constraint.holds(id, node, engine, request.any_case) => {}
                _ => return Some(Filter::Constraint(index)),
            }
        }

        if request.platforms_evict && !self.has_platform(node) {
            return Some(Filter::Platform);
        }
        request
            .needs
            .iter()
            .position(|need| !engine.is_some_and(|engine| need.is_met(engine)))
            .map(Filter::Need)
    }

    fn has_platform(&self, node: &Node) -> bool {
        runs_on(&self.request.platforms, &node.machine.os, &node.machine.arch)
    }

    /// The capacity of a node that now has `current` slots.
    pub(super) fn node_capacity(&self, host: &CandidateNode<'_>, current: u32) -> NodeCapacity {
        if let Some(filter) = self.evicting_filter(host) {
            return NodeCapacity::evicting(filter);
        }

        let generic = self
            .request
            .generic
            .as_ref()
            .map(|rooms| rooms.get(&host.id).copied().unwrap_or_default());
        let keeps = current
            .min(self.per_node_cap)
            .min(generic.map_or(u32::MAX, |room| room.keeps));
        if let Some(filter) = self.freezing_filter(host) {
            return NodeCapacity::frozen(keeps, filter);
        }

        let capacity = self.capacity_within_limits(host, keeps, generic);

        // This comes last, so that it is the reason only where the daemon's return would help.
        if capacity.cap > keeps
            && let Some(outage) = self.request.outages.get(&host.id)
        {
            return NodeCapacity::frozen(keeps, Filter::Outage(*outage));
        }
        capacity
    }

    /// Finds the first filter that takes all slots off the node.
    fn evicting_filter(&self, host: &CandidateNode<'_>) -> Option<Filter> {
        let node = host.node;
        if node.down {
            return Some(Filter::Health);
        }
        if node.availability == Availability::Drain && !fault_injection::on(Mutant::IgnoreDrain) {
            return Some(Filter::Availability);
        }

        let taken_ports = self.request.taken.get(&host.id);
        let ports_conflict = taken_ports.is_some_and(|ports| !ports.is_disjoint(&self.request.host_ports));
        let filter = match self.first_mismatch(host.id, node) {
            Some(filter) => filter,
            None if ports_conflict => Filter::HostPorts,
            None => return None,
        };

        // These filters evict slots even from a paused node, but the pause comes first among the reasons.
        let paused = node.availability != Availability::Active;
        Some(if paused { Filter::Availability } else { filter })
    }

    /// Finds the first filter that lets existing slots stay, but admits no new ones.
    fn freezing_filter(&self, host: &CandidateNode<'_>) -> Option<Filter> {
        let request = self.request;
        if host.node.availability != Availability::Active {
            return Some(Filter::Availability);
        }
        if host.avoid {
            return Some(Filter::Avoid);
        }
        if !self.has_platform(host.node) {
            return Some(Filter::Platform);
        }

        if let Some(index) = request.near.iter().position(|other| !other.is_on(host.id)) {
            return Some(Filter::Near(index));
        }
        request
            .apart
            .iter()
            .position(|other| other.name != request.service && other.is_on(host.id))
            .map(Filter::Apart)
    }

    /// Applies the filters that limit the number of slots. The tightest one sets the cap.
    fn capacity_within_limits(
        &self,
        host: &CandidateNode<'_>,
        keeps: u32,
        generic: Option<GenericRoom>,
    ) -> NodeCapacity {
        let mut capacity = NodeCapacity {
            keeps,
            cap: self.per_node_cap,
            limit: self.per_node_filter,
        };
        if let Some(max_tasks) = host.node.max_tasks {
            capacity.limit_to(u64::from(max_tasks).saturating_sub(host.others.tasks), Filter::MaxTasks);
        }
        if let Some(index) = self.unplaced_dependency {
            capacity.limit_to(0, Filter::After(index));
        }

        let total = host.node.machine.capacity;
        let per_task = self.request.spec.reserve;
        if per_task != Resources::default() {
            if total == Resources::default() {
                capacity.limit_to(0, Filter::CapacityUnreported);
            }
            let used = host.others.reserved;
            capacity.limit_to(
                count_fitting(total.cpu_milli, used.cpu_milli, per_task.cpu_milli),
                Filter::Cpu,
            );
            capacity.limit_to(
                count_fitting(total.memory, used.memory, per_task.memory),
                Filter::Memory,
            );
        }

        if self.request.limits.exceed(total) {
            capacity.limit_to(0, Filter::Limits);
        }
        if let Some(room) = generic {
            capacity.limit_to(u64::from(room.takes), Filter::Generic);
        }
        capacity
    }
}

/// Counts the tasks that fit into what is left of a resource. Tasks that reserve none of it always fit.
fn count_fitting(total: u64, used: u64, per_task: u64) -> u64 {
    total.saturating_sub(used).checked_div(per_task).unwrap_or(u64::MAX)
}

/// Lets code outside this module run a request's filters on single nodes.
pub(crate) struct NodeCheck<'a>(Filters<'a>);

impl<'a> NodeCheck<'a> {
    pub(crate) fn new(request: &'a PlacementRequest<'a>) -> NodeCheck<'a> {
        NodeCheck(Filters::new(request))
    }

    /// Returns the filter that keeps a node with `current` slots from having `target` slots, if any.
    pub(crate) fn obstacle(&self, host: &CandidateNode<'_>, current: u32, target: u32) -> Option<Filter> {
        let capacity = self.0.node_capacity(host, current);
        (capacity.keeps.max(capacity.cap) < target).then_some(capacity.limit)
    }

    pub(crate) fn is_within_constraints(&self, host: &CandidateNode<'_>) -> bool {
        self.0.holds(host.id, host.node)
    }

    pub(crate) fn describe(&self, filter: Filter) -> String {
        FilterMessage(filter, self.0.request).to_string()
    }
}

/// How many nodes each filter excluded.
pub(super) fn count_exclusions(limits: impl Iterator<Item = Filter>) -> Vec<(Filter, u32)> {
    let mut count = std::collections::BTreeMap::new();
    for limit in limits {
        *count.entry(limit).or_insert(0) += 1;
    }
    count.into_iter().collect()
}

/// Displays a filter with the details from its request.
pub(super) struct FilterMessage<'a>(pub(super) Filter, pub(super) &'a PlacementRequest<'a>);

impl fmt::Display for FilterMessage<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FilterMessage(filter, request) = self;
        match *filter {
            Filter::Health => f.write_str("health"),
            Filter::Availability => f.write_str("availability"),
            Filter::Outage(outage) => write!(f, "outage ({})", outage.cause()),
            Filter::Avoid => f.write_str("restarts used up"),
            Filter::Constraint(index) => {
                let text = request.spec.constraints.get(index).map_or("", String::as_str);
                write!(f, "constraint {text}")
            }
            Filter::Platform => {
                let platforms: Vec<&str> = request.platforms.iter().map(String::as_str).collect();
                write!(f, "unsupported platform (the image has {})", platforms.join(" "))
            }
            Filter::Need(index) => request
                .needs
                .get(index)
                .map_or(Ok(()), |need| write!(f, "lack of {need}")),
            Filter::Generic if request.gpus > 0 => {
                write!(f, "lack of free GPUs or generic resources (--gpus {})", request.gpus)
            }
            Filter::Generic => f.write_str("generic resources"),
            Filter::Near(index) => write!(f, "near {}", service_name(&request.near, index)),
            Filter::Apart(index) => write!(f, "apart {}", service_name(&request.apart, index)),
            Filter::HostPorts => {
                let ports: Vec<&str> = request.host_ports.iter().map(String::as_str).collect();
                write!(f, "host ports {}", ports.join(","))
            }
            Filter::PerNode => write!(f, "max-per-node {}", request.spec.max_per_node.unwrap_or(u32::MAX)),
            Filter::MaxTasks => f.write_str("max-tasks"),
            Filter::After(index) => write!(f, "after {}", service_name(&request.after, index)),
            Filter::CapacityUnreported => f.write_str("capacity not told"),
            Filter::Cpu => f.write_str("CPU"),
            Filter::Memory => f.write_str("memory"),
            Filter::Limits => f.write_str("limits above the machine"),
        }
    }
}

fn service_name(services: &[OtherService<'_>], index: usize) -> String {
    services
        .get(index)
        .map_or(String::new(), |other| other.name.to_string())
}
