//! Diffs two IPVS tables, in an order that keeps every intermediate state valid.

use super::{
    scheduler::Scheduler,
    table::{Dest, DestKey, IpvsService, IpvsTable, IpvsTimeouts, ServiceKey, Settings},
};

/// An empty hashing service is created anew for so many backends.
const MANY: usize = 8;

/// One write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IpvsStep {
    /// Timeouts of the namespace.
    SetTimeouts(IpvsTimeouts),
    /// Creates or updates a service; its backends stay.
    SetService {
        key: ServiceKey,
        settings: Settings,
        /// It is not there yet.
        new: bool,
    },
    /// Removes a service and its backends.
    RemoveService { key: ServiceKey },
    /// Adds or updates a backend.
    SetDest {
        service: ServiceKey,
        dest: DestKey,
        value: Dest,
        /// It is not there yet.
        new: bool,
    },
    /// Removes a backend and its flows.
    RemoveDest { service: ServiceKey, dest: DestKey },
}

/// The steps from `seen` to `wanted`, in this order:
///
/// 1. Timeouts, except those wanted as 0 or whose protocol the kernel lacks.
/// 2. Draining backends, if another backend of the service already takes new flows.
/// 3. For each service: settings, then new or changed, draining and removed backends.
/// 4. Removed services.
///
/// A new hashing service gets its scheduler last, so `mh` builds its table only once. The next plan completes an
/// interrupted one.
///
/// A service with an active backend before and after has one at every step. However, changing its scheduler leaves it
/// without one for an RCU grace period.
pub fn plan(seen: &IpvsTable, wanted: &IpvsTable) -> Vec<IpvsStep> {
    let mut steps = Vec::new();
    let timeouts = merge(seen.timeouts, wanted.timeouts);
    if timeouts != seen.timeouts {
        steps.push(IpvsStep::SetTimeouts(timeouts));
    }
    for (key, new) in &wanted.services {
        if let Some(old) = seen.services.get(key).filter(|old| has_other(old, new)) {
            steps.extend(draining(*key, old, new));
        }
    }
    for (key, new) in &wanted.services {
        match seen.services.get(key) {
            None => create(*key, new, &mut steps),
            // Taking its scheduler away instead would wait for an RCU grace period.
            Some(old) if old.dests.is_empty() && old.scheduler == Scheduler::Mh && new.dests.len() >= MANY => {
                steps.push(IpvsStep::RemoveService { key: *key });
                create(*key, new, &mut steps);
            }
            Some(old) => change(*key, old, new, &mut steps),
        }
    }
    let gone = seen.services.keys().filter(|key| !wanted.services.contains_key(key));
    steps.extend(gone.map(|key| IpvsStep::RemoveService { key: *key }));
    steps
}

/// Like [`plan`], but keeps every backend and setting. For a view that may be older than the table.
pub fn plan_additions(seen: &IpvsTable, wanted: &IpvsTable) -> Vec<IpvsStep> {
    let mut both = seen.clone();
    for (key, new) in &wanted.services {
        let service = both.services.entry(*key).or_insert_with(|| new.clone());
        if service.scheduler == Scheduler::None {
            service.scheduler = new.scheduler;
        }
        for (dest, value) in &new.dests {
            service.dests.entry(*dest).or_insert(*value);
        }
    }
    plan(seen, &both)
}

fn merge(seen: IpvsTimeouts, wanted: IpvsTimeouts) -> IpvsTimeouts {
    let pick = |seen, wanted| if seen == 0 || wanted == 0 { seen } else { wanted };
    IpvsTimeouts {
        tcp: pick(seen.tcp, wanted.tcp),
        tcp_fin: pick(seen.tcp_fin, wanted.tcp_fin),
        udp: pick(seen.udp, wanted.udp),
    }
}

fn create(key: ServiceKey, new: &IpvsService, steps: &mut Vec<IpvsStep>) {
    let settings = new.settings();
    let late = settings.scheduler == Scheduler::Mh && new.dests.len() > 1;
    let first = if late {
        Settings {
            scheduler: Scheduler::None,
            ..settings
        }
    } else {
        settings
    };
    steps.push(IpvsStep::SetService {
        key,
        settings: first,
        new: true,
    });
    steps.extend(new.dests.iter().map(|(dest, value)| IpvsStep::SetDest {
        service: key,
        dest: *dest,
        value: *value,
        new: true,
    }));
    if late {
        steps.push(IpvsStep::SetService {
            key,
            settings,
            new: false,
        });
    }
}

fn change(key: ServiceKey, old: &IpvsService, new: &IpvsService, steps: &mut Vec<IpvsStep>) {
    // Filling this service was interrupted: add the remaining backends, then the scheduler.
    let late = old.scheduler == Scheduler::None;
    let settings = (old.settings() != new.settings()).then_some(IpvsStep::SetService {
        key,
        settings: new.settings(),
        new: false,
    });
    steps.extend(settings.filter(|_| !late));
    for (dest, value) in &new.dests {
        let held = old.dests.get(dest);
        if held != Some(value) && !held.is_some_and(|held| drains(held, value)) {
            steps.push(IpvsStep::SetDest {
                service: key,
                dest: *dest,
                value: *value,
                new: held.is_none(),
            });
        }
    }
    if !has_other(old, new) {
        steps.extend(draining(key, old, new));
    }
    steps.extend(settings.filter(|_| late));
    let gone = old.dests.keys().filter(|dest| !new.dests.contains_key(dest));
    steps.extend(gone.map(|dest| IpvsStep::RemoveDest {
        service: key,
        dest: *dest,
    }));
}

/// Whether some backend takes new flows both before and after.
fn has_other(old: &IpvsService, new: &IpvsService) -> bool {
    let takes = |d: &Dest| d.weight > 0;
    old.dests
        .iter()
        .any(|(dest, held)| takes(held) && new.dests.get(dest).is_some_and(takes))
}

/// Whether the change stops new flows to the backend.
fn drains(held: &Dest, value: &Dest) -> bool {
    held.weight > 0 && value.weight == 0
}

fn draining<'a>(key: ServiceKey, old: &'a IpvsService, new: &'a IpvsService) -> impl Iterator<Item = IpvsStep> + 'a {
    new.dests.iter().filter_map(move |(dest, value)| {
        old.dests
            .get(dest)
            .filter(|held| drains(held, value))
            .map(|_| IpvsStep::SetDest {
                service: key,
                dest: *dest,
                value: *value,
                new: false,
            })
    })
}
