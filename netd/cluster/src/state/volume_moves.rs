//! Moves of volumes in the log. The source is current until the one entry that ends the move, and the target after it.

use std::collections::BTreeSet;

use model::{
    Name, NodeId,
    intent::{Placed, SlotSet},
    register::{CopyState, VolumeMove},
    spec::Mode,
};

use super::{Cause, CommandRefusal, State, graceful_move, volumes::assign};
use crate::volumes::{self, Group};

impl State {
    pub(super) fn refuse_while_moving(&self, volume: &str) -> Result<(), CommandRefusal> {
        let mut moves = self.intent.register().moves.iter();
        match moves.find(|(_, open)| open.failure.is_none() && open.volumes.contains(volume)) {
            Some((named, _)) => Err(CommandRefusal::conflict(
                Cause::new("wrong_state", "volume", volume),
                format!("the volume {volume} is being moved"),
                format!("wait for that, or end it: netctl volume move {named} --cancel"),
            )),
            None => Ok(()),
        }
    }

    pub(super) fn begin_move(
        &mut self,
        index: u64,
        volume: &str,
        all: &BTreeSet<String>,
        from: NodeId,
        to: NodeId,
    ) -> Result<(), CommandRefusal> {
        self.node(from)?;
        let target = &self.node(to)?.hostname;
        let group = Group::around(&self.intent, all.clone(), from);
        let there = Group::around(&self.intent, all.clone(), to);
        if let Some(name) = there.slots.keys().next() {
            let message = format!("{name} has data of its own under the same name on {target}");
            return Err(CommandRefusal::conflict(
                Cause::new("in_use", "volume", volume),
                message,
                "choose another node",
            ));
        }
        for volume in all {
            self.refuse_while_moving(volume)?;
            if from == to
                || volumes::copy(&self.intent, volume, from)
                    .is_some_and(|copy| matches!(copy.state, CopyState::Incoming | CopyState::Outdated))
            {
                let message = format!("that copy of {volume} is not the current one");
                return Err(CommandRefusal::conflict(
                    Cause::new("wrong_state", "volume", volume),
                    message,
                    "netctl volume ls",
                ));
            }
        }
        group
            .slots
            .keys()
            .try_for_each(|name| self.check_movable(name, volume, from))?;
        for volume in all {
            self.edit_volume(index, volume, |record| {
                record.copies.entry(from).or_default().state = CopyState::Current;
                record.copies.remove(&to);
                record.copies.entry(to).or_default().state = CopyState::Incoming;
            });
        }
        self.assign_group(index, &group, from);
        let moves = &mut self.register(index).moves;
        for (named, _) in moves
            .clone()
            .iter()
            .filter(|(_, failed)| !failed.volumes.is_disjoint(all))
        {
            moves.remove(named);
        }
        moves.insert(volume.to_owned(), VolumeMove::new(from, to, all.clone(), index));
        Ok(())
    }

    fn check_movable(&self, name: &Name, volume: &str, from: NodeId) -> Result<(), CommandRefusal> {
        let service = self.service(name)?;
        let spec = &service.spec;
        let (why, hint) = if spec.mode == Mode::Global || spec.replicas > volumes::MAX_SLOTS {
            (
                "uses each node's own copy",
                "remove that service or its mount first".to_owned(),
            )
        } else if spec.runner.is_some() {
            (
                "has another runner than netd-run",
                format!("copy the files yourself, then: netctl volume use {volume} NODE"),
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

    pub(super) fn end_move(&mut self, index: u64, volume: &str, began: u64, failure: Option<&str>) {
        let open = self.intent.register().moves.get(volume);
        let Some(mut open) = open
            .filter(|open| open.revision == began && open.failure.is_none())
            .cloned()
        else {
            return;
        };
        let (from, to) = (open.from, open.to);
        let group = Group::around(&self.intent, open.volumes.clone(), from);
        let has_grown = group
            .volumes
            .difference(&open.volumes)
            .any(|other| volumes::copy(&self.intent, other, from).is_some());
        let failure = failure
            .or(self.node(to).is_err().then_some("the target has left the cluster"))
            .or(has_grown.then_some("its tasks have got another volume meanwhile"));
        if let Some(failure) = failure {
            open.failure = Some(format!("{failure:.1000}"));
            self.register(index).moves.insert(volume.to_owned(), open);
            return;
        }
        self.register(index).moves.remove(volume);
        for volume in &open.volumes {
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
            self.take_stopped(index, name, from, &slots.iter().copied().collect());
        }
        self.place_all(index, group.slots.into_keys());
    }

    /// Also covers binds, and uses that are not recorded yet.
    fn assign_group(&mut self, index: u64, group: &Group, node: NodeId) {
        for (name, slots) in &group.slots {
            for used in Vec::from_iter(slots.iter().flat_map(|slot| self.uses_of(name, *slot))) {
                let is_known =
                    group.volumes.contains(&used.volume) && volumes::copy(&self.intent, &used.volume, node).is_some();
                if is_known || volumes::is_bind(&used.volume) {
                    self.edit_volume(index, &used.volume, |record| assign(record, &used, node));
                }
            }
        }
    }

    /// These tasks have stopped for the move. As leaving slots, those that may run only once would end for good.
    fn take_stopped(&mut self, index: u64, name: &Name, node: NodeId, stopped: &SlotSet) {
        let both =
            [&self.intent.placements, &self.intent.leaving].map(|map| map.get(name).cloned().unwrap_or_default());
        let [placed, leaving] = both.map(|before| {
            let mut now = Placed::clone(&before);
            now.entry(node)
                .and_modify(|slots| *slots = crate::placement::slots::minus(slots, stopped));
            self.count(&before, &now, self.reserve(name));
            now
        });
        graceful_move::put(self, index, |i| &i.placements, |i| &mut i.placements, name, placed);
        graceful_move::put(self, index, |i| &i.leaving, |i| &mut i.leaving, name, leaving);
    }
}
