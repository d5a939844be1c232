//! The persistent table of this node's endpoints. Allocates their addresses from the node's blocks, without a manager
//! as long as a block has room.

pub mod attachment;
mod encoding;
mod extras_log;
pub mod listening_ports;
mod local_endpoints;
mod process;
mod reservations;
mod single_addresses;
mod snapshot;
mod task_names;
#[cfg(test)]
mod tests;
mod unused_blocks;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use cluster::addresses::{AddressSpace, Returned};
pub use cluster::rows::{endpoint_mac, node_mac};
use extras_log::{ExtrasChange, ExtrasLog};
use model::{
    EndpointId, EndpointState, Intent, Map, Name, NodeId, PortSpec, Proto, Row, RowBody, RowKey, Vni,
    api::{PortMapping, TaskState, TaskStatus},
    intent::{PublishedPort, Service},
    row::{Aliases, EndpointExtras},
};
use netd_util::clock::unix_secs;
use serde::{Deserialize, Serialize};

pub(crate) use local_endpoints::{LocalEndpoints, not_found};
pub use process::EndpointProcess;
pub(crate) use reservations::RESERVATION;
pub(crate) use single_addresses::return_addresses;
pub use snapshot::{EndpointSnapshot, Scope};
pub(crate) use unused_blocks::release_unused_blocks;

/// How long a released address stays unused (docs/design/contracts.md, "Addresses").
pub const QUARANTINE: Duration = Duration::from_secs(60);

/// An endpoint of this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    pub vni: Vni,
    /// The network's name at the time of attachment.
    pub network: Name,
    pub netns: PathBuf,
    /// Whether netd created the namespace, and so deletes it on detach.
    #[serde(rename = "ours")]
    pub owns_netns: bool,
    /// Interface in the namespace.
    pub interface: String,
    /// Host offset in the network's subnets.
    pub offset: u32,
    /// Revision of the intent that `offset` was chosen from.
    #[serde(default)]
    pub chosen_at: u64,
    pub service: Option<Name>,
    pub slot: Option<u32>,
    /// The primary endpoint, if this one is on a task's additional network. Both are attached and detached together.
    #[serde(default, rename = "of")]
    pub primary: Option<EndpointId>,
    /// As set by requests about the endpoint itself.
    #[serde(default, skip_serializing_if = "EndpointExtras::is_empty")]
    pub extras: EndpointExtras,
    /// The runner of its task; `None` means netd-run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runner: Option<Name>,
    /// Set if it was attached by process id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process: Option<EndpointProcess>,
    /// Whether Docker configures the namespace too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub docker: bool,
    /// Set if a container runtime attached it through netd-cni.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attachment: Option<Box<attachment::Attachment>>,
    /// Its task's servers for foreign names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dns: Vec<IpAddr>,
    /// Whether its task's names follow Swarm's rules ([`model::ServiceSpec::follows_swarm`]).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub follows_swarm: bool,
    /// The container's name, short id and host name of its running task. Restored from its last row after a restart.
    #[serde(skip)]
    pub names: Aliases,
    /// Whether `process` has ended. Checked again when the table is opened.
    #[serde(skip)]
    pub ended: bool,
    pub draining: bool,
    /// Lets a waiting drain notice its cancellation even if another drain has begun since.
    #[serde(skip)]
    pub cancelled_drains: u64,
    /// The health in its task's last report. Persisted, so that a restart of netd withdraws nothing.
    #[serde(default)]
    pub healthy: Option<bool>,
    /// Whether the task runs, according to its runner's last report, if any. Not persisted.
    #[serde(skip)]
    pub running: Option<bool>,
    /// The spec that its task was started with. Not persisted: after a restart, netd assumes what the log prescribes.
    #[serde(skip)]
    pub origin: Option<TaskOrigin>,
    /// The last observed listening ports. Not persisted.
    #[serde(skip)]
    pub listening: BTreeSet<(Proto, u16)>,
    /// The same for the ports that are bound to loopback addresses alone.
    #[serde(skip)]
    pub loopback: BTreeSet<(Proto, u16)>,
    /// Whether it has listeners, and none of them accepts IPv6.
    #[serde(skip)]
    pub ipv4_only: bool,
    /// See [`model::EndpointRow::awaits_ack`].
    #[serde(skip)]
    pub awaits_ack: bool,
    /// The endpoint was ready and has had a listener ever since, so publishing another port does not make it unready.
    /// Restored from its last row after a restart.
    #[serde(skip)]
    pub served: bool,
    /// Whether the kernel is fully programmed for it. Not persisted.
    #[serde(skip)]
    pub attached: bool,
    /// Not persisted.
    #[serde(skip)]
    pub problem: Option<String>,
}

