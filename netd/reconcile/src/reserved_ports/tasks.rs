//! Reserves published ports in each task's network namespace, as the parent module does for the host.
//!
//! Entering a namespace is expensive, so the state of each is cached, and only those that need a change are entered.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

use cluster::port_set::PortSet;
use kernel::{
    Extent,
    netns::{self, Netns},
    sysctl::{self, SysctlError},
};
use model::{
    EndpointId, Map,
    problem::{Explain, Problem},
};
use netd_agent::endpoints::{Endpoint, EndpointSnapshot, Scope};

use super::{RESERVED_PORTS, ephemeral_range, format_ports, merge, parse_ports, reservable};
use crate::{
    error::KernelError,
    kernel_cache::{Expiry, KernelCache, Recheck, Rechecks},
};

/// The ports that netd reserved in tasks. Saved on disk, because a task outlives netd and may have its own entries.
pub(crate) struct TaskReservedPorts {
    file: PathBuf,
    /// By namespace; those without an entry of ours are left out.
    ours: BTreeMap<PathBuf, PortSet>,
    /// Namespaces that were brought up to date since netd started.
    synced: BTreeMap<PathBuf, TaskNamespace>,
    /// The inputs of the last [`Self::follow`], if that had no problem.
    followed: KernelCache<(PortSet, EndpointSnapshot)>,
    /// A task may change its range of ephemeral ports without an event.
    recheck: Expiry,
}

/// What a namespace was last synced with.
#[derive(Debug)]
struct TaskNamespace {
    /// Host-side indices of the task's veths. They reveal a namespace that was recreated under the same path.
    devices: BTreeSet<u32>,
    /// Its ephemeral ports.
    range: Option<RangeInclusive<u16>>,
    wanted: PortSet,
}

/// The planned update of one namespace.
struct Update {
    /// The new value of the sysctl. `None` if it is right already.
    list: Option<PortSet>,
    synced: TaskNamespace,
}

impl TaskReservedPorts {
    /// Loads the saved entries. Without a readable file netd owns none, and so removes none from any task.
    pub(crate) fn open(state_dir: &Path, rechecks: &Rechecks) -> TaskReservedPorts {
        let file = state_dir.join("reserved-ports-of-tasks");
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        let line = |line: &str| {
            line.split_once(' ')
                .map(|(ports, path)| (path.into(), parse_ports(ports)))
        };
        TaskReservedPorts {
            file,
            ours: text.lines().filter_map(line).collect(),
            synced: BTreeMap::new(),
            followed: KernelCache::default(),
            recheck: rechecks.new_expiry(&[Recheck::FullResync]),
        }
    }

    /// Like [`Self::sync`], for the namespaces that have changed since the last call.
    pub(crate) fn follow(
        &mut self,
        published: &PortSet,
        endpoints: &Map<EndpointId, Endpoint>,
        attached: &Map<EndpointId, u32>,
        extent: Extent,
        problems: &mut Vec<Problem>,
    ) -> u64 {
        if self.recheck.take_due() {
            self.synced.clear();
            self.followed.clear();
        }

        let now = EndpointSnapshot {
            endpoints: endpoints.clone(),
            devices: attached.clone(),
        };
        let scope = match self.followed.take() {
            // Only namespaces and devices matter here, and no other field of an endpoint.
            Some((ports, last)) if ports == *published => now.changed_since(&last, |_, _| false),
            _ => Scope::All,
        };
        let mut tasks: BTreeMap<&Path, BTreeSet<u32>> = BTreeMap::new();
        for (id, endpoint) in scope.select(endpoints) {
            tasks.entry(&endpoint.netns).or_default().extend(attached.get(id));
        }

        let earlier_problems = problems.len();
        let writes = if scope.is_empty() {
            0
        } else {
            self.sync(published, &scope, &tasks, extent, problems)
        };
        if problems.len() == earlier_problems {
            self.followed.store((published.clone(), now), extent);
        }
        writes
    }

