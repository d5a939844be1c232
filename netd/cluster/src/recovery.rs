//! A surviving node meets a restored log (docs/design/restore.md).
//!
//! The node's last intent may be newer than the backup. It keeps that intent until the log has taken over what it holds.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Intent, NodeId, ServiceSpec, Vni,
    api::RecoveryView,
    encryption::{EncryptionPhase, Registration},
    fields::{ObjectPatch, Patch},
    format,
    register::VolumeRecord,
    task_data,
};
use serde::{Deserialize, Serialize};

use crate::volumes::{UnnamedUse, unnamed_of_slot};

/// A cluster recovered from one survivor or a backup continues at a multiple of this. Its revisions then exceed any
/// that the lost managers sent.
pub const EPOCH: u64 = 1 << 40;

/// Most sentences about lost changes, and most characters of each.
pub(crate) const MAX_LOST: (usize, usize) = (50, 300);
/// Most bytes of a report's records of volumes, so that it fits into one command.
const MAX_RECORD_BYTES: usize = 512 << 10;

/// What a node knows beyond the restored log.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Survivor {
    /// The revision of its last intent.
    pub revision: u64,
    /// Its address blocks, in the networks that the restored log has too.
    pub blocks: BTreeMap<Vni, BTreeSet<u32>>,
    /// The records of volumes that have changed since the backup.
    pub volumes: BTreeMap<String, VolumeRecord>,
    /// Set if it sends encrypted.
    pub tunnel: Option<Tunnel>,
    /// The other changes since the backup, as sentences.
    pub lost: Vec<String>,
    /// The slots that mount some of `volumes` as unnamed ones. Only a log of format 5 can take these over.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unnamed: Vec<UnnamedUse>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tunnel {
    pub phase: EncryptionPhase,
    pub port: Option<u16>,
    pub registration: Option<Registration>,
}

fn is_later_epoch(held: &Intent, offered: &Intent) -> bool {
    held.cluster == offered.cluster && held.revision / EPOCH < offered.revision / EPOCH
}

fn encrypts(intent: &Intent) -> bool {
    intent.fields.cluster.encryption_phase.sends_encrypted()
}

/// Whether the log waits for this node's report. A log in the format of 0.3 lists no such nodes, and needs one only to
/// stay encrypted.
pub fn must_report(held: &Intent, offered: &Intent, me: NodeId) -> bool {
    match offered.fields.cluster.recovery {
        Some(_) => offered.fields.node(me).unmet,
        None => is_later_epoch(held, offered) && encrypts(held) && !encrypts(offered),
    }
}

/// Whether the node goes on with the intent that it has.
pub fn holds_back(held: &Intent, offered: &Intent, me: NodeId) -> bool {
    is_later_epoch(held, offered) && (offered.fields.cluster.awaits_survivors || must_report(held, offered, me))
}

/// A confined worker must not choose the mounts of other nodes' tasks.
pub(crate) fn is_believed(restored: &Intent, node: NodeId, found: &UnnamedUse) -> bool {
    !restored.is_confined(node) || restored.holds(&found.service, node, found.slot)
}

impl Survivor {
    pub fn compare(held: &Intent, restored: &Intent, me: NodeId) -> Survivor {
        let backup = restored
            .fields
            .cluster
            .recovery
            .as_ref()
            .map_or(0, |recovery| recovery.restored);
        if !is_later_epoch(held, restored) || held.revision <= backup {
            return Survivor::default();
        }
        let mut survivor = Survivor {
            revision: held.revision,
            tunnel: encrypts(held).then(|| Tunnel {
                phase: held.fields.cluster.encryption_phase,
                port: held.fields.cluster.encryption_port,
                registration: held.fields.node(me).wireguard,
            }),
            lost: lost_changes(held, restored, backup),
            ..Survivor::default()
        };
        for (vni, blocks) in held.blocks.iter() {
            let subnet = |intent: &Intent| intent.network_by_vni(*vni).map(|(_, network)| network.subnet);
            for (block, _) in blocks
                .iter()
                .filter(|(_, node)| **node == me && subnet(held) == subnet(restored))
            {
                survivor.blocks.entry(*vni).or_default().insert(*block);
            }
        }
        let mut newer = Vec::from_iter(
            held.register()
                .volumes
                .iter()
                .filter(|(_, record)| record.revision > backup),
        );
        // The other nodes' records help if those nodes are lost.
        newer.sort_by_key(|(_, record)| !record.copies.contains_key(&me));
        let mut bytes = 0;
        for (name, record) in newer {
            bytes += name.len() + serde_json::to_vec(record).map_or(0, |json| json.len());
            if bytes <= MAX_RECORD_BYTES {
                survivor.volumes.insert(name.clone(), record.clone());
            }
        }
        survivor.add_unnamed_volumes(held, restored, me);
        survivor
    }