/// The spec that a task was started with. The log does not show which slots a rollout has reached but not yet replaced.
/// Their tasks and endpoints keep the old spec until they stop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskOrigin {
    generation: u64,
    publish: Vec<PortSpec>,
    /// Whether the task has a health check.
    has_health_check: bool,
}

impl TaskOrigin {
    /// The origin of a task that would start in this slot now.
    pub fn now(intent: &Intent, service: Option<&Name>, slot: Option<u32>) -> Option<TaskOrigin> {
        let (spec, generation) = intent.services.get(service?)?.template(slot?);
        Some(TaskOrigin {
            generation,
            publish: spec.publish.clone(),
            has_health_check: spec.health.is_some(),
        })
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum NoAddress {
    /// No block of this network has room: ask for one.
    NeedBlock,
}

/// The table on disk.
#[derive(Debug, Default, Serialize, Deserialize)]
struct EndpointsFile {
    /// [`encoding::Encoding`] writes them.
    #[serde(skip_serializing)]
    endpoints: Map<EndpointId, Endpoint>,
    /// Quarantined addresses: network, offset, and end time in seconds since 1970.
    #[serde(rename = "resting")]
    quarantined: Vec<(Vni, u32, u64)>,
    /// The entries of `quarantined` that are held for a coming endpoint.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    reserved: BTreeSet<(Vni, u32, u64)>,
    /// Blocks being returned to the log. No addresses are allocated from them.
    #[serde(default)]
    released: BTreeSet<(Vni, u32)>,
    /// Single addresses and recalled blocks that this node has given up.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    returned: BTreeMap<Vni, Returned>,
    /// Random, and new with each write. It ties the lines of [`ExtrasLog`] to this table.
    #[serde(default)]
    epoch: Option<u64>,
}

/// Endpoints of this node.
#[derive(Debug)]
pub struct Endpoints {
    file: PathBuf,
    stored: EndpointsFile,
    extras_log: ExtrasLog,
    encoding: encoding::Encoding,
    /// Why the last return of single addresses has failed.
    return_failure: Option<String>,
}

impl Endpoints {
    /// A missing file is an empty table. A damaged one is an error, because its addresses must not be allocated twice.
    pub fn open(state_dir: &Path) -> std::io::Result<Endpoints> {
        let file = state_dir.join("endpoints.json");
        let mut stored: EndpointsFile = match std::fs::read(&file) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|e| {
                std::io::Error::other(format!(
                    "{}: {e}; hint: remove it when no endpoint is attached",
                    file.display()
                ))
            })?,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => EndpointsFile::default(),
            Err(e) => return Err(e),
        };
        for (id, e) in &stored.endpoints.clone() {
            if e.process.as_ref().is_some_and(EndpointProcess::has_ended) {
                stored.endpoints.insert(
                    id.clone(),
                    Endpoint {
                        ended: true,
                        ..e.clone()
                    },
                );
            }
        }
        let (extras_log, changes) = ExtrasLog::open(state_dir, stored.epoch)?;
        for (id, extras) in changes.into_iter().flatten() {
            if let Some(e) = stored.endpoints.get_mut(&id) {
                e.extras = extras;
            }
        }
        Ok(Endpoints {
            file,
            stored,
            extras_log,
            encoding: Default::default(),
            return_failure: None,
        })
    }

    pub fn all(&self) -> &Map<EndpointId, Endpoint> {
        &self.stored.endpoints
    }

    pub fn get(&self, id: &EndpointId) -> Option<&Endpoint> {
        self.stored.endpoints.get(id)
    }

    /// Changes fields that are not persisted.
    pub fn update_volatile(&mut self, id: &EndpointId, change: impl FnOnce(&mut Endpoint)) {
        if let Some(e) = self.stored.endpoints.get_mut(id) {
            change(e);
        }
    }

