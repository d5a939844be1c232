//! Counts the backends of all services, for a caller that need not list them.

use std::collections::BTreeMap;

use model::{EndpointId, Intent, Name, NodeId};
use netd_gossip::facts::Facts;

use super::{endpoints, explain_unready, ports_without_listener};

/// The backends of a service, if all of them are in use and listen on all its published ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HealthyBackends {
    pub backends: usize,
    /// A task has a backend on each of its networks, but counts once.
    pub tasks: usize,
}

/// The result of [`count_backends`].
#[derive(Debug, Default)]
pub struct BackendCounts<'a> {
    /// The backends of all services, healthy or not.
    pub total: usize,
    /// Lacks the services that have no backend, or a faulty one.
    pub healthy: BTreeMap<&'a Name, HealthyBackends>,
}

/// Identifies a task on its node.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Task<'a> {
    Slot(u32),
    /// An endpoint that a user has attached to the service.
    Attached(&'a EndpointId),
}

#[derive(Default)]
struct Tally<'a> {
    /// The task of each backend.
    tasks: Vec<(NodeId, Task<'a>)>,
    has_fault: bool,
}

/// Counts the backends that [`super::backends`] would list, at a fraction of its cost.
pub fn count_backends<'a>(intent: &'a Intent, facts: &'a Facts) -> BackendCounts<'a> {
    let mut tallies: BTreeMap<&Name, Tally<'_>> = BTreeMap::new();
    for endpoint in endpoints(intent, facts) {
        let Some(name) = &endpoint.row.service else { continue };
        let tally = tallies.entry(name).or_default();

        let task = endpoint.row.slot.map_or(Task::Attached(endpoint.id), Task::Slot);
        tally.tasks.push((endpoint.node, task));

        let service = intent.services.get(name);
        tally.has_fault |= explain_unready(intent, facts, endpoint).is_some()
            || service.is_some_and(|service| ports_without_listener(service, endpoint.row).next().is_some());
    }

    let mut counts = BackendCounts::default();
    for (name, Tally { mut tasks, has_fault }) in tallies {
        let backends = tasks.len();
        counts.total += backends;
        if !has_fault {
            tasks.sort_unstable();
            tasks.dedup();
            let tasks = tasks.len();
            counts.healthy.insert(name, HealthyBackends { backends, tasks });
        }
    }
    counts
}
