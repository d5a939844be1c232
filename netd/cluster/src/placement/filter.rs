//! The filters that limit how many slots a node may have.

use std::fmt;

use model::intent::{Availability, Node};
use model::spec::{Resources, image::runs_on};
use model::{NodeId, Outage};

use super::{CandidateNode, Need, PlacementRequest, constraint::Constraint};
use crate::fault_injection::{self, Mutant};

/// Why a node is excluded, in evaluation order. The numbers index the request's lists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Filter {
    /// It is down.
    Health,
    /// It is paused or drained.
    Availability,
    /// The service's restarts there are used up.
    Avoid,
    /// A constraint does not hold.
    Constraint(usize),
    /// The image does not run on its platform.
    Platform,
    /// It lacks a device, GPUs or the runtime.
    Need(usize),
    /// A service that it should be near is not there.
    Near(usize),
    /// A service that it should be apart from is there.
    Apart(usize),
    /// A service holds a port there.
    HostPorts,
    /// The service's limit per node is reached.
    PerNode,
    /// The node's task limit is reached.
    MaxTasks,
    /// A service that comes first is not placed.
    After(usize),
    /// The node has not reported its capacity.
    Untold,
    /// Too little CPU is left.
    Cpu,
    /// Too little memory is left.
    Memory,
    /// The machine is smaller than a task's limits.
    Limits,
    /// Too few generic resources are left.
    Generic,
    /// It could take a slot, but lacks a daemon.
    Outage(Outage),
}

impl Filter {
    /// Whether this filter defines the service's intended nodes. A global service is not missing a task on nodes that
    /// it excludes.
    pub(super) fn is_meant(self) -> bool {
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

/// A request's filters, parsed once.
#[derive(Debug)]
pub(super) struct Filters<'a> {
    ask: &'a PlacementRequest<'a>,
    constraints: Vec<Option<Constraint>>,
    /// The service's own limit per node, and the filter that sets it.
    own: (u32, Filter),
    after: Option<usize>,
}

impl<'a> Filters<'a> {
    pub(super) fn new(ask: &'a PlacementRequest<'a>) -> Filters<'a> {
        let spec = ask.spec;
        let mut own = (spec.max_per_node.unwrap_or(u32::MAX), Filter::PerNode);
        if !ask.host_ports.is_empty() && own.0 > 1 {
            own = (1, Filter::HostPorts);
        }
        if let Some(at) = ask
            .apart
            .iter()
            .position(|o| o.name == ask.service)
            .filter(|_| own.0 > 1)
        {
            own = (1, Filter::Apart(at));
        }
        Filters {
            ask,
            // Validation rejects malformed constraints earlier. Should one get here, it matches no node.
            constraints: spec.constraints.iter().map(|c| Constraint::parse(c).ok()).collect(),
            own,
            after: ask.after.iter().position(|o| o.placed.is_none_or(|p| p.is_empty())),
        }
    }

    /// Whether all constraints hold for a node.
    pub(super) fn holds(&self, id: NodeId, node: &Node) -> bool {
        self.broken(id, node).is_none()
    }

    /// The first constraint that does not hold, or else the platform, or else the first unmet need.
    fn broken(&self, id: NodeId, node: &Node) -> Option<Filter> {
        let (engine, any_case) = (self.ask.engines.get(&id), self.ask.any_case);
        let fails = |c: &Option<Constraint>| c.as_ref().is_none_or(|c| !c.holds(id, node, engine, any_case));
        let lacks = |need: &Need| !engine.is_some_and(|engine| need.is_met(engine));
        let platform = (self.ask.platforms_evict && !self.has_platform(node)).then_some(Filter::Platform);
        self.constraints
            .iter()
            .position(fails)
            .map(Filter::Constraint)
            .or(platform)
            .or_else(|| self.ask.needs.iter().position(lacks).map(Filter::Need))
    }

    fn has_platform(&self, node: &Node) -> bool {
        runs_on(&self.ask.platforms, &node.machine.os, &node.machine.arch)
    }

