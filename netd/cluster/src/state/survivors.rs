//! Merges what the [surviving nodes](crate::recovery) hold into a restored log.
//!
//! A log that is restored from a backup, or from one remaining manager, lacks the latest changes, and continues in a
//! new *epoch* of revisions. The other nodes are marked as *unmet*. Each then reports its address blocks and volumes,
//! so that running tasks keep their addresses and their data. A volume's *homes* are the nodes whose copy is in use.

use model::{
    Name, NodeId, Vni,
    fields::NodeFields,
    intent::BLOCK,
    register::{CopyState, Recovery, VolumeRecord},
};

use super::{Applied, CommandRefusal, State};
use crate::{
    recovery::{EPOCH, MAX_LOST_SENTENCES, MAX_SENTENCE_CHARS, Survivor, is_report_trusted},
    stored::Rules,
    volumes::{self, Group},
};

/// The circumstances of a recovery, in which a log continues without its other managers.
#[derive(Debug, Clone, Copy, Default)]
pub struct Restart {
    /// The time, in ms since 1970.
    pub at_ms: u64,
    /// The highest revision that a surviving node has reported. It may be that of an earlier restore.
    pub highest_revision: u64,
    /// Whether the state comes from a backup, which may be much older than what the nodes know.
    pub from_backup: bool,
}

impl State {
    /// Records a recovery, and marks all nodes but `manager` as unmet.
    ///
    /// `restored` is the last revision before the new epoch.
    pub(super) fn expect_survivors(&mut self, index: u64, manager: NodeId, restored: u64, restart: Restart) {
        if !Rules::of(&self.intent).records_recovery {
            return;
        }

        self.fence_all(index);
        // Drop the open moves of volumes. The lost log may have finished one, and tasks may have written to its target.
        self.register_mut(index).moves = Default::default();

        let mut recovery = Recovery::default();
        recovery.restored = restored;
        recovery.at_ms = restart.at_ms;
        let others = Vec::from_iter(self.intent.nodes.keys().copied().filter(|id| *id != manager));
        let fields = &mut self.intent_mut(index).fields;
        fields.cluster.recovery = Some(recovery);
        fields.cluster.awaits_survivors = restart.from_backup;
        for id in others {
            fields.nodes.or_default(id).unmet = true;
        }
    }

    /// Merges a node's report. Only its first one after a recovery counts.
    pub(super) fn merge_survivor_report(
        &mut self,
        index: u64,
        node: NodeId,
        survivor: &Survivor,
    ) -> Result<Applied, CommandRefusal> {
        self.node(node)?;
        if !self.intent.fields.node(node).unmet {
            return Ok(Applied::Unchanged);
        }

        let patches = survivor.keep_tunnel(&self.intent, node);
        let fields = &mut self.intent_mut(index).fields;
        for patch in &patches {
            fields.apply(patch);
        }
        fields.nodes.or_default(node).unmet = false;
        if fields.node(node) == NodeFields::default() {
            fields.nodes.remove(&node);
        }
        if let Some(recovery) = &mut fields.cluster.recovery
            && recovery.survived < survivor.revision
        {
            recovery.survived = survivor.revision;
            recovery.lost = sanitize_lost_changes(&survivor.lost);
        }

        for (vni, blocks) in &survivor.blocks {
            for block in blocks {
                self.restore_block(index, node, *vni, *block);
            }
        }

        let before = self.intent.register().clone();
        for (volume, record) in &survivor.volumes {
            self.restore_volume(index, node, volume, record);
        }
        for found in &survivor.unnamed {
            if is_report_trusted(&self.intent, node, found) {
                self.restore_unnamed(index, found);
            }
        }
        self.place_volume_users(index, &before);
        Ok(Applied::Done)
    }

    /// Gives a block back to the node that reports it, in the network's pool or its ledger.
    ///
    /// A block that the restored log gives to somebody else stays theirs. The node then replaces its tasks in it.
    fn restore_block(&mut self, index: u64, node: NodeId, vni: Vni, block: u32) {
        if self.nets.get_mut(&vni).is_some_and(|pools| pools.blocks.reclaim(block)) {
            self.intent_mut(index)
                .blocks
                .entry(vni)
                .or_default()
                .insert(block, node);
        }

        self.edit_ledger(index, vni, |allocator| {
            if !allocator.space.network.block_numbers().contains(&block) || allocator.blocks.contains_key(&block) {
                return;
            }

            let offsets = block * BLOCK..(block + 1) * BLOCK;
            let grants = &mut allocator.ledger.grants;
            let is_unused = offsets
                .clone()
                .all(|offset| grants.get(&offset).is_none_or(|grant| grant.is_quarantined()));
            if is_unused {
                for offset in offsets {
                    grants.remove(&offset);
                }
                allocator.blocks.insert(block, node);
            }
        });
    }

