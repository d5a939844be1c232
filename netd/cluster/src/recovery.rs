//! Reconciles a surviving node with a Raft log that was restored from a backup.
//!
//! The node's `local` intent, its copy of the desired state, may be newer than the backup. It reports the
//! difference to the leader as a [`Survivor`]. The log takes over its address blocks, volumes and encryption, and
//! lists the other changes for the operator as lost. Until then the node keeps running on its own intent.
//!
//! # The steps of a restore
//!
//! 1. The restoring node listens on the managers' port for a few seconds, and reads the revisions of the nodes that
//!    dial. The log goes on at the next multiple of 2^40 above all of them, its *epoch*. So it also outranks an earlier
//!    restore.
//! 2. The log marks each other node as *unmet*, and drops the open moves of volumes. It fences all slots that have a
//!    lease, since the lost log may have placed them anywhere. Only time lifts these fences.
//! 3. A node that is offered a later epoch keeps its own intent, and sends the difference with each heartbeat.
//! 4. The command `Meet` takes over the node's address blocks, its tunnel and its newer records of volumes.
//! 5. The leader waits until all nodes have reported, but at most 12 s. Until then no address is given out, no task
//!    starts, and changes wait.
//! 6. A node takes the restored intent once it is met and that wait is over.
//!
//! A confined worker is believed only about its own slots, and about a volume only if the log has that volume on no
//! other node. Otherwise its claim stops the slot until the operator decides.
//!
//! Specifications are not taken over: a restore may be meant to undo them, and workers lack the secrets that they name.
//! A log from a very old backup has none of these marks, and a node then reports only to keep its encrypted tunnel.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Intent, NodeId, ServiceSpec, Vni,
    api::RecoveryView,
    encryption::{EncryptionPhase, Registration},
    fields::{ObjectPatch, Patch},
    intent::Node,
    register::VolumeRecord,
};
use serde::{Deserialize, Serialize};

use crate::volumes::{UnnamedUse, unnamed_of_slot};

/// A cluster recovered from one survivor or a backup continues at a multiple of this. Its revisions then exceed any
/// that the lost managers sent.
pub const EPOCH: u64 = 1 << 40;

/// The most sentences about lost changes.
pub(crate) const MAX_LOST_SENTENCES: usize = 50;
/// The most characters of each of them.
pub(crate) const MAX_SENTENCE_CHARS: usize = 300;
/// Most bytes of a report's records of volumes, so that it fits into one command.
const MAX_RECORD_BYTES: usize = 512 << 10;
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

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
    /// The slots that mount some of `volumes` as unnamed ones.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unnamed: Vec<UnnamedUse>,
}

/// The encryption settings that a surviving node uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Tunnel {
    pub phase: EncryptionPhase,
    pub port: Option<u16>,
    pub registration: Option<Registration>,
}

/// Whether the cluster was restored between these two intents.
fn is_later_epoch(local: &Intent, offered: &Intent) -> bool {
    local.cluster == offered.cluster && local.revision / EPOCH < offered.revision / EPOCH
}

fn encrypts(intent: &Intent) -> bool {
    intent.fields.cluster.encryption_phase.sends_encrypted()
}

/// Whether the log waits for this node's report. A log from a very old backup lists no such nodes, and needs one only
/// to stay encrypted.
pub fn must_report(local: &Intent, offered: &Intent, me: NodeId) -> bool {
    match offered.fields.cluster.recovery {
        Some(_) => offered.fields.node(me).unmet,
        None => is_later_epoch(local, offered) && encrypts(local) && !encrypts(offered),
    }
}

/// Whether the node must keep its `local` intent for now, instead of applying the `offered` one.
pub fn must_keep_local_intent(local: &Intent, offered: &Intent, me: NodeId) -> bool {
    is_later_epoch(local, offered) && (offered.fields.cluster.awaits_survivors || must_report(local, offered, me))
}

/// Whether the log accepts the report of an unnamed volume from `node`. A confined (untrusted) worker must not
/// choose the mounts of other nodes' tasks.
pub(crate) fn is_report_trusted(restored: &Intent, node: NodeId, reported: &UnnamedUse) -> bool {
    !restored.is_confined(node) || restored.holds(&reported.service, node, reported.slot)
}

impl Survivor {
    /// Builds the report of node `me`. It is empty if the node knows nothing newer than the backup.
    pub fn compare(local: &Intent, restored: &Intent, me: NodeId) -> Survivor {
        let backup_revision = restored
            .fields
            .cluster
            .recovery
            .as_ref()
            .map_or(0, |recovery| recovery.restored);
        if !is_later_epoch(local, restored) || local.revision <= backup_revision {
            return Survivor::default();
        }

        let mut survivor = Survivor {
            revision: local.revision,
            tunnel: encrypts(local).then(|| Tunnel {
                phase: local.fields.cluster.encryption_phase,
                port: local.fields.cluster.encryption_port,
                registration: local.fields.node(me).wireguard,
            }),
            lost: lost_changes(local, restored, backup_revision),
            ..Survivor::default()
        };
        survivor.add_blocks(local, restored, me);
        survivor.add_volumes(local, backup_revision, me);
        survivor.add_unnamed_volumes(local, restored, me);
        survivor
    }

