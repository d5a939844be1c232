//! Reads the kernel's state into the types of `overlay`, as the input of a plan.
//!
//! A failure to read the host is an error. If a task's namespace or a *sandbox* (the namespace of an IPVS
//! network) is unreadable, it is only listed in the result, so that it does not hold up the others.

use std::path::Path;

use overlay::{LinkKind, Ns, ObservedNamespace, ObservedObjects, WantedNamespace, WantedObjects};

use super::{
    Observation, ObserveError, StepError,
    cache::{CachedTask, NamespaceCache, Subscription},
    host_reading::HostReading,
    read_namespace::{read_sysctls, read_task_objects},
    sandbox,
};
use crate::{
    firewall::{FirewallError, TableState},
    netns::{self, Netns},
    rtnl::Rtnl,
    socket_option::netns_cookie,
};

/// Reads the host's (the calling thread's) namespace, the sandboxes, and the task namespaces in `wanted`.
pub fn observe(wanted: &WantedObjects) -> Result<Observation, ObserveError> {
    observe_with(wanted, None)
}

/// Like [`observe`], but takes unchanged namespaces from `cache`, and stores the others there.
pub(super) fn observe_with(
    wanted: &WantedObjects,
    mut cache: Option<&mut NamespaceCache>,
) -> Result<Observation, ObserveError> {
    if let Some(cache) = &mut cache {
        cache.begin_reading(wanted);
    }
    let sandboxes = sandbox::observe(wanted)?;

    // The plan leaves the devices of unreadable sandboxes alone, so their settings are not read.
    let skip_device = |device: &str| match wanted.host.links.get(device).map(|link| &link.kind) {
        Some(LinkKind::Veth {
            far: Ns::Sandbox(path), ..
        }) => !sandboxes.sandboxes.contains_key(path),
        _ => false,
    };
    let mut uncached = HostReading::default();
    let reading = cache.as_mut().map_or(&mut uncached, |cache| &mut cache.host_reading);
    let host = reading.read(&wanted.host, skip_device)?;
    let filter = if wanted.filter_elsewhere {
        None
    } else {
        Some(reading.compare_filter(wanted.filter.as_ref()))
    };
    if let Some(cache) = &mut cache {
        cache.store_host(&wanted.host, &host);
    }

    let mut observed = ObservedObjects {
        host,
        sandboxes: sandboxes.sandboxes,
        strays: sandboxes.strays,
        ..ObservedObjects::default()
    };
    if let Some(compared) = filter {
        record_filter(&mut observed, wanted, compared)?;
    }

    let mut unreadable = sandboxes.unreadable;
    for (path, wanted) in &wanted.tasks {
        match read_task(path, wanted, cache.as_deref_mut()) {
            Ok(namespace) => {
                observed.tasks.insert(path.clone(), Some(namespace));
            }
            Err(StepError::Netns(e)) if e.is_absent() => {
                observed.tasks.insert(path.clone(), None);
                if let Some(cache) = &mut cache {
                    cache.note_absent_task(path);
                }
            }
            Err(e) => unreadable.push((path.clone(), e)),
        }
    }
    Ok(Observation { observed, unreadable })
}

/// Records how netd's nf_tables table compares with the wanted one. The table is never decoded, so a
/// different one shows as present, but without contents.
fn record_filter(
    observed: &mut ObservedObjects,
    wanted: &WantedObjects,
    compared: Result<TableState, FirewallError>,
) -> Result<(), FirewallError> {
    match compared {
        Ok(TableState::Equal) => {
            observed.filter = wanted.filter.clone();
            observed.filter_present = true;
        }
        Ok(TableState::Different) => observed.filter_present = true,
        // Even a pass that only adds must replace a damaged table. An unwanted one compares as different.
        Ok(TableState::Absent | TableState::Damaged) => {}
        // A kernel without nf_tables holds no table; the step that makes one says what is missing.
        Err(FirewallError::Missing { .. }) => {}
        Err(e) => return Err(e),
    }
    Ok(())
}

/// Reads the namespace of a task, unless `cache` has it.
pub(super) fn read_task(
    path: &Path,
    wanted: &WantedNamespace,
    cache: Option<&mut NamespaceCache>,
) -> Result<ObservedNamespace, StepError> {
    if let Some(namespace) = cache.as_ref().and_then(|cache| cache.task(path)) {
        return Ok(namespace.clone());
    }

    let netns = Netns::open(path)?;
    netns::visit(&netns, || {
        // Subscribe first, so that no change after the reading is missed. Without a subscription nothing would
        // invalidate the reading, so it is not cached.
        let subscribed = cache.and_then(|cache| Some((cache, Subscription::open(&netns)?)));
        let mut namespace = read_task_objects(&mut Rtnl::open()?)?;
        namespace.cookie = netns_cookie().map_err(StepError::Cookie)?;
        namespace.sysctls = read_sysctls(wanted, |device| !namespace.links.contains_key(device))?;
        if let Some((cache, subscription)) = subscribed {
            let task = CachedTask {
                subscription,
                wanted: wanted.clone(),
                observed: namespace.clone(),
            };
            cache.store_task(path, task);
        }
        Ok(namespace)
    })?
}
