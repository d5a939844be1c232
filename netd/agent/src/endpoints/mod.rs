//! The persistent table of this node's endpoints. Allocates their addresses from the node's blocks, without a manager
//! as long as a block has room.
//!
//! An *endpoint* connects a network namespace to one overlay network. Its address is an *offset* into the
//! network's subnets. Managers grant offsets in *blocks* through the *intent*, the cluster state in their Raft
//! log. A freed address spends some time in *quarantine*, so that packets for its old holder reach no new one.
//! Other nodes learn of an endpoint from its *row*, the record that this node gossips.
//!
//! `reservations`, `single_addresses`, `unused_blocks` and `withheld` manage addresses. `encoding` and `extras_log`
//! keep writes cheap, and `local_endpoints` shares the table between tasks.

pub mod attachment;
mod encoding;
mod endpoint;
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
mod withheld;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    time::Duration,
};

use cluster::addresses::{AddressSpace, Returned};
use extras_log::{ExtrasChange, ExtrasLog};
use model::{
    EndpointId, EndpointState, Intent, Map, NodeId, Row, RowBody, RowKey, Vni,
    api::{TaskState, TaskStatus},
};
pub use netd_gossip::rows::{endpoint_mac, node_mac};
use netd_util::clock::unix_secs;
use serde::{Deserialize, Serialize};

pub use endpoint::{Endpoint, TaskOrigin};
pub(crate) use local_endpoints::{LocalEndpoints, not_found};
pub use process::EndpointProcess;
pub(crate) use reservations::RESERVATION_LIFETIME;
pub(crate) use single_addresses::return_addresses;
pub use snapshot::{EndpointSnapshot, Scope};
pub(crate) use unused_blocks::release_unused_blocks;
pub(crate) use withheld::withhold_trusted_addresses;

/// How long a released address stays unused (docs/design/contracts.md, "Addresses").
pub const QUARANTINE: Duration = Duration::from_secs(60);

#[derive(Debug, PartialEq, Eq)]
pub enum NoAddress {
    /// No block of this network has room: ask for one.
    NeedBlock,
}

/// An address that is withheld from allocation for a while.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(from = "StoredHold", into = "StoredHold")]
struct AddressHold {
    vni: Vni,
    offset: u32,
    /// The end of the hold, in Unix seconds.
    until: u64,
}

/// The file stores an [`AddressHold`] as an array of its fields.
type StoredHold = (Vni, u32, u64);

impl From<StoredHold> for AddressHold {
    fn from((vni, offset, until): StoredHold) -> Self {
        AddressHold { vni, offset, until }
    }
}

impl From<AddressHold> for StoredHold {
    fn from(hold: AddressHold) -> Self {
        (hold.vni, hold.offset, hold.until)
    }
}

impl AddressHold {
    fn is_for(&self, vni: Vni, offset: u32) -> bool {
        self.vni == vni && self.offset == offset
    }

    fn is_active(&self, now: u64) -> bool {
        self.until > now
    }
}

/// The table on disk.
#[derive(Debug, Default, Serialize, Deserialize)]
struct EndpointsFile {
    /// [`encoding::Encoding`] writes them.
    #[serde(skip_serializing)]
    endpoints: Map<EndpointId, Endpoint>,
    #[serde(rename = "resting")]
    quarantined: Vec<AddressHold>,
    /// The entries of `quarantined` that are held for a coming endpoint.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    reserved: BTreeSet<AddressHold>,
    /// Blocks being returned to the log. No addresses are allocated from them.
    #[serde(default)]
    released: BTreeSet<(Vni, u32)>,
    /// Single addresses and recalled blocks that this node has given up.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    returned: BTreeMap<Vni, Returned>,
    /// The addresses that nodes without netd may still trust.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    withheld: Vec<withheld::Withheld>,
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
    /// The quarantines of addresses whose endpoint belonged to no service. Not persisted.
    left_by_containers: BTreeSet<AddressHold>,
}

impl Endpoints {
    /// Loads the table.
    ///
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

        for (id, endpoint) in &stored.endpoints.clone() {
            if endpoint.process.as_ref().is_some_and(EndpointProcess::has_ended) {
                let ended = Endpoint {
                    ended: true,
                    ..endpoint.clone()
                };
                stored.endpoints.insert(id.clone(), ended);
            }
        }

        let (extras_log, changes) = ExtrasLog::open(state_dir, stored.epoch)?;
        for (id, extras) in changes.into_iter().flatten() {
            if let Some(endpoint) = stored.endpoints.get_mut(&id) {
                endpoint.extras = extras;
            }
        }

