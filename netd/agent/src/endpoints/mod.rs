//! Endpoints attached on this node: what was asked for, kept on disk, and their addresses, given out from the blocks
//! that the log assigned to this node. No round trip and no manager is needed while a block has room.

#[cfg(test)]
mod tests;
mod unused_blocks;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use model::{
    EndpointId, EndpointState, Intent, Mac, Name, NodeId, PortSpec, Proto, Row, RowBody, RowKey, Vni,
    api::{TaskState, TaskStatus},
    intent::{BLOCK, Network, PublishedPort, Service},
};
use serde::{Deserialize, Serialize};

pub(crate) use unused_blocks::UnusedBlocks;

/// How long an endpoint's address rests after use (CONTRACTS, Addresses).
pub const QUARANTINE: Duration = Duration::from_secs(60);

/// An endpoint of this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// Network.
    pub vni: Vni,
    /// Its name when attached.
    pub network: Name,
    /// Namespace.
    pub netns: PathBuf,
    /// Whether netd made the namespace, and removes it at the end.
    pub ours: bool,
    /// Interface in the namespace.
    pub interface: String,
    /// Host offset in the network's subnets.
    pub offset: u32,
    /// Service.
    pub service: Option<Name>,
    /// Slot.
    pub slot: Option<u32>,
    /// The endpoint that it belongs to, for a task's further networks: both live and end together.
    #[serde(default)]
    pub of: Option<EndpointId>,
    /// Ordered to drain: never ready again.
    pub draining: bool,
    /// What its health check said last: kept, so that a restart of netd withdraws nothing.
    #[serde(default)]
    pub healthy: Option<bool>,
    /// Whether its task runs, as its runner told last; none: nothing was told. Not kept.
    #[serde(skip)]
    pub running: Option<bool>,
    /// What its task was made for. Not kept: after a restart it is what the log says that it should be.
    #[serde(skip)]
    pub made: Option<TaskOrigin>,
    /// What listens in the namespace, as last seen. Not kept.
    #[serde(skip)]
    pub listening: BTreeSet<(Proto, u16)>,
    /// It was ready, and something has listened ever since: a port that is published later does not make it a starting one
    /// again. Not kept: its last row says it after a restart.
    #[serde(skip)]
    pub served: bool,
    /// Whether the kernel holds all of it. Not kept.
    #[serde(skip)]
    pub attached: bool,
    /// What is wrong with it. Not kept.
    #[serde(skip)]
    pub problem: Option<String>,
}

/// What a task was made for. The log tells which slots a change has not reached, but not which it has reached and not
/// replaced yet: these go on as they are until they end, and their endpoints with them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskOrigin {
    generation: u64,
    publish: Vec<PortSpec>,
    /// Whether a health check judges it.
    checked: bool,
}

impl TaskOrigin {
    /// For what a slot should run now.
    pub fn now(intent: &Intent, service: Option<&Name>, slot: Option<u32>) -> Option<TaskOrigin> {
        let (spec, generation) = intent.services.get(service?)?.template(slot?);
        Some(TaskOrigin {
            generation,
            publish: spec.publish.clone(),
            checked: spec.health.is_some(),
        })
    }
}

/// MAC of an endpoint: locally administered, and the IPv4 address, so unique within its network.
pub fn endpoint_mac(network: &Network, offset: u32) -> Mac {
    let [a, b, c, d] = network.v4(offset).octets();
    Mac([0x02, 0x6e, a, b, c, d])
}

/// MAC of a node on every network.
pub fn node_mac(id: NodeId) -> Mac {
    let [a, b, c, d] = (id.0 as u32).to_be_bytes();
    Mac([0x06, 0x6e, a, b, c, d])
}

/// Why an address cannot be given.
#[derive(Debug, PartialEq, Eq)]
pub enum NoAddress {
    /// No block of this network has room: ask for one.
    NeedBlock,
}

/// The table on disk.
#[derive(Debug, Default, Serialize, Deserialize)]
struct EndpointsFile {
    endpoints: BTreeMap<EndpointId, Endpoint>,
    /// (network, offset) -> until when, seconds since 1970.
    resting: Vec<(Vni, u32, u64)>,
    /// Blocks that go back to the log: no address is given out of them.
    #[serde(default)]
    released: BTreeSet<(Vni, u32)>,
}

/// Endpoints of this node.
#[derive(Debug)]
pub struct Endpoints {
    file: PathBuf,
    kept: EndpointsFile,
}