    /// Applies a newer intent. Ports published without replacing a task become part of its origin.
    pub fn apply_intent<'a>(&mut self, intent: &Intent, ids: impl IntoIterator<Item = &'a EndpointId>) {
        for id in ids {
            let Some(e) = self.get(id) else { continue };
            let now = TaskOrigin::now(intent, e.service.as_ref(), e.slot);
            let same = |now: &TaskOrigin| {
                e.origin
                    .as_ref()
                    .is_none_or(|origin| origin.generation == now.generation)
            };
            if let Some(mut now) = now.filter(same) {
                // A new health check applies only once the runner knows it.
                now.has_health_check &= e.origin.as_ref().is_none_or(|origin| origin.has_health_check);
                if e.origin.as_ref() != Some(&now) {
                    self.update_volatile(id, |e| e.origin = Some(now));
                }
            }
        }
    }

    /// Updates `served` after [`Endpoint::listening`] was refreshed.
    pub fn update_served<'a>(&mut self, intent: &Intent, ids: impl IntoIterator<Item = &'a EndpointId>) {
        for id in ids {
            let Some(e) = self.get(id) else { continue };
            let ended = e.listening.is_empty() || e.running == Some(false);
            let served = !ended && (e.served || e.state(intent) == EndpointState::Ready);
            if e.served != served {
                self.update_volatile(id, |e| e.served = served);
            }
        }
    }

    /// Restores `served` and `names` from this node's last rows after a restart.
    pub fn restore_served<'a>(&mut self, rows: impl IntoIterator<Item = (&'a RowKey, &'a model::Shared<Row>)>) {
        for (key, row) in rows {
            if let (RowKey::Endpoint(id), RowBody::Endpoint(row)) = (key, &row.body) {
                self.update_volatile(id, |e| {
                    e.served = row.state == EndpointState::Ready;
                    e.names = task_names::of_row(row, &e.extras.aliases);
                });
            }
        }
    }

    /// Lowest free offset of a network in this node's blocks.
    pub fn free_offset(&self, intent: &Intent, me: NodeId, vni: Vni) -> Result<u32, NoAddress> {
        let now = unix_secs();
        let taken: BTreeSet<u32> = self
            .stored
            .endpoints
            .values()
            .filter(|e| e.vni == vni)
            .map(|e| e.offset)
            .chain(
                self.stored
                    .quarantined
                    .iter()
                    .filter(|(v, _, until)| *v == vni && *until > now)
                    .map(|(_, o, _)| *o),
            )
            .collect();
        let space = AddressSpace::of(intent, vni).ok_or(NoAddress::NeedBlock)?;
        let blocks = intent
            .blocks
            .get(&vni)
            .into_iter()
            .flatten()
            .filter(|(_, owner)| **owner == me);
        blocks
            .filter(|(k, _)| self.may_use_block(intent, me, vni, **k))
            .flat_map(|(k, _)| space.dynamic_in(*k))
            .find(|o| !taken.contains(o))
            .ok_or(NoAddress::NeedBlock)
    }

    /// An endpoint, followed by its secondary endpoints.
    pub fn group(&self, id: &EndpointId) -> BTreeMap<EndpointId, Endpoint> {
        let all = self.stored.endpoints.iter();
        all.filter(|(other, e)| *other == id || e.primary.as_ref() == Some(id))
            .map(|(id, e)| (id.clone(), e.clone()))
            .collect()
    }

    /// Adds or replaces endpoints atomically. They are on disk when this returns.
    pub fn put(&mut self, group: BTreeMap<EndpointId, Endpoint>) -> std::io::Result<()> {
        if let Some(change) = self.extras_change(&group)
            && self.extras_log.append(&change)
        {
            self.stored.endpoints.extend(group);
            return Ok(());
        }
        let mut before = Vec::new();
        for (id, e) in group {
            before.push((id.clone(), self.stored.endpoints.insert(id, e)));
        }
        self.save().inspect_err(|_| {
            // Roll memory back to match the disk.
            for (id, e) in before {
                match e {
                    Some(e) => self.stored.endpoints.insert(id, e),
                    None => self.stored.endpoints.remove(&id),
                };
            }
        })
    }

    /// The new extras, if the endpoints differ from the table in nothing else.
    fn extras_change(&self, group: &BTreeMap<EndpointId, Endpoint>) -> Option<ExtrasChange> {
        let change = |(id, new): (&EndpointId, &Endpoint)| {
            let mut old = self.get(id)?.clone();
            old.extras.clone_from(&new.extras);
            (old == *new).then(|| (id.clone(), old.extras))
        };
        group.iter().map(change).collect()
    }

    /// Applies a runner's report to each endpoint of the task. Returns whether anything changed.
    pub fn record_status(&mut self, intent: &Intent, id: &EndpointId, status: &TaskStatus) -> std::io::Result<bool> {
        let (running, healthy) = (status.state == TaskState::Running, status.health);
        let task = id.slot();
        let of_task = |(key, e): &(&EndpointId, &Endpoint)| {
            let placement = e.service.as_ref().zip(e.slot);
            *key == id
                || e.primary.as_ref() == Some(id)
                || task
                    .as_ref()
                    .is_some_and(|(name, slot)| placement == Some((name, *slot)))
        };
        let mut changed = false;
        let mut must_save = false;
        for (key, _) in self.all().clone().iter().filter(of_task) {
            let Some(e) = self.stored.endpoints.get_mut(key) else {
                continue;
            };
            changed |= (e.running, e.healthy) != (Some(running), healthy);
            must_save |= e.healthy != healthy;
            (e.running, e.healthy) = (Some(running), healthy);
            // The task may have adopted the slot's current spec without a restart.
            let now = TaskOrigin::now(intent, e.service.as_ref(), e.slot);
            if let Some(now) = now.filter(|now| now.generation == status.generation && e.origin.as_ref() != Some(now)) {
                e.origin = Some(now);
                changed = true;
            }
        }
        if must_save {
            self.save()?;
        }
        Ok(changed)
    }

    /// Gives the endpoints of a task the names that its runner's report implies. Returns whether they changed.
    pub fn record_names(&mut self, intent: &Intent, me: NodeId, id: &EndpointId, status: &TaskStatus) -> bool {
        let mut changed = false;
        for (key, e) in self.group(id) {
            let names = task_names::of_report(intent, me, &e, status);
            if e.names != names {
                self.update_volatile(&key, |e| e.names = names);
                changed = true;
            }
        }
        changed
    }

    /// Removes an endpoint and its secondary endpoints, quarantines their addresses, and returns them.
    ///
    /// After a failure they stay, so that the caller's next try still finds their namespace.
    pub fn remove(&mut self, id: &EndpointId) -> std::io::Result<BTreeMap<EndpointId, Endpoint>> {
        let group = self.group(id);
        if group.is_empty() {
            return Ok(group);
        }
        let quarantined = self.stored.quarantined.clone();
        self.remove_from_memory(&group);
        if let Err(e) = self.save() {
            self.stored.endpoints.extend(group);
            self.stored.quarantined = quarantined;
            return Err(e);
        }
        Ok(group)
    }

    fn remove_from_memory(&mut self, group: &BTreeMap<EndpointId, Endpoint>) {
        let now = unix_secs();
        self.stored.quarantined.retain(|(_, _, until)| *until > now);
        for (id, e) in group {
            self.stored.endpoints.remove(id);
            self.stored
                .quarantined
                .push((e.vni, e.offset, now + QUARANTINE.as_secs()));
        }
    }

    /// Removes the endpoints of tasks whose namespaces a reboot has taken. Their runners attach those that still belong here.
    pub(crate) fn remove_lost_tasks(&mut self) -> std::io::Result<()> {
        let is_lost = |e: &Endpoint| e.slot.is_some() && e.owns_netns && matches!(e.netns.try_exists(), Ok(false));
        let lost = self.all().iter().filter(|(_, e)| e.primary.is_none() && is_lost(e));
        let lost: BTreeMap<_, _> = lost.flat_map(|(id, _)| self.group(id)).collect();
        if lost.is_empty() {
            return Ok(());
        }
        self.remove_from_memory(&lost);
        self.save()
    }

    fn save(&mut self) -> std::io::Result<()> {
        self.extras_log.reset(None);
        self.stored.epoch = Some(rand::random());
        let bytes = self.encoding.encode(&self.stored).map_err(std::io::Error::other)?;
        netd_config::write_atomic(&self.file, &bytes, 0o600)?;
        self.extras_log.reset(self.stored.epoch);
        Ok(())
    }
}