    /// Reports the unnamed volumes that netd began to keep after the backup, or says that their slots have lost them.
    fn add_unnamed_volumes(&mut self, held: &Intent, restored: &Intent, me: NodeId) {
        let can_record = format::of(restored) >= task_data::RELEASE;
        for (service, slots) in held.fields.cluster.unnamed_volumes.iter() {
            for (&slot, targets) in slots {
                let known = unnamed_of_slot(restored, service, slot);
                for (target, volume) in targets {
                    let in_backup = known.and_then(|known| known.get(target));
                    if in_backup.is_some_and(|older| older.name == volume.name) {
                        continue;
                    }

                    let found = UnnamedUse {
                        service: service.clone(),
                        slot,
                        target: target.clone(),
                        volume: volume.name.clone(),
                    };
                    // The log keeps the first volume at a target, and records none for a service that it lacks.
                    let has_place = can_record && in_backup.is_none() && restored.services.contains_key(service);
                    if has_place && self.volumes.contains_key(&volume.name) && is_believed(restored, me, &found) {
                        self.unnamed.push(found);
                    } else {
                        let name = &volume.name;
                        let warning = format!(
                            "{service}.{slot} had its files at {target} in the volume {name}; if it starts without them, mount that volume there"
                        );
                        self.lost.insert(0, warning);
                    }
                }
            }
        }
    }

    /// The patches that let this node keep its encrypted tunnel. They fit the format of 0.3.
    pub fn keep_tunnel(&self, intent: &Intent, node: NodeId) -> Vec<ObjectPatch> {
        let Some(tunnel) = self.tunnel.as_ref().filter(|tunnel| tunnel.phase.sends_encrypted()) else {
            return Vec::new();
        };
        let report = crate::encryption::EncryptionReport {
            registration: tunnel.registration,
            ..Default::default()
        };
        let mut patches = Vec::from_iter(crate::encryption::register(intent, node, &report));
        if !encrypts(intent) {
            let before = &*intent.fields.cluster;
            let mut after = before.clone();
            after.encryption = true;
            after.encryption_phase = tunnel.phase;
            after.encryption_port = tunnel
                .port
                .filter(|port| *port >= 1024 && *port != intent.settings.data_path_port);
            patches.push(ObjectPatch::Cluster(Patch::between(before, &after)));
        }
        patches
    }
}

/// The binding of a Compose project follows its volumes, so a change of it is not lost.
fn without_home(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    if let Some(home) = spec.labels.remove(ServiceSpec::HOME_LABEL) {
        let own = format!("node.hostname=={home}");
        spec.placement
            .constraints
            .retain(|rule| !rule.eq_ignore_ascii_case(&own));
    }
    spec
}