    /// Reports this node's address blocks, in the networks that still have the same subnet.
    fn add_blocks(&mut self, local: &Intent, restored: &Intent, me: NodeId) {
        for (vni, blocks) in local.blocks.iter() {
            let subnet = |intent: &Intent| intent.network_by_vni(*vni).map(|(_, network)| network.subnet);
            for (block, holder) in blocks {
                if *holder == me && subnet(local) == subnet(restored) {
                    self.blocks.entry(*vni).or_default().insert(*block);
                }
            }
        }
    }

    /// Reports as many of the volume records that changed after the backup as fit.
    fn add_volumes(&mut self, local: &Intent, backup_revision: u64, me: NodeId) {
        let mut newer = Vec::from_iter(
            local
                .register()
                .volumes
                .iter()
                .filter(|(_, record)| record.revision > backup_revision),
        );
        // This node's own volumes come first. The other nodes' records help if those nodes are lost.
        newer.sort_by_key(|(_, record)| !record.copies.contains_key(&me));

        let mut bytes = 0;
        for (name, record) in newer {
            bytes += name.len() + serde_json::to_vec(record).map_or(0, |json| json.len());
            if bytes <= MAX_RECORD_BYTES {
                self.volumes.insert(name.clone(), record.clone());
            }
        }
    }

    /// Reports the unnamed volumes that netd began to keep after the backup, or says that their slots have lost them.
    fn add_unnamed_volumes(&mut self, local: &Intent, restored: &Intent, me: NodeId) {
        for (service, slots) in local.fields.cluster.unnamed_volumes.iter() {
            for (&slot, targets) in slots {
                let known = unnamed_of_slot(restored, service, slot);
                for (target, volume) in targets {
                    let in_backup = known.and_then(|known| known.get(target));
                    if in_backup.is_some_and(|older| older.name == volume.name) {
                        continue;
                    }

                    let reported = UnnamedUse {
                        service: service.clone(),
                        slot,
                        target: target.clone(),
                        volume: volume.name.clone(),
                    };
                    // The log keeps the first volume at a target, and records none for a service that it lacks.
                    let has_place = in_backup.is_none() && restored.services.contains_key(service);
                    if has_place
                        && self.volumes.contains_key(&volume.name)
                        && is_report_trusted(restored, me, &reported)
                    {
                        self.unnamed.push(reported);
                    } else {
                        let name = &volume.name;
                        let warning = format!(
                            "{service}.{slot} had its files at {target} in the volume {name}; if it starts without them, mount that volume there"
                        );
                        // The log cuts a long list short, and a warning about data must survive that.
                        self.lost.insert(0, warning);
                    }
                }
            }
        }
    }

    /// The patches that let this node keep its encrypted tunnel.
    pub fn keep_tunnel(&self, intent: &Intent, node: NodeId) -> Vec<ObjectPatch> {
        let Some(tunnel) = self.tunnel.as_ref().filter(|tunnel| tunnel.phase.sends_encrypted()) else {
            return Vec::new();
        };

        let report = crate::encryption::EncryptionReport {
            registration: tunnel.registration,
            ..Default::default()
        };
        let mut patches = Vec::from_iter(crate::encryption::register_key(intent, node, &report));

        if !encrypts(intent) {
            let before = &*intent.fields.cluster;
            let mut after = before.clone();
            after.encryption = true;
            after.encryption_waived = false;
            after.encryption_phase = tunnel.phase;
            let has_plain_tunnel = tunnel.phase != EncryptionPhase::On;
            let is_taken = |port: u16| has_plain_tunnel && port == intent.settings.data_path_port;
            after.encryption_port = tunnel
                .port
                .filter(|port| *port >= FIRST_UNPRIVILEGED_PORT && !is_taken(*port));
            patches.push(ObjectPatch::Cluster(Patch::between(before, &after)));
        }
        patches
    }
}

/// Removes the label and the constraint that bind a Compose project to its host. That binding follows the
/// project's volumes, so a change of it is not lost.
fn without_host_binding(spec: &ServiceSpec) -> ServiceSpec {
    let mut spec = spec.clone();
    if let Some(home) = spec.labels.remove(ServiceSpec::HOME_LABEL) {
        let own = format!("node.hostname=={home}");
        spec.placement
            .constraints
            .retain(|rule| !rule.eq_ignore_ascii_case(&own));
    }
    spec
}