impl Endpoint {
    /// The number by which the policy program's guard names this endpoint. Another holder of `id` has another number.
    pub fn guard_number(&self, id: &EndpointId) -> u64 {
        policy::identity::of(format_args!(
            "{id} {} {} {}",
            self.vni,
            self.offset,
            self.netns.display()
        ))
    }

    /// The state for its row: ready if the task runs, is healthy and listens.
    pub fn state(&self, intent: &Intent) -> EndpointState {
        if self.draining {
            return EndpointState::Draining;
        }
        if self.ended || !self.attached || !self.is_healthy(intent) || !self.serves(intent) {
            EndpointState::Starting
        } else {
            EndpointState::Ready
        }
    }

    /// The aliases for its row: its task's names, then those that were set for it. The latter win if not all fit.
    pub fn all_names(&self) -> Aliases {
        let all = [self.names.names(), self.extras.aliases.names()].concat();
        all.try_into().unwrap_or_else(|_| self.extras.aliases.clone())
    }

    /// Its port mappings, with their numbers.
    pub fn mapped_ports(&self) -> impl Iterator<Item = (u16, PortMapping)> {
        self.attachment
            .iter()
            .flat_map(|a| &a.ports)
            .map(|(number, port)| (*number, *port))
    }

    /// Whether its slot should run another generation by now.
    pub fn is_outdated(&self, intent: &Intent) -> bool {
        let now = TaskOrigin::now(intent, self.service.as_ref(), self.slot);
        now.zip(self.origin.as_ref())
            .is_some_and(|(now, origin)| now.generation != origin.generation)
    }

