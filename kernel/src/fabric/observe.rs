//! Reads the kernel's state into the types of `overlay`.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};

use overlay::{LinkKind, Ns, ObservedNamespace, ObservedObjects, WantedNamespace, WantedObjects};

use super::{
    ObserveError, StepError, Survey,
    read_namespace::{space, sysctls},
    sandbox,
};
use crate::{
    firewall::{
        FirewallError,
        ebpf_table::{self, TableState},
    },
    netns::{self, Netns},
    rtnl::Rtnl,
};

/// Reads the host's (the calling thread's) namespace, the sandboxes, and the task namespaces in `wanted`. `only`
/// restricts the tasks.
pub fn observe(wanted: &WantedObjects, only: Option<&BTreeSet<PathBuf>>) -> Result<Survey, ObserveError> {
    let sandboxes = sandbox::observe(wanted, only)?;
    // The plan leaves the devices of other tasks alone, so their settings (most of the work) are not read.
    let passed_over = |device: &str| match wanted.host.links.get(device).map(|l| &l.kind) {
        Some(LinkKind::Veth {
            far: Ns::Task(task), ..
        }) => only.is_some_and(|o| !o.contains(task)),
        Some(LinkKind::Veth {
            far: Ns::Sandbox(path), ..
        }) => !sandboxes.sandboxes.contains_key(path),
        _ => false,
    };
    let host = ObservedNamespace {
        sysctls: sysctls(&wanted.host, passed_over)?,
        ..space(&mut Rtnl::open()?)?
    };
    let mut observed = ObservedObjects {
        host,
        sandboxes: sandboxes.sandboxes,
        strays: sandboxes.strays,
        ..ObservedObjects::default()
    };
    if !wanted.filter_elsewhere {
        match ebpf_table::compare(wanted.filter.as_ref()) {
            Ok(TableState::Equal) => (observed.filter, observed.filter_present) = (wanted.filter.clone(), true),
            Ok(TableState::Different) => observed.filter_present = true,
            Ok(TableState::Absent) => {}
            // A kernel without nf_tables holds no table; the step that makes one says what is missing.
            Err(FirewallError::Missing { .. }) => {}
            Err(e) => return Err(e.into()),
        }
    }
    let mut unreadable = sandboxes.unreadable;
    for (path, wanted) in wanted
        .tasks
        .iter()
        .filter(|(path, _)| only.is_none_or(|o| o.contains(*path)))
    {
        match task(path, wanted) {
            Ok(seen) => {
                observed.tasks.insert(path.clone(), Some(seen));
            }
            Err(StepError::Netns(e)) if e.is_absent() => {
                observed.tasks.insert(path.clone(), None);
            }
            Err(e) => unreadable.push((path.clone(), e)),
        }
    }
    Ok(Survey { observed, unreadable })
}

fn task(path: &Path, wanted: &WantedNamespace) -> Result<ObservedNamespace, StepError> {
    netns::run_in(&Netns::open(path)?, || {
        Ok(ObservedNamespace {
            sysctls: sysctls(wanted, |_| false)?,
            ..space(&mut Rtnl::open()?)?
        })
    })?
}
