//! Creates and reads *sandboxes*: the network namespaces in which the IPVS data path routes, one for each
//! network.
//!
//! A sandbox is *marked* as netd's by the alias of its loopback device. A namespace at the same path
//! without that alias is foreign, and netd leaves it alone.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
};

use overlay::{LinkKind, Ns, ObservedNamespace, ObservedSandbox, PeerIn, Stray, WantedNamespace, WantedObjects, names};

use super::{ObserveError, StepError, read_namespace};
use crate::{
    netns::{self, Netns, NetnsError},
    rtnl::{LOOPBACK_IFINDEX, Rtnl, RtnlError},
};

/// Creates a sandbox at `path`. Succeeds also if one with this alias already exists.
pub(super) fn create(path: &Path, alias: &str) -> Result<(), StepError> {
    match netns::create_marked(path, alias) {
        Ok(_) => Ok(()),
        Err(e @ NetnsError::Exists { .. }) => {
            let marked = netns::visit(&Netns::open(path)?, || is_marked(&mut Rtnl::open()?, alias))??;
            if marked { Ok(()) } else { Err(e.into()) }
        }
        Err(e) => Err(e.into()),
    }
}

/// Whether the loopback device in the namespace of `rtnl` has this alias.
pub(super) fn is_marked(rtnl: &mut Rtnl, alias: &str) -> Result<bool, RtnlError> {
    let lo = rtnl.link_by_index(LOOPBACK_IFINDEX)?;
    Ok(lo.is_some_and(|lo| lo.alias.as_deref() == Some(alias)))
}

pub(super) struct ObservedSandboxes {
    pub(super) sandboxes: BTreeMap<PathBuf, ObservedSandbox>,
    pub(super) strays: BTreeSet<Stray>,
    pub(super) unreadable: Vec<(PathBuf, StepError)>,
}

/// Reads the wanted sandboxes and netd's leftover ones.
pub(super) fn observe(wanted: &WantedObjects) -> Result<ObservedSandboxes, ObserveError> {
    let mut found = ObservedSandboxes {
        sandboxes: BTreeMap::new(),
        strays: BTreeSet::new(),
        unreadable: Vec::new(),
    };

    let host = Netns::current()?;
    for (path, sandbox) in &wanted.sandboxes {
        let observed = read_sandbox(path, &sandbox.alias, Some(&sandbox.space), wanted, &host);
        found.record(path, observed);
    }
    for (path, alias) in leftover_sandboxes(wanted)? {
        match read_sandbox(&path, &alias, None, wanted, &host) {
            // Not netd's, so leave it.
            Ok(ObservedSandbox::Foreign | ObservedSandbox::Absent) => {}
            other => found.record(&path, other),
        }
    }

    found.strays = find_strays(wanted, &found.sandboxes)?;
    Ok(found)
}

impl ObservedSandboxes {
    fn record(&mut self, path: &Path, observed: Result<ObservedSandbox, StepError>) {
        match observed {
            Ok(observed) => {
                self.sandboxes.insert(path.to_owned(), observed);
            }
            Err(e) => self.unreadable.push((path.to_owned(), e)),
        }
    }
}

/// Returns the namespaces of the tasks that should have a veth in this sandbox.
fn tasks_of(space: &WantedNamespace) -> impl Iterator<Item = &PathBuf> {
    space.links.values().filter_map(|link| match &link.kind {
        LinkKind::Veth {
            far: Ns::Task(path), ..
        } => Some(path),
        _ => None,
    })
}

/// Lists the files that are named like a sandbox but not wanted, each with the alias that it would have if
/// it were netd's.
fn leftover_sandboxes(wanted: &WantedObjects) -> Result<Vec<(PathBuf, String)>, ObserveError> {
    let Some(dir) = &wanted.sandbox_folder else {
        return Ok(Vec::new());
    };
    let unreadable = |source| ObserveError::Folder {
        path: dir.clone(),
        source,
    };
    let entries = match fs::read_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other.map_err(unreadable)?,
    };

    let mut leftovers = Vec::new();
    for entry in entries {
        let path = entry.map_err(unreadable)?.path();
        if let Some(vni) = names::sandbox_of(&path)
            && !wanted.sandboxes.contains_key(&path)
        {
            leftovers.push((path, names::sandbox_alias(vni)));
        }
    }
    Ok(leftovers)
}