/// Describes for the operator each change that the restore has undone.
fn lost_changes(local: &Intent, restored: &Intent, backup_revision: u64) -> Vec<String> {
    let mut lost = Vec::new();
    list_lost_settings(local, restored, &mut lost);
    list_lost_node_changes(local, restored, &mut lost);
    list_lost_service_changes(local, restored, backup_revision, &mut lost);
    list_lost_objects(local, restored, &mut lost);

    if lost.len() > MAX_LOST_SENTENCES {
        let more = lost.split_off(MAX_LOST_SENTENCES - 1).len();
        lost.push(format!("{more} more objects differ"));
    }
    lost
}

fn cluster_settings_differ(local: &Intent, restored: &Intent) -> bool {
    let new = &local.fields.cluster;
    let old = &restored.fields.cluster;
    let access_differs = local.confines_workers() != restored.confines_workers()
        || new.worker_access != old.worker_access
        || new.nat64 != old.nat64
        || new.deny_privileged_tasks != old.deny_privileged_tasks;
    let volume_policy_differs = new.volumes != old.volumes || new.stay_all != old.stay_all;
    local.settings != restored.settings || access_differs || volume_policy_differs
}

fn list_lost_settings(local: &Intent, restored: &Intent, lost: &mut Vec<String>) {
    if cluster_settings_differ(local, restored) {
        lost.push("settings of the cluster were changed after the backup, and have their earlier values".to_owned());
    }
    if local.fields.cluster.addresses != restored.fields.cluster.addresses
        || local.fields.cluster.address_movers != restored.fields.cluster.address_movers
    {
        lost.push("the cluster's addresses were changed after the backup, and are as before".to_owned());
    }
    if local.fields.cluster.policy_rules != restored.fields.cluster.policy_rules {
        lost.push("the rules of policy were changed after the backup, and are as before".to_owned());
    }

    for name in local.networks.keys() {
        if !restored.networks.contains_key(name) {
            continue;
        }
        let new = local.fields.network(name);
        let old = restored.fields.network(name);
        if new.policy_in != old.policy_in || new.policy_out != old.policy_out {
            lost.push(format!(
                "the policy of network {name} was changed after the backup, and has its earlier modes"
            ));
        }
    }
}

fn list_lost_node_changes(local: &Intent, restored: &Intent, lost: &mut Vec<String>) {
    for (id, node) in local.nodes.iter() {
        let host = &node.hostname;
        if let Some(old) = restored.nodes.get(id) {
            let settings_differ =
                old.availability != node.availability || old.labels != node.labels || old.max_tasks != node.max_tasks;
            if settings_differ || local.fields.node(*id).access != restored.fields.node(*id).access {
                lost.push(format!(
                    "node {host} was changed after the backup, and has its earlier availability, labels and access"
                ));
            }
        } else if !restored.nodes.values().any(|other| is_same_host(node, other)) {
            lost.push(format!(
                "node {host} joined after the backup; it runs its tasks unseen until it leaves and joins again"
            ));
        }
    }

    for (id, node) in restored.nodes.iter() {
        if !local.nodes.contains_key(id) && restored.fields.node(*id).unmet {
            lost.push(format!(
                "node {} was removed after the backup, and is a member again",
                node.hostname
            ));
        }
    }
}

fn is_same_host(node: &Node, other: &Node) -> bool {
    other.hostname == node.hostname || (node.rpc.is_some() && other.rpc == node.rpc)
}

fn list_lost_service_changes(local: &Intent, restored: &Intent, backup_revision: u64, lost: &mut Vec<String>) {
    for (name, old, new) in restored.services.diff(&local.services) {
        lost.push(match (old, new) {
            (None, _) => format!("service {name} was created after the backup; its tasks stop, and its volumes stay"),
            (Some(old), None) if old.changed <= backup_revision => {
                format!("service {name} was removed after the backup, and runs again")
            }
            (Some(old), Some(new))
                if new.changed > backup_revision
                    && without_host_binding(&old.spec) != without_host_binding(&new.spec) =>
            {
                format!("service {name} was changed after the backup, and runs as before that")
            }
            _ => continue,
        });
    }

    for (name, ends) in local.jobs.iter() {
        if restored.services.contains_key(name) && restored.jobs.get(name) != Some(ends) {
            lost.push(format!("tasks of {name} ended after the backup, and may run again"));
        }
    }
}

/// Lists the networks, secrets and configs that the backup lacks.
fn list_lost_objects(local: &Intent, restored: &Intent, lost: &mut Vec<String>) {
    for name in local.networks.keys() {
        if !restored.networks.contains_key(name) {
            lost.push(format!("network {name} was created after the backup, and is gone"));
        }
    }

    // The intent knows secrets and configs only by their records, whose keys are `KIND/NAME` (see `ObjectKey`).
    for key in local.records.keys().filter(|key| !restored.records.contains_key(*key)) {
        if let Some((kind @ ("secret" | "config"), name)) = key.split_once('/') {
            lost.push(format!("{kind} {name} was created after the backup, and is gone"));
        }
    }
}

/// Describes the last restore for the API: the nodes that have yet to report, and the lost changes.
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
