//! Records the moves of volumes between nodes.
//!
//! A volume moves together with its [`Group`]: the slots that use it, and their other volumes. One log entry begins
//! the move and stops these tasks. The leader then copies the data, and a second entry ends the move. The source's
//! copy is current until that entry, and the target's after it. See "Moves" in docs/design/volumes.md.

use std::collections::BTreeSet;

use model::{
    Name, NodeId,
    data_rules::MAX_SLOTS,
    intent::{Placed, SlotSet, slots},
    register::{CopyState, VolumeMove},
    spec::Mode,
};
use netd_util::shell::Word;

use super::{Cause, CommandRefusal, State, volumes::assign};
use crate::{
    stored::Rules,
    volumes::{self, Group},
};

/// The reason for a failed move is cut to this length.
const MAX_FAILURE_CHARS: usize = 1000;

impl State {
    /// Returns the name of the move that is copying `volume`, if any. Failed moves stay listed, but do not count.
    pub(super) fn running_move_of(&self, volume: &str) -> Option<&str> {
        let mut moves = self.intent.register().moves.iter();
        let (name, _) =
            moves.find(|(_, volume_move)| volume_move.failure.is_none() && volume_move.volumes.contains(volume))?;
        Some(name.as_str())
    }

    /// Refuses a change of a volume that is part of a running move.
    pub(super) fn refuse_while_moving(&self, volume: &str) -> Result<(), CommandRefusal> {
        match self.running_move_of(volume) {
            Some(move_name) => Err(CommandRefusal::conflict(
                Cause::new("wrong_state", "volume", volume),
                format!("the volume {volume} is being moved"),
                format!(
                    "wait for that, or end it: netctl volume move {} --cancel",
                    Word(&move_name)
                ),
            )),
            None => Ok(()),
        }
    }

    /// Begins to move `group_volumes`. The move is named after `volume`, the one that the user gave.
    pub(super) fn begin_move(
        &mut self,
        index: u64,
        volume: &str,
        group_volumes: &BTreeSet<String>,
        from: NodeId,
        to: NodeId,
    ) -> Result<(), CommandRefusal> {
        self.node(from)?;
        let target = &self.node(to)?.hostname;
        let group = Group::around(&self.intent, group_volumes.clone(), from);
        let on_target = Group::around(&self.intent, group_volumes.clone(), to);
        if let Some(name) = on_target.slots.keys().next() {
            let has_copy = group_volumes
                .iter()
                .any(|volume| volumes::find_copy(&self.intent, volume, to).is_some());
            let is_updating = self
                .service(name)?
                .rollout
                .as_ref()
                .is_some_and(|rollout| rollout.is_open());
            if is_updating && !has_copy && Rules::of(&self.intent).refuses_move_during_update {
                return Err(CommandRefusal::conflict(
                    Cause::new("in_use", "volume", volume),
                    format!("{name} is being updated on {target}, and could start there on an unfinished copy"),
                    format!("undo the update, move the volume, and update again: netctl service rollback {name}"),
                ));
            }

            let message = format!("{name} has data of its own under the same name on {target}");
            return Err(CommandRefusal::conflict(
                Cause::new("in_use", "volume", volume),
                message,
                "choose another node",
            ));
        }

        for volume in group_volumes {
            self.check_source_copy(volume, from, to)?;
        }
        for name in group.slots.keys() {
            self.check_movable(name, volume, from)?;
        }

        for volume in group_volumes {
            self.edit_volume(index, volume, |record| {
                record.copies.entry(from).or_default().state = CopyState::Current;
                record.copies.remove(&to);
                record.copies.entry(to).or_default().state = CopyState::Incoming;
            });
        }
        self.assign_group(index, &group, from);

        // This move replaces the failed ones that had any of its volumes.
        let moves = &mut self.register_mut(index).moves;
        for (move_name, _) in moves
            .clone()
            .iter()
            .filter(|(_, failed)| !failed.volumes.is_disjoint(group_volumes))
        {
            moves.remove(move_name);
        }
        moves.insert(
            volume.to_owned(),
            VolumeMove::new(from, to, group_volumes.clone(), index),
        );
        Ok(())
    }

    /// Refuses to move a copy that is moving already, that lacks the current data, or onto itself.
    fn check_source_copy(&self, volume: &str, from: NodeId, to: NodeId) -> Result<(), CommandRefusal> {
        self.refuse_while_moving(volume)?;
        let source = volumes::find_copy(&self.intent, volume, from);
        let is_stale = source.is_some_and(|copy| matches!(copy.state, CopyState::Incoming | CopyState::Outdated));
        if from == to || is_stale {
            let message = format!("that copy of {volume} is not the current one");
            return Err(CommandRefusal::conflict(
                Cause::new("wrong_state", "volume", volume),
                message,
                "netctl volume ls",
            ));
        }
        Ok(())
    }