    /// Joins the health set for the endpoint with that of its task. Either can take it out of use.
    pub fn health(&self) -> Option<bool> {
        self.healthy.into_iter().chain(self.extras.healthy).min()
    }

    /// Whether the runner's reports allow traffic. If the service has a health check, one must have passed. A manually
    /// attached endpoint is checked by its owner, if at all.
    pub fn is_healthy(&self, intent: &Intent) -> bool {
        let service = self.service.as_ref().and_then(|s| intent.services.get(s));
        let needs_check = service.is_some_and(|s| match (&self.origin, self.slot) {
            (Some(origin), _) => origin.has_health_check,
            (None, Some(slot)) => s.template(slot).0.health.is_some(),
            (None, None) => s.spec.health.is_some(),
        });
        self.running != Some(false) && self.health().unwrap_or(!needs_check || self.slot.is_none())
    }

    /// Whether it listens on at least one published port, if its service requires that. Each other port waits for its
    /// own listener.
    pub fn serves(&self, intent: &Intent) -> bool {
        let service = self.service.as_ref().and_then(|s| intent.services.get(s));
        if service.is_some_and(|s| s.spec.ports_optional && s.spec.fields.https.is_empty()) {
            return true;
        }
        let published = self.awaited(intent);
        published.is_empty() || !published.is_disjoint(&self.listening) || (self.served && !self.listening.is_empty())
    }

    /// Whether it listens nowhere, or not on all published ports of its service.
    pub fn lacks_listener(&self, intent: &Intent) -> bool {
        self.listening.is_empty() || !self.awaited(intent).is_subset(&self.listening)
    }

    /// The targets of its service's published ports, and of its routes of HTTPS.
    pub(crate) fn awaited(&self, intent: &Intent) -> BTreeSet<(Proto, u16)> {
        let service = self.service.as_ref().and_then(|s| intent.services.get(s));
        let mut ports = self.published(intent);
        ports.extend(service.into_iter().flat_map(cluster::view::routed_ports));
        ports
    }

    /// The target ports of its service's published ports.
    pub fn published(&self, intent: &Intent) -> BTreeSet<(Proto, u16)> {
        let service = self.service.as_ref().and_then(|s| intent.services.get(s));
        let ports = service.into_iter().flat_map(|s| s.ports.values().map(move |p| (s, p)));
        ports
            .filter_map(|(s, p)| Some((p.spec.proto, self.target(s, p)?)))
            .collect()
    }

    /// The target of one published port on this endpoint ([`Service::target`]).
    pub fn target(&self, service: &Service, port: &PublishedPort) -> Option<u16> {
        match &self.origin {
            Some(origin) => service.target_of(origin.generation, &origin.publish, port),
            None => service.target(self.slot, port),
        }
    }
}