/// Reads the sandbox at `path`. `space` is what it should contain, or `None` for a leftover one.
fn read_sandbox(
    path: &Path,
    alias: &str,
    space: Option<&WantedNamespace>,
    wanted: &WantedObjects,
    host: &Netns,
) -> Result<ObservedSandbox, StepError> {
    let netns = match Netns::open(path) {
        Err(e) if e.is_absent() => return Ok(ObservedSandbox::Absent),
        other => other?,
    };

    netns::visit(&netns, || {
        let mut rtnl = Rtnl::open()?;
        if !is_marked(&mut rtnl, alias)? {
            return Ok(ObservedSandbox::Foreign);
        }
        let mut observed = read_namespace::read_objects(&mut rtnl)?;
        read_namespace::read_forwarding(&mut rtnl, &mut observed)?;
        if let Some(space) = space {
            observed.sysctls = read_namespace::read_sysctls(space, |_| false)?;
        }
        resolve_veth_peers(&mut rtnl, &mut observed, space, wanted, host)?;
        Ok(ObservedSandbox::Ours(observed))
    })?
}

/// Finds the namespaces of a sandbox's veth peers. Checks the sandbox's own tasks first, and the others only if a peer
/// is still unknown.
fn resolve_veth_peers(
    rtnl: &mut Rtnl,
    observed: &mut ObservedNamespace,
    space: Option<&WantedNamespace>,
    wanted: &WantedObjects,
    host: &Netns,
) -> Result<(), RtnlError> {
    let peer_nsids: BTreeMap<String, i32> = rtnl
        .links()?
        .into_iter()
        .filter(|link| link.kind.as_deref() == Some("veth"))
        .filter_map(|link| Some((link.name, link.elsewhere?)))
        .collect();

    let mut known: BTreeMap<i32, Ns> = BTreeMap::new();
    known.extend(rtnl.nsid_of(host)?.map(|nsid| (nsid, Ns::Host)));
    for task in space.into_iter().flat_map(tasks_of) {
        learn_task_nsid(rtnl, &mut known, task)?;
    }

    let has_unknown_peer = observed.links.iter().any(|(name, link)| {
        names::is_ours(link.alias.as_deref()) && peer_nsids.get(name).is_some_and(|nsid| !known.contains_key(nsid))
    });
    if has_unknown_peer {
        for task in wanted.tasks.keys() {
            learn_task_nsid(rtnl, &mut known, task)?;
        }
    }

    for (name, link) in observed.links.iter_mut().filter(|(_, link)| link.peer.is_some()) {
        let ns = peer_nsids.get(name).and_then(|nsid| known.get(nsid));
        link.peer_in = ns.map_or(PeerIn::Elsewhere, |ns| PeerIn::Known(ns.clone()));
    }
    Ok(())
}

/// Adds the id that a task's namespace has in the namespace of `rtnl`. A task that is gone has none.
fn learn_task_nsid(rtnl: &mut Rtnl, known: &mut BTreeMap<i32, Ns>, task: &Path) -> Result<(), RtnlError> {
    if let Ok(netns) = Netns::open(task)
        && let Some(nsid) = rtnl.nsid_of(&netns)?
    {
        known.insert(nsid, Ns::Task(task.to_owned()));
    }
    Ok(())
}

/// Finds VXLAN devices stranded in an unmounted sandbox that a process still holds open. They make creating a
/// replacement fail with EEXIST.
fn find_strays(
    wanted: &WantedObjects,
    observed: &BTreeMap<PathBuf, ObservedSandbox>,
) -> Result<BTreeSet<Stray>, ObserveError> {
    // The name and alias of each wanted tunnel that is not in its sandbox.
    let mut missing: Vec<(&String, &String)> = Vec::new();
    for (path, sandbox) in &wanted.sandboxes {
        let existing = match observed.get(path) {
            Some(ObservedSandbox::Ours(space)) => Some(space),
            Some(ObservedSandbox::Absent) => None,
            Some(ObservedSandbox::Foreign) | None => continue,
        };
        let tunnels = sandbox.space.links.iter().filter(|(name, link)| {
            matches!(link.kind, LinkKind::Tunnel(_))
                && existing.is_none_or(|namespace| !namespace.links.contains_key(*name))
        });
        missing.extend(tunnels.map(|(name, link)| (name, &link.alias)));
    }

    let mut strays = BTreeSet::new();
    if missing.is_empty() {
        return Ok(strays);
    }

    // Search the namespaces that the host has an id for, except those of tasks and sandboxes.
    let mut rtnl = Rtnl::open()?;
    let mut known = BTreeSet::new();
    for path in wanted.tasks.keys().chain(observed.keys()) {
        if let Ok(netns) = Netns::open(path) {
            known.extend(rtnl.nsid_of(&netns)?);
        }
    }

    for nsid in rtnl.nsids()?.into_iter().filter(|nsid| !known.contains(nsid)) {
        for (name, alias) in &missing {
            let link = rtnl.link_of(nsid, name)?;
            if let Some(link) = link.filter(|link| link.alias.as_ref() == Some(alias) && link.vxlan.is_some()) {
                strays.insert(Stray {
                    nsid,
                    index: link.index,
                    name: (*name).clone(),
                });
            }
        }
    }
    Ok(strays)
}
