//! Takes over into a restored log what the [surviving nodes](crate::recovery) hold.

use model::{
    NodeId, Vni,
    fields::NodeFields,
    format,
    intent::BLOCK,
    register::{CopyState, Recovery, VolumeRecord},
};

use super::{Applied, CommandRefusal, State};
use crate::{
    recovery::{EPOCH, MAX_LOST, Survivor, is_believed},
    volumes::{self, Group},
};

/// How a log comes to go on without its other managers.
#[derive(Debug, Clone, Copy, Default)]
pub struct Restart {
    /// The time, in ms since 1970.
    pub at_ms: u64,
    /// The highest revision that a surviving node has told. It may be that of an earlier restore.
    pub highest_revision: u64,
    /// A backup may be much older than what the nodes know.
    pub from_backup: bool,
}

impl State {
    /// `restored` is the last revision before the new epoch. A log in the format of 0.3 cannot note any of this.
    pub(super) fn expect_survivors(&mut self, index: u64, me: NodeId, restored: u64, restart: Restart) {
        if format::of(&self.intent) < model::Release(0, 4) {
            return;
        }
        self.fence_all(index);
        // The lost log may have finished such a move, and tasks may have written to its target since.
        self.register(index).moves = Default::default();
        let mut recovery = Recovery::default();
        recovery.restored = restored;
        recovery.at_ms = restart.at_ms;
        let others = Vec::from_iter(self.intent.nodes.keys().copied().filter(|id| *id != me));
        let fields = &mut self.change(index).fields;
        fields.cluster.recovery = Some(recovery);
        fields.cluster.awaits_survivors = restart.from_backup;
        for id in others {
            fields.nodes.or_default(id).unmet = true;
        }
    }

    /// Each node may report once.
    pub(super) fn meet(&mut self, index: u64, node: NodeId, survivor: &Survivor) -> Result<Applied, CommandRefusal> {
        self.node(node)?;
        if !self.intent.fields.node(node).unmet {
            return Ok(Applied::Unchanged);
        }
        let patches = survivor.keep_tunnel(&self.intent, node);
        let fields = &mut self.change(index).fields;
        patches.iter().for_each(|patch| fields.apply(patch));
        fields.nodes.or_default(node).unmet = false;
        if fields.node(node) == NodeFields::default() {
            fields.nodes.remove(&node);
        }
        if let Some(recovery) = fields
            .cluster
            .recovery
            .as_mut()
            .filter(|known| known.survived < survivor.revision)
        {
            let printable = |text: &String| text.chars().filter(|c| !c.is_control()).take(MAX_LOST.1).collect();
            recovery.survived = survivor.revision;
            recovery.lost = survivor.lost.iter().take(MAX_LOST.0).map(printable).collect();
        }
        for (vni, blocks) in &survivor.blocks {
            blocks
                .iter()
                .for_each(|block| self.keep_block(index, node, *vni, *block));
        }
        let before = self.intent.register().clone();
        for (volume, record) in &survivor.volumes {
            self.keep_volume(index, node, volume, record);
        }
        for found in &survivor.unnamed {
            if is_believed(&self.intent, node, found) {
                self.restore_unnamed(index, found);
            }
        }
        self.place_users(index, &before);
        Ok(Applied::Done)
    }

    /// A block that the restored log gives to somebody else stays theirs. The node then replaces its tasks in it.
    fn keep_block(&mut self, index: u64, node: NodeId, vni: Vni, block: u32) {
        if self.nets.get_mut(&vni).is_some_and(|pools| pools.blocks.reclaim(block)) {
            self.change(index).blocks.entry(vni).or_default().insert(block, node);
        }
        self.edit_ledger(index, vni, |allocator| {
            if !allocator.space.network.block_numbers().contains(&block) || allocator.blocks.contains_key(&block) {
                return;
            }
            let (offsets, grants) = (block * BLOCK..(block + 1) * BLOCK, &mut allocator.ledger.grants);
            if offsets
                .clone()
                .all(|offset| grants.get(&offset).is_none_or(|grant| grant.is_quarantined()))
            {
                offsets.for_each(|offset| _ = grants.remove(&offset));
                allocator.blocks.insert(block, node);
            }
        });
    }

    /// A confined worker is believed only about data that the log has on it alone: it can give that away, but gain none.
    fn keep_volume(&mut self, index: u64, node: NodeId, volume: &str, theirs: &VolumeRecord) {
        let ours = self.intent.register().volumes.get(volume).cloned().unwrap_or_default();
        let has_changed_since = ours.revision / EPOCH == index / EPOCH;
        if theirs.revision / EPOCH >= index / EPOCH || (theirs.revision <= ours.revision && !has_changed_since) {
            return;
        }
        let homes = Vec::from_iter(
            ours.copies
                .iter()
                .filter(|(_, copy)| !copy.users.is_empty())
                .map(|(id, _)| *id),
        );
        if !has_changed_since && (!self.intent.is_confined(node) || homes == [node]) {
            return self.adopt_record(index, volume, &homes, theirs);
        }
        let Some(own) = theirs
            .copies
            .get(&node)
            .filter(|_| !volumes::is_bind(volume) && !homes.contains(&node))
        else {
            return;
        };
        if !own.users.is_empty() {
            // The record keeps its revision, so that a trusted node's report can still settle the matter.
            let hostname = volumes::hostname(&self.intent, node, own).to_owned();
            let copy = self
                .register(index)
                .volumes
                .or_default(volume.to_owned())
                .copies
                .entry(node)
                .or_default();
            copy.hostname = hostname;
            copy.state = CopyState::Unconfirmed;
            copy.left_by.clone_from(&own.users);
        }
    }

    fn adopt_record(&mut self, index: u64, volume: &str, former_homes: &[NodeId], record: &VolumeRecord) {
        let homes = Vec::from_iter(record.copies.iter().filter(|(_, copy)| !copy.users.is_empty()));
        let mut moved = Vec::new();
        if let ([from], [(_, to)]) = (former_homes, &homes[..]) {
            moved.extend(
                Group::around(&self.intent, [volume.to_owned()].into(), *from)
                    .slots
                    .into_keys(),
            );
            // A service with other volumes follows their records. One with binds follows a move, but no choice of a copy.
            let was_moved = record
                .copies
                .get(from)
                .is_none_or(|copy| copy.state == CopyState::Outdated);
            let follows = |spec: &model::ServiceSpec| {
                spec.run()
                    .mounts
                    .iter()
                    .all(|mount| mount.source.is_empty() || (was_moved && volumes::is_bind(&mount.source)))
            };
            moved.retain(|name| {
                to.users.contains_key(name) || self.service(name).is_ok_and(|service| follows(&service.spec))
            });
            self.rebind_projects(index, moved.iter(), &to.hostname);
        }
        self.register(index).volumes.insert(volume.to_owned(), record.clone());
        self.place_all(index, moved);
    }
}
