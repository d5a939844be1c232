//! Sandboxes, the namespaces of networks: creates and marks them, finds them again, and recognises foreign ones.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
};

use overlay::{LinkKind, Ns, ObservedNamespace, ObservedSandbox, PeerIn, Stray, WantedNamespace, WantedObjects, names};

use super::{ObserveError, StepError, read_namespace};
use crate::{
    netns::{self, Netns, NetnsError},
    rtnl::{Rtnl, RtnlError},
};

/// Succeeds also if a sandbox with this mark already exists.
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

pub(super) fn is_marked(rtnl: &mut Rtnl, alias: &str) -> Result<bool, RtnlError> {
    let lo = rtnl.link_by_index(1)?;
    Ok(lo.is_some_and(|lo| lo.alias.as_deref() == Some(alias)))
}

pub(super) struct ObservedSandboxes {
    pub(super) sandboxes: BTreeMap<PathBuf, ObservedSandbox>,
    pub(super) strays: BTreeSet<Stray>,
    pub(super) unreadable: Vec<(PathBuf, StepError)>,
}

/// Reads the wanted sandboxes and netd's leftover ones.
pub(super) fn observe(wanted: &WantedObjects) -> Result<ObservedSandboxes, ObserveError> {
    let mut out = ObservedSandboxes {
        sandboxes: BTreeMap::new(),
        strays: BTreeSet::new(),
        unreadable: Vec::new(),
    };
    let host = Netns::current()?;
    for (path, sandbox) in &wanted.sandboxes {
        let seen = one(path, &sandbox.alias, Some(&sandbox.space), wanted, &host);
        out.note(path, seen);
    }
    for (path, alias) in left(wanted)? {
        match one(&path, &alias, None, wanted, &host) {
            // Not netd's, so leave it.
            Ok(ObservedSandbox::Foreign | ObservedSandbox::Absent) => {}
            other => out.note(&path, other),
        }
    }
    out.strays = strays(wanted, &out.sandboxes)?;
    Ok(out)
}

impl ObservedSandboxes {
    fn note(&mut self, path: &Path, seen: Result<ObservedSandbox, StepError>) {
        match seen {
            Ok(seen) => {
                self.sandboxes.insert(path.to_owned(), seen);
            }
            Err(e) => self.unreadable.push((path.to_owned(), e)),
        }
    }
}

/// Tasks whose devices belong into a sandbox.
fn tasks_of(space: &WantedNamespace) -> impl Iterator<Item = &PathBuf> {
    space.links.values().filter_map(|l| match &l.kind {
        LinkKind::Veth {
            far: Ns::Task(path), ..
        } => Some(path),
        _ => None,
    })
}

/// Unwanted files with sandbox names, each with the mark that it would have if it were netd's.
fn left(wanted: &WantedObjects) -> Result<Vec<(PathBuf, String)>, ObserveError> {
    let Some(folder) = &wanted.sandbox_folder else {
        return Ok(Vec::new());
    };
    let unreadable = |source| ObserveError::Folder {
        path: folder.clone(),
        source,
    };
    let entries = match fs::read_dir(folder) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other.map_err(unreadable)?,
    };
    let mut out = Vec::new();
    for entry in entries {
        let path = entry.map_err(unreadable)?.path();
        if let Some(vni) = names::sandbox_of(&path).filter(|_| !wanted.sandboxes.contains_key(&path)) {
            out.push((path, names::sandbox_alias(vni)));
        }
    }
    Ok(out)
}

fn one(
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
        let mut seen = read_namespace::space(&mut rtnl)?;
        read_namespace::forwarding(&mut rtnl, &mut seen)?;
        if let Some(space) = space {
            seen.sysctls = read_namespace::sysctls(space, |_| false)?;
        }
        peers(&mut rtnl, &mut seen, space, wanted, host)?;
        Ok(ObservedSandbox::Ours(seen))
    })?
}