        Ok(Endpoints {
            file,
            stored,
            extras_log,
            encoding: Default::default(),
            left_by_containers: BTreeSet::new(),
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
        if let Some(endpoint) = self.stored.endpoints.get_mut(id) {
            change(endpoint);
        }
    }

    /// Applies a newer intent. Ports published without replacing a task become part of its origin.
    pub fn apply_intent<'a>(&mut self, intent: &Intent, ids: impl IntoIterator<Item = &'a EndpointId>) {
        for id in ids {
            self.forget_unpublished_listeners(intent, id);
            let Some(endpoint) = self.get(id) else { continue };
            let Some(mut current) = endpoint.current_origin(intent) else {
                continue;
            };
            if let Some(origin) = &endpoint.origin {
                // A task of another generation keeps its origin until it is replaced.
                if origin.generation != current.generation {
                    continue;
                }
                // A new health check applies only once the runner knows it.
                current.has_health_check &= origin.has_health_check;
            }
            if endpoint.origin.as_ref() != Some(&current) {
                self.update_volatile(id, |endpoint| endpoint.origin = Some(current));
            }
        }
    }

    /// Updates `served` and `was_ready` after [`Endpoint::listening`] was refreshed.
    pub fn update_served<'a>(&mut self, intent: &Intent, ids: impl IntoIterator<Item = &'a EndpointId>) {
        for id in ids {
            let Some(endpoint) = self.get(id) else { continue };
            let runs = endpoint.running != Some(false);
            let is_ready = endpoint.state(intent) == EndpointState::Ready;
            let served = runs && !endpoint.listening.is_empty() && (endpoint.served || is_ready);
            let was_ready = runs && !endpoint.ended && (endpoint.was_ready || is_ready);
            if (endpoint.served, endpoint.was_ready) != (served, was_ready) {
                self.update_volatile(id, |endpoint| {
                    endpoint.served = served;
                    endpoint.was_ready = was_ready;
                });
            }
        }
    }

    /// Restores `served`, `was_ready`, `names` and `closed_listeners` from this node's last rows after a restart.
    pub fn restore_from_rows<'a>(&mut self, rows: impl IntoIterator<Item = (&'a RowKey, &'a model::Shared<Row>)>) {
        for (key, row) in rows {
            if let (RowKey::Endpoint(id), RowBody::Endpoint(row)) = (key, &row.body) {
                self.update_volatile(id, |endpoint| {
                    endpoint.served = row.state == EndpointState::Ready;
                    endpoint.was_ready = endpoint.served || row.has_served;
                    endpoint.names = task_names::from_row(row, &endpoint.extras.aliases);
                    // The first reading removes those that are still open.
                    endpoint.note_closed_listeners(row.listening.iter().chain(&row.unlisted_ports).copied());
                });
            }
        }
    }

    /// Lowest free offset of a network in this node's blocks.
    pub fn free_offset(&self, intent: &Intent, me: NodeId, vni: Vni) -> Result<u32, NoAddress> {
        let now = unix_secs();
        let attached = self
            .all()
            .values()
            .filter(|endpoint| endpoint.vni == vni)
            .map(|endpoint| endpoint.offset);
        let quarantined = self
            .stored
            .quarantined
            .iter()
            .filter(|hold| hold.vni == vni && hold.is_active(now))
            .map(|hold| hold.offset);
        let taken: BTreeSet<u32> = attached.chain(quarantined).chain(self.withheld_offsets(vni)).collect();

        let space = AddressSpace::of(intent, vni).ok_or(NoAddress::NeedBlock)?;
        let blocks = intent.blocks.get(&vni).into_iter().flatten();
        blocks
            .filter(|(block, owner)| **owner == me && self.may_use_block(intent, me, vni, **block))
            .flat_map(|(block, _)| space.dynamic_in(*block))
            .find(|offset| !taken.contains(offset))
            .ok_or(NoAddress::NeedBlock)
    }

    /// An endpoint, followed by its secondary endpoints.
    pub fn group(&self, id: &EndpointId) -> BTreeMap<EndpointId, Endpoint> {
        let all = self.stored.endpoints.iter();
        all.filter(|(other, endpoint)| *other == id || endpoint.primary.as_ref() == Some(id))
            .map(|(id, endpoint)| (id.clone(), endpoint.clone()))
            .collect()
    }

    /// Adds or replaces endpoints atomically. They are on disk when this returns.
    pub fn put(&mut self, group: BTreeMap<EndpointId, Endpoint>) -> std::io::Result<()> {
        // A change of extras alone needs only a line in their log. If that fails, the whole table is written.
        if let Some(change) = self.extras_change(&group)
            && self.extras_log.append(&change)
        {
            self.stored.endpoints.extend(group);
            return Ok(());
        }

        let mut previous = Vec::new();
        for (id, endpoint) in group {
            previous.push((id.clone(), self.stored.endpoints.insert(id, endpoint)));
        }
        self.save().inspect_err(|_| {
            // Roll memory back to match the disk.
            for (id, endpoint) in previous {
                match endpoint {
                    Some(endpoint) => self.stored.endpoints.insert(id, endpoint),
                    None => self.stored.endpoints.remove(&id),
                };
            }
        })
    }

    /// The new extras, if the endpoints differ from the table in nothing else.
    fn extras_change(&self, group: &BTreeMap<EndpointId, Endpoint>) -> Option<ExtrasChange> {
        let mut change = ExtrasChange::new();
        for (id, new) in group {
            let mut patched = self.get(id)?.clone();
            patched.extras.clone_from(&new.extras);
            if patched != *new {
                return None;
            }
            change.insert(id.clone(), patched.extras);
        }
        Some(change)
    }

    /// Applies a runner's report to each endpoint of the task. Returns whether anything changed.
    ///
    /// Only a change of health is saved, because the other fields that a report sets are not persisted. If
    /// saving fails, the table in memory keeps the change, and the next write of the table includes it.
    pub fn record_status(&mut self, intent: &Intent, id: &EndpointId, status: &TaskStatus) -> std::io::Result<bool> {
        let running = Some(status.state == TaskState::Running);
        let task = id.slot();
        let mut changed = false;
        let mut must_save = false;
        for (key, candidate) in &self.all().clone() {
            let is_in_group = key == id || candidate.primary.as_ref() == Some(id);
            let is_in_slot = task.as_ref().is_some_and(|(service, slot)| {
                candidate.service.as_ref() == Some(service) && candidate.slot == Some(*slot)
            });
            if !is_in_group && !is_in_slot {
                continue;
            }
            let Some(endpoint) = self.stored.endpoints.get_mut(key) else {
                continue;
            };

            let health_changed = endpoint.healthy != status.health;
            changed |= health_changed || endpoint.running != running;
            must_save |= health_changed;
            endpoint.running = running;
            endpoint.healthy = status.health;

            // The task may have adopted the slot's current spec without a restart, or run in place of a held update.
            if let Some(current) =
                TaskOrigin::of_generation(intent, endpoint.service.as_ref(), endpoint.slot, status.generation)
                && endpoint.origin.as_ref() != Some(&current)
            {
                endpoint.origin = Some(current);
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
        for (key, endpoint) in self.group(id) {
            let names = task_names::from_report(intent, me, &endpoint, status);
            if endpoint.names != names {
                self.update_volatile(&key, |endpoint| endpoint.names = names);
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
        self.stored.quarantined.retain(|hold| hold.is_active(now));
        self.left_by_containers.retain(|hold| hold.is_active(now));
        for (id, endpoint) in group {
            self.stored.endpoints.remove(id);
            let hold = AddressHold {
                vni: endpoint.vni,
                offset: endpoint.offset,
                until: now + QUARANTINE.as_secs(),
            };
            self.stored.quarantined.push(hold);
            if endpoint.service.is_none() {
                self.left_by_containers.insert(hold);
            }
        }
    }

    /// Removes the endpoints of tasks whose namespaces were lost in a reboot. Their runners attach those again
    /// that still belong on this node.
    pub(crate) fn remove_lost_tasks(&mut self) -> std::io::Result<()> {
        let is_lost = |endpoint: &Endpoint| {
            endpoint.slot.is_some() && endpoint.owns_netns && matches!(endpoint.netns.try_exists(), Ok(false))
        };
        let lost = self
            .all()
            .iter()
            .filter(|(_, endpoint)| endpoint.primary.is_none() && is_lost(endpoint));
        let lost: BTreeMap<_, _> = lost.flat_map(|(id, _)| self.group(id)).collect();
        if lost.is_empty() {
            return Ok(());
        }
        self.remove_from_memory(&lost);
        self.save()
    }

    fn save(&mut self) -> std::io::Result<()> {
        // If the write fails, the extras log stays disabled, because the epoch on disk is then unknown.
        self.extras_log.reset(None);
        self.stored.epoch = Some(rand::random());
        let bytes = self.encoding.encode(&self.stored).map_err(std::io::Error::other)?;
        netd_config::write_atomic(&self.file, &bytes, 0o600)?;
        self.extras_log.reset(self.stored.epoch);
        Ok(())
    }
}