fn lost_changes(held: &Intent, restored: &Intent, backup: u64) -> Vec<String> {
    let mut lost = Vec::new();
    let access = |intent: &Intent| {
        (
            intent.confines_workers(),
            intent.fields.cluster.worker_access,
            intent.fields.cluster.deny_privileged_tasks,
        )
    };
    if held.settings != restored.settings
        || access(held) != access(restored)
        || held.fields.cluster.volumes != restored.fields.cluster.volumes
        || held.fields.cluster.stay_all != restored.fields.cluster.stay_all
    {
        lost.push("settings of the cluster were changed after the backup, and have their earlier values".to_owned());
    }
    if held.fields.cluster.addresses != restored.fields.cluster.addresses {
        lost.push("the cluster's addresses were changed after the backup, and are as before".to_owned());
    }
    if held.fields.cluster.policy_rules != restored.fields.cluster.policy_rules {
        lost.push("the rules of policy were changed after the backup, and are as before".to_owned());
    }
    for name in held
        .networks
        .keys()
        .filter(|name| restored.networks.contains_key(*name))
    {
        let [now, before] = [held, restored].map(|intent| intent.fields.network(name));
        if (now.policy_in, now.policy_out) != (before.policy_in, before.policy_out) {
            lost.push(format!(
                "the policy of network {name} was changed after the backup, and has its earlier modes"
            ));
        }
    }
    for (id, node) in held.nodes.iter() {
        let host = &node.hostname;
        let settings = |node: &model::intent::Node| (node.availability, node.labels.clone(), node.max_tasks);
        match restored.nodes.get(id) {
            Some(old)
                if settings(old) != settings(node)
                    || held.fields.node(*id).access != restored.fields.node(*id).access =>
            {
                lost.push(format!(
                    "node {host} was changed after the backup, and has its earlier availability, labels and access"
                ));
            }
            None if restored
                .nodes
                .values()
                .all(|other| other.hostname != *host && (node.rpc.is_none() || other.rpc != node.rpc)) =>
            {
                lost.push(format!(
                    "node {host} joined after the backup; it runs its tasks unseen until it leaves and joins again"
                ));
            }
            _ => {}
        }
    }
    for (_, node) in restored
        .nodes
        .iter()
        .filter(|(id, _)| !held.nodes.contains_key(id) && restored.fields.node(**id).unmet)
    {
        lost.push(format!(
            "node {} was removed after the backup, and is a member again",
            node.hostname
        ));
    }
    for (name, old, new) in restored.services.diff(&held.services) {
        lost.push(match (old, new) {
            (None, _) => format!("service {name} was created after the backup; its tasks stop, and its volumes stay"),
            (Some(old), None) if old.changed <= backup => {
                format!("service {name} was removed after the backup, and runs again")
            }
            (Some(old), Some(new)) if new.changed > backup && without_home(&old.spec) != without_home(&new.spec) => {
                format!("service {name} was changed after the backup, and runs as before that")
            }
            _ => continue,
        });
    }
    for (name, _) in held
        .jobs
        .iter()
        .filter(|(name, ends)| restored.services.contains_key(*name) && restored.jobs.get(*name) != Some(ends))
    {
        lost.push(format!("tasks of {name} ended after the backup, and may run again"));
    }
    for name in held
        .networks
        .keys()
        .filter(|name| !restored.networks.contains_key(*name))
    {
        lost.push(format!("network {name} was created after the backup, and is gone"));
    }
    for key in held.records.keys().filter(|key| !restored.records.contains_key(*key)) {
        if let Some((kind @ ("secret" | "config"), name)) = key.split_once('/') {
            lost.push(format!("{kind} {name} was created after the backup, and is gone"));
        }
    }
    if lost.len() > MAX_LOST.0 {
        let more = lost.split_off(MAX_LOST.0 - 1).len();
        lost.push(format!("{more} more objects differ"));
    }
    lost
}

pub fn view(intent: &Intent) -> RecoveryView {
    let recovery = intent.fields.cluster.recovery.clone().unwrap_or_default();
    let unmet = intent.fields.nodes.iter().filter(|(_, fields)| fields.unmet);
    RecoveryView {
        at_ms: recovery.at_ms,
        waits: intent.fields.cluster.awaits_survivors,
        unmet: unmet
            .filter_map(|(id, _)| Some(intent.nodes.get(id)?.hostname.clone()))
            .collect(),
        lost: recovery.lost,
    }
}

/// The patch that ends the wait for survivors.
pub fn end_wait(intent: &Intent) -> ObjectPatch {
    let before = &*intent.fields.cluster;
    let mut after = before.clone();
    after.awaits_survivors = false;
    ObjectPatch::Cluster(Patch::between(before, &after))
}