    /// Refuses the move if the service `name` cannot follow its data.
    fn check_movable(&self, name: &Name, volume: &str, from: NodeId) -> Result<(), CommandRefusal> {
        let service = self.service(name)?;
        let spec = &service.spec;
        let (why, hint) = if spec.mode == Mode::Global || spec.replicas > MAX_SLOTS {
            (
                "uses each node's own copy",
                "remove that service or its mount first".to_owned(),
            )
        } else if spec.runner.is_some() {
            (
                "has another runner than netd-run",
                format!("copy the files yourself, then: netctl volume use {} NODE", Word(volume)),
            )
        } else if spec.job.is_some() && self.intent.slots(name, from).is_some() {
            (
                "is a job that would lose its work",
                format!("wait for its end: netctl service ps {name}"),
            )
        } else if service
            .rollout
            .as_ref()
            .is_some_and(|rollout| !rollout.surge.is_empty())
        {
            (
                "is being updated",
                format!("wait for that, or: netctl service rollback {name}"),
            )
        } else {
            return Ok(());
        };

        let message = format!("the volume {volume} cannot move, since {name} {why}");
        Err(CommandRefusal::conflict(
            Cause::new("in_use", "volume", volume),
            message,
            hint,
        ))
    }

    /// Ends the move that began at the revision `began`; the end of an earlier attempt is ignored.
    ///
    /// On success the group's slots go to the target. A failed move stays listed with its reason.
    pub(super) fn end_move(&mut self, index: u64, volume: &str, began: u64, failure: Option<&str>) {
        let volume_move = self.intent.register().moves.get(volume);
        let Some(mut volume_move) = volume_move
            .filter(|volume_move| volume_move.revision == began && volume_move.failure.is_none())
            .cloned()
        else {
            return;
        };
        let VolumeMove { from, to, .. } = volume_move;

        // A volume that has joined the group during the move was not copied, so its tasks would lose it.
        let group = Group::around(&self.intent, volume_move.volumes.clone(), from);
        let has_grown = group
            .volumes
            .difference(&volume_move.volumes)
            .any(|other| volumes::find_copy(&self.intent, other, from).is_some());
        let failure = match failure {
            None if self.node(to).is_err() => Some("the target has left the cluster"),
            None if has_grown => Some("its tasks have got another volume meanwhile"),
            reported => reported,
        };
        if let Some(failure) = failure {
            volume_move.failure = Some(format!("{failure:.MAX_FAILURE_CHARS$}"));
            self.register_mut(index).moves.insert(volume.to_owned(), volume_move);
            return;
        }

        self.register_mut(index).moves.remove(volume);
        for volume in &volume_move.volumes {
            self.edit_volume(index, volume, |record| {
                let source = record.copies.entry(from).or_default();
                let moved = std::mem::take(source);
                source.hostname.clone_from(&moved.hostname);
                source.state = CopyState::Outdated;
                record.copies.insert(to, moved);
            });
        }

        self.assign_group(index, &group, to);
        let hostname = self.node(to).map(|node| node.hostname.clone()).unwrap_or_default();
        self.rebind_projects(index, group.slots.keys(), &hostname);
        for (name, slots) in &group.slots {
            self.unplace_stopped(index, name, from, &slots.iter().copied().collect());
        }
        self.place_all(index, group.slots.into_keys());
    }

    /// Makes the copies on `node` those of the group's slots. This also covers binds, and uses that are not
    /// recorded yet.
    fn assign_group(&mut self, index: u64, group: &Group, node: NodeId) {
        for (name, slots) in &group.slots {
            for used in Vec::from_iter(slots.iter().flat_map(|slot| self.uses_of(name, *slot))) {
                let is_known = group.volumes.contains(&used.volume)
                    && volumes::find_copy(&self.intent, &used.volume, node).is_some();
                if is_known || volumes::is_bind(&used.volume) {
                    self.edit_volume(index, &used.volume, |record| assign(record, &used, node));
                }
            }
        }
    }

    /// Takes the slots that have stopped for a move off the source `node` at once.
    ///
    /// Placement would keep them there as leaving slots, and those that may run only once would then end for good.
    fn unplace_stopped(&mut self, index: u64, name: &Name, node: NodeId, stopped: &SlotSet) {
        let remove_stopped = |placed: &mut Placed| {
            if let Some(on_node) = placed.get_mut(&node) {
                *on_node = slots::minus(on_node, stopped);
            }
        };
        self.edit_placed(index, name, remove_stopped);
        self.edit_leaving(index, name, remove_stopped);
    }
}