/// Finds the namespaces of a sandbox's veth peers. Checks the sandbox's own tasks first, and the others only if a peer
/// is still unknown.
fn peers(
    rtnl: &mut Rtnl,
    seen: &mut ObservedNamespace,
    space: Option<&WantedNamespace>,
    wanted: &WantedObjects,
    host: &Netns,
) -> Result<(), RtnlError> {
    let numbers: BTreeMap<String, i32> = rtnl
        .links()?
        .into_iter()
        .filter(|l| l.kind.as_deref() == Some("veth"))
        .filter_map(|l| Some((l.name, l.elsewhere?)))
        .collect();
    let mut known: BTreeMap<i32, Ns> = BTreeMap::new();
    known.extend(rtnl.number_of(host)?.map(|n| (n, Ns::Host)));
    let ask = |rtnl: &mut Rtnl, known: &mut BTreeMap<i32, Ns>, task: &PathBuf| -> Result<(), RtnlError> {
        // A task that is gone has no other end.
        if let Ok(netns) = Netns::open(task) {
            known.extend(rtnl.number_of(&netns)?.map(|n| (n, Ns::Task(task.clone()))));
        }
        Ok(())
    };
    for task in space.into_iter().flat_map(tasks_of) {
        ask(rtnl, &mut known, task)?;
    }
    let unknown = |(name, link): (&String, &overlay::ObservedLink), known: &BTreeMap<i32, Ns>| {
        names::is_ours(link.alias.as_deref()) && numbers.get(name).is_some_and(|n| !known.contains_key(n))
    };
    if seen.links.iter().any(|link| unknown(link, &known)) {
        for task in wanted.tasks.keys() {
            ask(rtnl, &mut known, task)?;
        }
    }
    for (name, link) in seen.links.iter_mut().filter(|(_, l)| l.peer.is_some()) {
        let ns = numbers.get(name).and_then(|n| known.get(n));
        link.peer_in = ns.map_or(PeerIn::Elsewhere, |ns| PeerIn::Known(ns.clone()));
    }
    Ok(())
}

/// Finds VXLAN devices stranded in an unmounted sandbox that a process still holds open. They make creating a
/// replacement fail with EEXIST.
fn strays(wanted: &WantedObjects, seen: &BTreeMap<PathBuf, ObservedSandbox>) -> Result<BTreeSet<Stray>, ObserveError> {
    let mut missing: Vec<(&String, &String)> = Vec::new();
    for (path, sandbox) in &wanted.sandboxes {
        let there = match seen.get(path) {
            Some(ObservedSandbox::Ours(space)) => Some(space),
            Some(ObservedSandbox::Absent) => None,
            Some(ObservedSandbox::Foreign) | None => continue,
        };
        let tunnels = sandbox.space.links.iter().filter(|(name, link)| {
            matches!(link.kind, LinkKind::Tunnel(_)) && there.is_none_or(|s| !s.links.contains_key(*name))
        });
        missing.extend(tunnels.map(|(name, link)| (name, &link.alias)));
    }
    let mut out = BTreeSet::new();
    if missing.is_empty() {
        return Ok(out);
    }
    let mut rtnl = Rtnl::open()?;
    let mut known = BTreeSet::new();
    for path in wanted.tasks.keys().chain(seen.keys()) {
        if let Ok(netns) = Netns::open(path) {
            known.extend(rtnl.number_of(&netns)?);
        }
    }
    for nsid in rtnl.numbers()?.into_iter().filter(|n| !known.contains(n)) {
        for (name, alias) in &missing {
            let link = rtnl.link_of(nsid, name)?;
            if let Some(link) = link.filter(|l| l.alias.as_ref() == Some(alias) && l.vxlan.is_some()) {
                out.insert(Stray {
                    nsid,
                    index: link.index,
                    name: (*name).clone(),
                });
            }
        }
    }
    Ok(out)
}