fn now_s() -> u64 {
    SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

impl Endpoints {
    /// Reads the table; a missing file is an empty table, a damaged one an error (its endpoints' addresses must not be
    /// given out again).
    pub fn open(state_dir: &Path) -> std::io::Result<Endpoints> {
        let file = state_dir.join("endpoints.json");
        let kept = match std::fs::read(&file) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|e| {
                std::io::Error::other(format!(
                    "{}: {e}; hint: remove it when no endpoint is attached",
                    file.display()
                ))
            })?,
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => EndpointsFile::default(),
            Err(e) => return Err(e),
        };
        Ok(Endpoints { file, kept })
    }

    /// All of them.
    pub fn all(&self) -> &BTreeMap<EndpointId, Endpoint> {
        &self.kept.endpoints
    }

    /// One of them.
    pub fn get(&self, id: &EndpointId) -> Option<&Endpoint> {
        self.kept.endpoints.get(id)
    }

    /// Changes what is not kept on disk.
    pub fn note(&mut self, id: &EndpointId, change: impl FnOnce(&mut Endpoint)) {
        if let Some(e) = self.kept.endpoints.get_mut(id) {
            change(e);
        }
    }

    /// Takes notice of a newer intent: what is published around a task, it was made for too.
    pub fn follow(&mut self, intent: &Intent) {
        for e in self.kept.endpoints.values_mut() {
            let now = TaskOrigin::now(intent, e.service.as_ref(), e.slot);
            let same = |now: &TaskOrigin| e.made.as_ref().is_none_or(|made| made.generation == now.generation);
            if let Some(mut now) = now.filter(same) {
                // A new check binds it once its runner has heard of it.
                now.checked &= e.made.as_ref().is_none_or(|made| made.checked);
                e.made = Some(now);
            }
        }
    }

    /// Remembers which endpoints serve, once [`Endpoint::listening`] is known anew.
    pub fn remember(&mut self, intent: &Intent) {
        for e in self.kept.endpoints.values_mut() {
            let ended = e.listening.is_empty() || e.running == Some(false);
            e.served = !ended && (e.served || e.state(intent) == EndpointState::Ready);
        }
    }

    /// The same after a restart: from this node's last rows.
    pub fn recall<'a>(&mut self, rows: impl IntoIterator<Item = (&'a RowKey, &'a Row)>) {
        for (key, row) in rows {
            if let (RowKey::Endpoint(id), RowBody::Endpoint(row)) = (key, &row.body) {
                self.note(id, |e| e.served = row.state == EndpointState::Ready);
            }
        }
    }

    /// Lowest free offset of a network in this node's blocks.
    pub fn free_offset(&self, intent: &Intent, me: NodeId, vni: Vni) -> Result<u32, NoAddress> {
        let now = now_s();
        let taken: BTreeSet<u32> = self
            .kept
            .endpoints
            .values()
            .filter(|e| e.vni == vni)
            .map(|e| e.offset)
            .chain(
                self.kept
                    .resting
                    .iter()
                    .filter(|(v, _, until)| *v == vni && *until > now)
                    .map(|(_, o, _)| *o),
            )
            .collect();
        let size = intent.network_by_vni(vni).map_or(0, |(_, n)| n.size());
        let blocks = intent
            .blocks
            .get(&vni)
            .into_iter()
            .flatten()
            .filter(|(_, owner)| **owner == me);
        blocks
            .filter(|(k, _)| !self.kept.released.contains(&(vni, **k)))
            .flat_map(|(k, _)| k * BLOCK..(k + 1) * BLOCK)
            // The last address of a subnet is its broadcast address.
            .find(|o| !taken.contains(o) && *o + 1 < size)
            .ok_or(NoAddress::NeedBlock)
    }

    /// Addresses left in this node's blocks of a network.
    pub fn room(&self, intent: &Intent, me: NodeId, vni: Vni) -> u32 {
        let blocks = intent
            .blocks
            .get(&vni)
            .into_iter()
            .flatten()
            .filter(|(_, owner)| **owner == me)
            .count() as u32;
        let used = self.kept.endpoints.values().filter(|e| e.vni == vni).count() as u32;
        (blocks * BLOCK).saturating_sub(used)
    }

    /// An endpoint and those that belong to it; the first one first.
    pub fn group(&self, id: &EndpointId) -> BTreeMap<EndpointId, Endpoint> {
        let all = self.kept.endpoints.iter();
        all.filter(|(other, e)| *other == id || e.of.as_ref() == Some(id))
            .map(|(id, e)| (id.clone(), e.clone()))
            .collect()
    }

    /// Adds or replaces some, all of them or none, on disk before it is true.
    pub fn put(&mut self, group: BTreeMap<EndpointId, Endpoint>) -> std::io::Result<()> {
        let mut before = Vec::new();
        for (id, e) in group {
            before.push((id.clone(), self.kept.endpoints.insert(id, e)));
        }
        self.save().inspect_err(|_| {
            // Nothing is half-made: memory goes back to what the disk holds.
            for (id, e) in before {
                match e {
                    Some(e) => self.kept.endpoints.insert(id, e),
                    None => self.kept.endpoints.remove(&id),
                };
            }
        })
    }

    /// Takes what a runner tells of a task, for each of its endpoints. `true`: something has changed.
    pub fn told(&mut self, intent: &Intent, id: &EndpointId, status: &TaskStatus) -> std::io::Result<bool> {
        let (running, healthy) = (status.state == TaskState::Running, status.health);
        let task = id.slot();
        let of_task = |(key, e): &(&EndpointId, &mut Endpoint)| {
            let here = e.service.as_ref().zip(e.slot);
            *key == id || task.as_ref().is_some_and(|(name, slot)| here == Some((name, *slot)))
        };
        let (mut changed, mut keep) = (false, false);
        for (_, e) in self.kept.endpoints.iter_mut().filter(of_task) {
            changed |= (e.running, e.healthy) != (Some(running), healthy);
            keep |= e.healthy != healthy;
            (e.running, e.healthy) = (Some(running), healthy);
            // It may have become what the slot should run now without a restart.
            let now = TaskOrigin::now(intent, e.service.as_ref(), e.slot);
            if let Some(now) = now.filter(|now| now.generation == status.generation && e.made.as_ref() != Some(now)) {
                e.made = Some(now);
                changed = true;
            }
        }
        if keep {
            self.save()?;
        }
        Ok(changed)
    }

    /// Takes an endpoint and those that belong to it out; their addresses rest. Tells which there were.
    pub fn remove(&mut self, id: &EndpointId) -> std::io::Result<BTreeMap<EndpointId, Endpoint>> {
        let now = now_s();
        let group = self.group(id);
        if group.is_empty() {
            return Ok(group);
        }
        self.kept.resting.retain(|(_, _, until)| *until > now);
        for (id, e) in &group {
            self.kept.endpoints.remove(id);
            self.kept.resting.push((e.vni, e.offset, now + QUARANTINE.as_secs()));
        }
        self.save()?;
        Ok(group)
    }

    fn save(&self) -> std::io::Result<()> {
        let bytes = serde_json::to_vec_pretty(&self.kept).map_err(std::io::Error::other)?;
        netd_config::write_atomic(&self.file, &bytes, 0o600)
    }
}