    /// The capacity of a node that now has `had` slots.
    pub(super) fn node_capacity(&self, host: &CandidateNode<'_>, had: u32) -> NodeCapacity {
        let nothing = |limit| NodeCapacity {
            keeps: 0,
            cap: 0,
            limit,
        };
        let node = host.node;
        if node.down {
            return nothing(Filter::Health);
        }
        if node.availability == Availability::Drain && !fault_injection::on(Mutant::IgnoreDrain) {
            return nothing(Filter::Availability);
        }
        let paused = node.availability != Availability::Active;
        let constraint = self.broken(host.id, node);
        let taken = self.ask.taken.get(&host.id);
        let taken = taken.is_some_and(|t| !t.is_disjoint(&self.ask.host_ports));
        // These filters evict slots even from a paused node.
        let leaves = constraint.or(taken.then_some(Filter::HostPorts));
        if let Some(limit) = leaves {
            return nothing(if paused { Filter::Availability } else { limit });
        }
        let generic = self.ask.generic.as_ref();
        let generic = generic.map(|rooms| rooms.get(&host.id).copied().unwrap_or_default());
        let keeps = had.min(self.own.0).min(generic.map_or(u32::MAX, |room| room.keeps));
        let no_more = |limit| NodeCapacity {
            keeps,
            cap: keeps,
            limit,
        };
        if paused {
            return no_more(Filter::Availability);
        }
        if host.avoid {
            return no_more(Filter::Avoid);
        }
        if !self.has_platform(node) {
            return no_more(Filter::Platform);
        }
        let there = |o: &super::OtherService<'_>| o.placed.is_some_and(|p| p.contains_key(&host.id));
        if let Some(at) = self.ask.near.iter().position(|o| !there(o)) {
            return no_more(Filter::Near(at));
        }
        let apart = |o: &super::OtherService<'_>| o.name != self.ask.service && there(o);
        if let Some(at) = self.ask.apart.iter().position(apart) {
            return no_more(Filter::Apart(at));
        }
        let (mut cap, mut limit) = self.own;
        let mut least = |room: u64, why: Filter| {
            let room = u32::try_from(room).unwrap_or(u32::MAX);
            if room < cap {
                (cap, limit) = (room, why);
            }
        };
        if let Some(most) = node.max_tasks {
            least(u64::from(most).saturating_sub(host.others.tasks), Filter::MaxTasks);
        }
        if let Some(at) = self.after {
            least(0, Filter::After(at));
        }
        let each = self.ask.spec.reserve;
        if each != Resources::default() {
            let all = node.machine.capacity;
            if all == Resources::default() {
                least(0, Filter::Untold);
            }
            let fit = |all: u64, used: u64, each: u64| all.saturating_sub(used).checked_div(each).unwrap_or(u64::MAX);
            let used = host.others.reserved;
            least(fit(all.cpu_milli, used.cpu_milli, each.cpu_milli), Filter::Cpu);
            least(fit(all.memory, used.memory, each.memory), Filter::Memory);
        }
        if self.ask.limits.exceed(node.machine.capacity) {
            least(0, Filter::Limits);
        }
        if let Some(room) = generic {
            least(u64::from(room.takes), Filter::Generic);
        }
        // This comes last, so that it is the reason only where the daemon's return would help.
        if let Some(outage) = self.ask.outages.get(&host.id).filter(|_| cap > keeps) {
            return no_more(Filter::Outage(*outage));
        }
        NodeCapacity { keeps, cap, limit }
    }
}

/// Asks the filters about single nodes.
pub(crate) struct NodeCheck<'a>(Filters<'a>);

impl<'a> NodeCheck<'a> {
    pub(crate) fn new(ask: &'a PlacementRequest<'a>) -> NodeCheck<'a> {
        NodeCheck(Filters::new(ask))
    }

    /// Why a node that has `had` slots may not have `want`.
    pub(crate) fn obstacle(&self, host: &CandidateNode<'_>, had: u32, want: u32) -> Option<Filter> {
        let capacity = self.0.node_capacity(host, had);
        (capacity.keeps.max(capacity.cap) < want).then_some(capacity.limit)
    }

    pub(crate) fn is_within_constraints(&self, host: &CandidateNode<'_>) -> bool {
        self.0.holds(host.id, host.node)
    }

    pub(crate) fn describe(&self, filter: Filter) -> String {
        FilterMessage(filter, self.0.ask).to_string()
    }
}

/// How many nodes each filter excluded.
pub(super) fn tally(limits: impl Iterator<Item = Filter>) -> Vec<(Filter, u32)> {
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
        let FilterMessage(filter, ask) = self;
        let other =
            |list: &[super::OtherService<'_>], at: usize| list.get(at).map_or(String::new(), |o| o.name.to_string());
        match *filter {
            Filter::Health => f.write_str("health"),
            Filter::Availability => f.write_str("availability"),
            Filter::Outage(outage) => write!(f, "outage ({})", outage.cause()),
            Filter::Avoid => f.write_str("restarts used up"),
            Filter::Constraint(at) => {
                let text = ask.spec.constraints.get(at).map_or("", String::as_str);
                write!(f, "constraint {text}")
            }
            Filter::Platform => {
                let platforms: Vec<&str> = ask.platforms.iter().map(String::as_str).collect();
                write!(f, "unsupported platform (the image has {})", platforms.join(" "))
            }
            Filter::Need(at) => ask.needs.get(at).map_or(Ok(()), |need| write!(f, "lack of {need}")),
            Filter::Generic if ask.gpus > 0 => {
                write!(f, "lack of free GPUs or generic resources (--gpus {})", ask.gpus)
            }
            Filter::Generic => f.write_str("generic resources"),
            Filter::Near(at) => write!(f, "near {}", other(&ask.near, at)),
            Filter::Apart(at) => write!(f, "apart {}", other(&ask.apart, at)),
            Filter::HostPorts => {
                let ports: Vec<&str> = ask.host_ports.iter().map(String::as_str).collect();
                write!(f, "host ports {}", ports.join(","))
            }
            Filter::PerNode => write!(f, "max-per-node {}", ask.spec.max_per_node.unwrap_or(u32::MAX)),
            Filter::MaxTasks => f.write_str("max-tasks"),
            Filter::After(at) => write!(f, "after {}", other(&ask.after, at)),
            Filter::Untold => f.write_str("capacity not told"),
            Filter::Cpu => f.write_str("CPU"),
            Filter::Memory => f.write_str("memory"),
            Filter::Limits => f.write_str("limits above the machine"),
        }
    }
}
