//! Reads the kernel's state into the types of `overlay`.

use std::path::Path;

use overlay::{LinkKind, Ns, ObservedNamespace, ObservedObjects, WantedNamespace, WantedObjects};

use super::{
    ObserveError, StepError, Survey,
    cache::{CachedTask, NamespaceCache, Subscription},
    host_reading::HostReading,
    read_namespace::{space, sysctls},
    sandbox,
};
use crate::{
    firewall::{FirewallError, ebpf_table::TableState},
    netns::{self, Netns},
    rtnl::Rtnl,
};

/// Reads the host's (the calling thread's) namespace, the sandboxes, and the task namespaces in `wanted`.
pub fn observe(wanted: &WantedObjects) -> Result<Survey, ObserveError> {
    observe_with(wanted, None)
}

pub(super) fn observe_with(
    wanted: &WantedObjects,
    mut cache: Option<&mut NamespaceCache>,
) -> Result<Survey, ObserveError> {
    if let Some(cache) = &mut cache {
        cache.begin_reading(wanted);
    }
    let sandboxes = sandbox::observe(wanted)?;
    // The plan leaves the devices of unreadable sandboxes alone, so their settings are not read.
    let passed_over = |device: &str| match wanted.host.links.get(device).map(|l| &l.kind) {
        Some(LinkKind::Veth {
            far: Ns::Sandbox(path), ..
        }) => !sandboxes.sandboxes.contains_key(path),
        _ => false,
    };
    let mut uncached = HostReading::default();
    let reading = cache.as_mut().map_or(&mut uncached, |cache| &mut cache.host_reading);
    let host = reading.read(&wanted.host, passed_over)?;
    let filter = (!wanted.filter_elsewhere).then(|| reading.compare_filter(wanted.filter.as_ref()));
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
        match compared {
            Ok(TableState::Equal) => (observed.filter, observed.filter_present) = (wanted.filter.clone(), true),
            Ok(TableState::Different) => observed.filter_present = true,
            Ok(TableState::Absent) => {}
            // A kernel without nf_tables holds no table; the step that makes one says what is missing.
            Err(FirewallError::Missing { .. }) => {}
            Err(e) => return Err(e.into()),
        }
    }
    let mut unreadable = sandboxes.unreadable;
    for (path, wanted) in &wanted.tasks {
        match task(path, wanted, cache.as_deref_mut()) {
            Ok(seen) => {
                observed.tasks.insert(path.clone(), Some(seen));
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
    Ok(Survey { observed, unreadable })
}

pub(super) fn task(
    path: &Path,
    wanted: &WantedNamespace,
    cache: Option<&mut NamespaceCache>,
) -> Result<ObservedNamespace, StepError> {
    if let Some(seen) = cache.as_ref().and_then(|cache| cache.task(path)) {
        return Ok(seen.clone());
    }
    let netns = Netns::open(path)?;
    netns::visit(&netns, || {
        let subscribed = cache.and_then(|cache| Some((cache, Subscription::open(&netns)?)));
        let mut seen = space(&mut Rtnl::open()?)?;
        seen.sysctls = sysctls(wanted, |device| !seen.links.contains_key(device))?;
        if let Some((cache, subscription)) = subscribed {
            let (wanted, seen) = (wanted.clone(), seen.clone());
            cache.store_task(
                path,
                CachedTask {
                    subscription,
                    wanted,
                    seen,
                },
            );
        }
        Ok(seen)
    })?
}