    /// Reserves these ports in every task of `scope` and keeps other entries. `tasks` maps each of its namespaces
    /// to the host-side indices of the veths. Enters only namespaces that need a change. Returns the number of
    /// writes.
    pub(crate) fn sync(
        &mut self,
        published: &PortSet,
        scope: &Scope,
        tasks: &BTreeMap<&Path, BTreeSet<u32>>,
        extent: Extent,
        problems: &mut Vec<Problem>,
    ) -> u64 {
        let before = self.ours.clone();
        let stays = |path: &Path| !scope.contains(path) || tasks.contains_key(path);
        let mut writes = self.release_detached(stays, problems);
        scope.retain(&mut self.synced, stays);

        let mut updates = Vec::new();
        // A task without a veth is not attached. It keeps its entries, but gets no new ones.
        for (path, devices) in tasks.iter().filter(|(_, devices)| !devices.is_empty()) {
            match self.plan_update(path, devices, published, extent) {
                Ok(Some(update)) => updates.push((*path, update)),
                Ok(None) => {}
                Err(e) => problems.push(e.explain().context(path.display())),
            }
        }

        // Record our entries before writing the sysctls, so that a crash in between never removes anyone else's.
        if self.ours != before {
            self.save();
        }

        for (path, Update { list, synced }) in updates {
            let written = match list {
                Some(list) => in_namespace(path, || sysctl::set(RESERVED_PORTS, &format_ports(&list))),
                None => Ok(None),
            };
            match written {
                Ok(wrote) => {
                    writes += u64::from(wrote == Some(true));
                    self.synced.insert(path.to_owned(), synced);
                }
                Err(e) => problems.push(e.explain().context(path.display())),
            }
        }
        writes
    }

    /// Reads one namespace, and notes in `ours` which entries netd will own there. Returns `None` if the namespace is
    /// gone, or known to be up to date.
    fn plan_update(
        &mut self,
        path: &Path,
        devices: &BTreeSet<u32>,
        published: &PortSet,
        extent: Extent,
    ) -> Result<Option<Update>, KernelError> {
        let wanted_in = |range: &Option<RangeInclusive<u16>>| match range {
            Some(range) => reservable(published, range),
            None => PortSet::default(),
        };
        if let Some(synced) = self.synced.get(path)
            && synced.devices == *devices
            && synced.wanted == wanted_in(&synced.range)
        {
            return Ok(None);
        }

        let sysctls = in_namespace(path, || Ok((ephemeral_range()?, sysctl::read(RESERVED_PORTS)?)))?;
        let Some((range, current)) = sysctls else {
            return Ok(None);
        };
        let wanted = wanted_in(&range);
        let current = parse_ports(&current.unwrap_or_default());
        let (list, ours) = merge(
            &current,
            self.ours.get(path).unwrap_or(&PortSet::default()),
            &wanted,
            extent,
        );
        if ours.is_empty() {
            self.ours.remove(path);
        } else {
            self.ours.insert(path.to_path_buf(), ours);
        }

        Ok(Some(Update {
            list: (list != current).then_some(list),
            synced: TaskNamespace {
                devices: devices.clone(),
                range,
                wanted,
            },
        }))
    }

    /// Removes our entries from detached namespaces that still exist.
    fn release_detached(&mut self, stays: impl Fn(&Path) -> bool, problems: &mut Vec<Problem>) -> u64 {
        let mut writes = 0;
        self.ours.retain(|path, ours| {
            if stays(path) {
                return true;
            }
            let released = in_namespace(path, || {
                let current = parse_ports(&sysctl::read(RESERVED_PORTS)?.unwrap_or_default());
                let (list, _) = merge(&current, ours, &PortSet::default(), Extent::All);
                sysctl::set(RESERVED_PORTS, &format_ports(&list))
            });
            match &released {
                Ok(wrote) => writes += u64::from(*wrote == Some(true)),
                Err(e) => problems.push(e.explain().context(path.display())),
            }
            // Keep the record after a failure, so that the next call tries again.
            released.is_err()
        });
        writes
    }