impl Endpoint {
    /// Life stage, for its row: ready when its task runs, is healthy, and serves.
    pub fn state(&self, intent: &Intent) -> EndpointState {
        if self.draining {
            return EndpointState::Draining;
        }
        if !self.attached || !self.is_fit(intent) || !self.serves(intent) {
            EndpointState::Starting
        } else {
            EndpointState::Ready
        }
    }

    /// Whether nothing that its runner told speaks against it. Where the service asks for a health check, one must have
    /// succeeded; what was attached by hand is checked by who attached it, if at all.
    pub fn is_fit(&self, intent: &Intent) -> bool {
        let service = self.service.as_ref().and_then(|s| intent.services.get(s));
        let asks = service.is_some_and(|s| match (&self.made, self.slot) {
            (Some(made), _) => made.checked,
            (None, Some(slot)) => s.template(slot).0.health.is_some(),
            (None, None) => s.spec.health.is_some(),
        });
        self.running != Some(false) && self.healthy.unwrap_or(!asks || self.slot.is_none())
    }

    /// Whether it listens on a published port of its service at least, if there is any. The others wait for their own
    /// listeners.
    pub fn serves(&self, intent: &Intent) -> bool {
        let published = self.published(intent);
        published.is_empty() || !published.is_disjoint(&self.listening) || (self.served && !self.listening.is_empty())
    }

    /// Whether it listens nowhere, or not on all published ports of its service.
    pub fn is_silent(&self, intent: &Intent) -> bool {
        self.listening.is_empty() || !self.published(intent).is_subset(&self.listening)
    }

    /// The ports that published ones of its service lead to here.
    pub fn published(&self, intent: &Intent) -> BTreeSet<(Proto, u16)> {
        let service = self.service.as_ref().and_then(|s| intent.services.get(s));
        let ports = service.into_iter().flat_map(|s| s.ports.values().map(move |p| (s, p)));
        ports
            .filter_map(|(s, p)| Some((p.spec.proto, self.target(s, p)?)))
            .collect()
    }

    /// The port that a published one of its service leads to here ([`Service::target`]).
    pub fn target(&self, service: &Service, port: &PublishedPort) -> Option<u16> {
        match &self.made {
            Some(made) => service.target_of(made.generation, &made.publish, port),
            None => service.target(self.slot, port),
        }
    }
}