    /// Adopts a node's newer record of a volume. If the node is not trusted with that, or the stored record has changed
    /// since the recovery, the node's copy is only listed as unconfirmed.
    fn restore_volume(&mut self, index: u64, node: NodeId, volume: &str, reported: &VolumeRecord) {
        let stored = self.intent.register().volumes.get(volume).cloned().unwrap_or_default();
        let epoch = index / EPOCH;
        let changed_since_recovery = stored.revision / EPOCH == epoch;
        let predates_recovery = reported.revision / EPOCH < epoch;
        if !predates_recovery {
            return;
        }
        // A revision of the new epoch exceeds all of the lost log, so it does not show that the report is outdated.
        let is_already_known = !changed_since_recovery && reported.revision <= stored.revision;
        if is_already_known {
            return;
        }

        // A confined worker is believed only about data that the log has on it alone: it can give that away, but gain
        // none.
        let homes = Vec::from_iter(
            stored
                .copies
                .iter()
                .filter(|(_, copy)| !copy.users.is_empty())
                .map(|(id, _)| *id),
        );
        let is_trusted = !self.intent.is_confined(node) || homes == [node];
        if is_trusted && !changed_since_recovery {
            return self.adopt_record(index, volume, &homes, reported);
        }

        let Some(reported_copy) = reported.copies.get(&node) else {
            return;
        };
        if volumes::is_bind(volume) || homes.contains(&node) || reported_copy.users.is_empty() {
            return;
        }

        // The record keeps its revision, so that a trusted node's report can still settle the matter.
        let hostname = volumes::hostname(&self.intent, node, reported_copy).to_owned();
        let record = self.register_mut(index).volumes.or_default(volume.to_owned());
        let copy = record.copies.entry(node).or_default();
        copy.hostname = hostname;
        copy.state = CopyState::Unconfirmed;
        copy.left_by.clone_from(&reported_copy.users);
    }

    /// Replaces a volume's record. If the volume had one home and has one, its services are sent to the latter.
    fn adopt_record(&mut self, index: u64, volume: &str, former_homes: &[NodeId], record: &VolumeRecord) {
        let used_copies = Vec::from_iter(record.copies.values().filter(|copy| !copy.users.is_empty()));
        let mut services = Vec::new();
        if let [from] = former_homes
            && let [target] = used_copies[..]
        {
            let was_moved = record
                .copies
                .get(from)
                .is_none_or(|copy| copy.state == CopyState::Outdated);
            let group = Group::around(&self.intent, [volume.to_owned()].into(), *from);
            services.extend(group.slots.into_keys());
            services.retain(|name| target.users.contains_key(name) || self.follows_project(name, was_moved));
            self.rebind_projects(index, services.iter(), &target.hostname);
        }

        self.register_mut(index)
            .volumes
            .insert(volume.to_owned(), record.clone());
        self.place_all(index, services);
    }

    /// Whether a service goes along with a volume of its project that it does not use itself.
    ///
    /// A service with other volumes follows their records. One with binds follows a move, but no choice of a copy.
    fn follows_project(&self, name: &Name, was_moved: bool) -> bool {
        let Some(service) = self.intent.services.get(name) else {
            return false;
        };
        let mounts = &service.spec.run().mounts;
        mounts
            .iter()
            .all(|mount| mount.source.is_empty() || (was_moved && volumes::is_bind(&mount.source)))
    }
}

/// Bounds a node's descriptions of lost changes, and strips their control characters.
fn sanitize_lost_changes(descriptions: &[String]) -> Vec<String> {
    descriptions
        .iter()
        .take(MAX_LOST_SENTENCES)
        .map(|text| {
            text.chars()
                .filter(|c| !c.is_control())
                .take(MAX_SENTENCE_CHARS)
                .collect()
        })
        .collect()
}