    fn save(&self) {
        let line =
            |(path, ports): (&PathBuf, &PortSet)| format!("{} {}\n", format_ports(ports).trim_end(), path.display());
        let text: String = self.ours.iter().map(line).collect();
        if let Err(e) = netd_config::write_atomic(&self.file, text.as_bytes(), 0o600) {
            tracing::warn!("{}: {e}", self.file.display());
        }
    }
}

/// Runs `f` in a task's namespace. Returns `None` if the namespace is gone.
fn in_namespace<T: Send>(
    path: &Path,
    f: impl FnOnce() -> Result<T, SysctlError> + Send,
) -> Result<Option<T>, KernelError> {
    match Netns::open(path) {
        Ok(ns) => Ok(Some(netns::visit(&ns, f)??)),
        Err(e) if e.is_absent() => Ok(None),
        Err(e) => Err(e.into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The list of a task's namespace.
    fn list(path: &Path) -> String {
        in_namespace(path, || sysctl::read(RESERVED_PORTS))
            .unwrap()
            .unwrap()
            .unwrap_or_default()
    }

    #[test]
    fn tasks_begin_no_connection_from_a_published_port() {
        let dir = std::env::temp_dir().join(format!("netd-reserved-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let path = dir.join("web.1");
        netns::create(&path).unwrap();
        in_namespace(&path, || sysctl::set(RESERVED_PORTS, "50000")).unwrap();
        let sync = |reserve: &mut TaskReservedPorts, ports: &[u16], device: u32| {
            let mut problems = Vec::new();
            let tasks = BTreeMap::from([(path.as_path(), BTreeSet::from([device]))]);
            let writes = reserve.sync(
                &ports.iter().map(|port| *port..=*port).collect(),
                &Scope::All,
                &tasks,
                Extent::All,
                &mut problems,
            );
            assert_eq!(problems, []);
            (writes, list(&path))
        };
        let mut reserve = TaskReservedPorts::open(&dir, &Rechecks::default());
        assert_eq!(
            sync(&mut reserve, &[80, 40_000, 50_000], 7),
            (1, "40000,50000".to_owned())
        );
        assert_eq!(sync(&mut reserve, &[80, 81, 40_000, 50_000], 7).0, 0);
        // A restarted netd recognises its entries and leaves the task's own.
        let mut reserve = TaskReservedPorts::open(&dir, &Rechecks::default());
        assert_eq!(sync(&mut reserve, &[80, 40_000], 7), (0, "40000,50000".to_owned()));
        // An outdated view takes no reservation away.
        let tasks = BTreeMap::from([(path.as_path(), BTreeSet::from([7]))]);
        let mut locked = TaskReservedPorts::open(&dir, &Rechecks::default());
        locked.sync(
            &parse_ports("41000"),
            &Scope::All,
            &tasks,
            Extent::Additions,
            &mut Vec::new(),
        );
        assert_eq!(list(&path), "40000,41000,50000");
        let mut reserve = TaskReservedPorts::open(&dir, &Rechecks::default());
        assert_eq!(sync(&mut reserve, &[80], 7), (1, "50000".to_owned()));
        // A task that is started again has a new namespace at the same path.
        assert_eq!(sync(&mut reserve, &[40_000], 7).1, "40000,50000");
        netns::remove(&path).unwrap();
        netns::create(&path).unwrap();
        assert_eq!(sync(&mut reserve, &[40_000], 9), (1, "40000".to_owned()));
        // One that is detached and lives on gets its list back.
        assert_eq!(
            reserve.sync(
                &parse_ports("40000"),
                &Scope::All,
                &BTreeMap::new(),
                Extent::All,
                &mut Vec::new()
            ),
            1
        );
        assert_eq!(list(&path), "");
        netns::remove(&path).unwrap();
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
