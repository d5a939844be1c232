//! Diffs two IPVS tables, in an order that keeps every intermediate state valid.
//!
//! The `kernel` crate executes the steps. IPVS calls a backend a *destination*. A backend *drains* at weight 0: it
//! keeps its flows, but gets no new ones. The Maglev scheduler `mh` rebuilds its table at every change of a backend.

use super::{
    refusal::is_refusing_address,
    scheduler::Scheduler,
    table::{Dest, DestKey, IpvsService, IpvsTable, IpvsTimeouts, ServiceKey, Settings},
};

/// An empty `mh` service that gets at least this many backends is recreated, so that it builds its table only once.
const RECREATE_MIN_BACKENDS: usize = 8;

/// One change to the IPVS table of a namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IpvsStep {
    /// Timeouts of the namespace.
    SetTimeouts(IpvsTimeouts),
    /// Creates or updates a service; its backends stay.
    SetService {
        key: ServiceKey,
        settings: Settings,
        /// Whether the service must be created.
        new: bool,
    },
    /// Removes a service and its backends.
    RemoveService { key: ServiceKey },
    /// Adds or updates a backend.
    SetDest {
        service: ServiceKey,
        dest: DestKey,
        value: Dest,
        /// Whether the backend must be created.
        new: bool,
    },
    /// Removes a backend and its flows.
    RemoveDest { service: ServiceKey, dest: DestKey },
}

/// The steps from `observed` to `wanted`, in this order:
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
pub fn plan(observed: &IpvsTable, wanted: &IpvsTable) -> Vec<IpvsStep> {
    let mut steps = Vec::new();
    let timeouts = merge_timeouts(observed.timeouts, wanted.timeouts);
    if timeouts != observed.timeouts {
        steps.push(IpvsStep::SetTimeouts(timeouts));
    }

    for (key, new) in &wanted.services {
        if let Some(old) = observed.services.get(key).filter(|old| keeps_active_backend(old, new)) {
            steps.extend(drain_steps(*key, old, new));
        }
    }

    for (key, new) in &wanted.services {
        match observed.services.get(key) {
            None => create_service(*key, new, &mut steps),
            Some(old) if is_faster_to_recreate(old, new) => {
                steps.push(IpvsStep::RemoveService { key: *key });
                create_service(*key, new, &mut steps);
            }
            Some(old) => update_service(*key, old, new, &mut steps),
        }
    }

    let gone = observed
        .services
        .keys()
        .filter(|key| !wanted.services.contains_key(key));
    steps.extend(gone.map(|key| IpvsStep::RemoveService { key: *key }));
    steps
}

/// Whether an empty `mh` service gets so many backends that it should be filled without a scheduler.
///
/// It is recreated for that, because taking the scheduler from an existing service waits for an RCU grace period.
fn is_faster_to_recreate(old: &IpvsService, new: &IpvsService) -> bool {
    let is_empty = old.dests.keys().all(|dest| is_refusing_address(dest.address));
    is_empty && old.scheduler == Scheduler::Mh && new.dests.len() >= RECREATE_MIN_BACKENDS
}

/// Like [`plan`], but keeps every backend and setting. Use it when `wanted` may be older than the kernel's table.
pub fn plan_additions(observed: &IpvsTable, wanted: &IpvsTable) -> Vec<IpvsStep> {
    let mut merged = observed.clone();
    for (key, new) in &wanted.services {
        let service = merged.services.entry(*key).or_insert_with(|| new.clone());
        // A service without a scheduler was interrupted while it was being filled, and must be completed.
        if service.scheduler == Scheduler::None {
            service.scheduler = new.scheduler;
        }
        for (dest, value) in &new.dests {
            service.dests.entry(*dest).or_insert(*value);
        }
        if service.has_active_backend() {
            service.dests.retain(|dest, _| !is_refusing_address(dest.address));
        }
    }
    plan(observed, &merged)
}

/// The wanted timeouts, except where one is 0 (leave unchanged) or the observed one is 0 (protocol unsupported).
fn merge_timeouts(observed: IpvsTimeouts, wanted: IpvsTimeouts) -> IpvsTimeouts {
    let pick = |observed, wanted| if observed == 0 || wanted == 0 { observed } else { wanted };
    IpvsTimeouts {
        tcp: pick(observed.tcp, wanted.tcp),
        tcp_fin: pick(observed.tcp_fin, wanted.tcp_fin),
        udp: pick(observed.udp, wanted.udp),
    }
}

fn create_service(key: ServiceKey, new: &IpvsService, steps: &mut Vec<IpvsStep>) {
    let settings = new.settings();
    let defers_scheduler = settings.scheduler == Scheduler::Mh && new.dests.len() > 1;
    let initial_settings = if defers_scheduler {
        Settings {
            scheduler: Scheduler::None,
            ..settings
        }
    } else {
        settings
    };

    steps.push(IpvsStep::SetService {
        key,
        settings: initial_settings,
        new: true,
    });
    steps.extend(new.dests.iter().map(|(dest, value)| IpvsStep::SetDest {
        service: key,
        dest: *dest,
        value: *value,
        new: true,
    }));
    if defers_scheduler {
        steps.push(IpvsStep::SetService {
            key,
            settings,
            new: false,
        });
    }
}

fn update_service(key: ServiceKey, old: &IpvsService, new: &IpvsService, steps: &mut Vec<IpvsStep>) {
    // `create_service` may set the scheduler last, so a service without one was interrupted. Keep that order.
    let defers_scheduler = old.scheduler == Scheduler::None;
    let settings_differ = old.settings() != new.settings();
    let set_settings = IpvsStep::SetService {
        key,
        settings: new.settings(),
        new: false,
    };
    if settings_differ && !defers_scheduler {
        steps.push(set_settings);
    }

    for (dest, value) in &new.dests {
        let current = old.dests.get(dest);
        let is_drain = current.is_some_and(|current| starts_draining(current, value));
        if current != Some(value) && !is_drain {
            steps.push(IpvsStep::SetDest {
                service: key,
                dest: *dest,
                value: *value,
                new: current.is_none(),
            });
        }
    }

    // `plan` has already drained the backends of a service that keeps an active one.
    if !keeps_active_backend(old, new) {
        steps.extend(drain_steps(key, old, new));
    }
    if settings_differ && defers_scheduler {
        steps.push(set_settings);
    }

    let gone = old.dests.keys().filter(|dest| !new.dests.contains_key(dest));
    steps.extend(gone.map(|dest| IpvsStep::RemoveDest {
        service: key,
        dest: *dest,
    }));
}

/// Whether some backend takes new flows both before and after.
fn keeps_active_backend(old: &IpvsService, new: &IpvsService) -> bool {
    let is_active = |dest: &Dest| dest.weight > 0;
    old.dests
        .iter()
        .any(|(dest, current)| is_active(current) && new.dests.get(dest).is_some_and(is_active))
}

/// Whether the change stops new flows to the backend.
fn starts_draining(current: &Dest, value: &Dest) -> bool {
    current.weight > 0 && value.weight == 0
}

fn drain_steps<'a>(key: ServiceKey, old: &'a IpvsService, new: &'a IpvsService) -> impl Iterator<Item = IpvsStep> + 'a {
    new.dests
        .iter()
        .filter(|(dest, value)| {
            old.dests
                .get(dest)
                .is_some_and(|current| starts_draining(current, value))
        })
        .map(move |(dest, value)| IpvsStep::SetDest {
            service: key,
            dest: *dest,
            value: *value,
            new: false,
        })
}
