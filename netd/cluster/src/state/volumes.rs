//! Applies changes to the *register*, the replicated record of which nodes have each volume's data.
//!
//! The register lists one *copy* of a volume for each node that has it. A copy names the slots whose data it is
//! (`users`), and those that wrote to it and went on with another copy (`left_by`). A slot's *home* is the node whose
//! copy lists it as a user, and placement sends the slot there. An *unbound* copy is on a server or in memory, and
//! attracts no slot. See docs/design/volumes.md.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Name, NodeId, ServiceSpec,
    data_rules::{DataRules, MAX_SLOTS},
    reasons::problem_lines,
    register::{CopyState, Register, Users, VolumeCopy, VolumeRecord},
    replica_files::DirectoryWriter,
};
use netd_util::shell::Word;

use super::{Applied, Cause, CommandRefusal, State};
use crate::volumes::{self, Group, Use, VolumeChange};

impl State {
    /// Applies a change, and then places the services whose data it concerns.
    pub(super) fn change_volumes(&mut self, index: u64, change: &VolumeChange) -> Result<Applied, CommandRefusal> {
        let before = self.intent.register().clone();
        match change {
            VolumeChange::Used { node, uses, unbound } => self.record_uses(index, *node, uses, unbound)?,
            VolumeChange::Found { node, volumes } => self.record_found(index, *node, volumes)?,
            VolumeChange::Missing { node, volumes, seen } => {
                self.record_missing(index, *node, volumes, *seen, &before);
                self.forget_orphaned_files(index, *node, volumes, *seen);
            }
            VolumeChange::Forget { volume, node } => {
                self.refuse_while_moving(volume)?;
                self.remove_copy(index, volume, *node);
                self.forget_files(index, volume, *node);
            }
            VolumeChange::Choose { volume, node } => self.choose_copy(index, volume, *node)?,
            VolumeChange::Homes { service, slots } => self.set_homes(index, service, slots)?,
            VolumeChange::BeginMove {
                volume,
                volumes,
                from,
                to,
            } => self.begin_move(index, volume, volumes, *from, *to)?,
            VolumeChange::EndMove { volume, began, failure } => {
                self.end_move(index, volume, *began, failure.as_deref())
            }
            VolumeChange::CancelMove { volume } => {
                if before.moves.contains_key(volume) {
                    self.register_mut(index).moves.remove(volume);
                }
            }
            VolumeChange::Inventory {
                node,
                unnamed,
                binds,
                unbound,
            } => self.record_inventory(index, *node, unnamed, binds, unbound)?,
            VolumeChange::Writers { node, writers } => self.record_writers(index, *node, writers),
            VolumeChange::Examined { node, findings, seen } => self.record_findings(index, *node, findings, *seen),
            VolumeChange::Release {
                service,
                target,
                node,
                source,
            } => self.release_files(index, service, target, *node, source.as_deref())?,
        }

        if self.intent.revision != index {
            return Ok(Applied::Unchanged);
        }

        let spares_files = match change {
            VolumeChange::Inventory { .. }
            | VolumeChange::Examined { .. }
            | VolumeChange::Release { .. }
            | VolumeChange::Writers { .. } => true,
            VolumeChange::Missing { .. } => before.volumes == self.intent.register().volumes,
            _ => false,
        };
        if spares_files {
            self.follow_register(index, &before);
            if let VolumeChange::Release { service, .. } = change
                && self.waiting_services().contains(service)
            {
                // The user has asked for this service to go on.
                self.place(index, service);
            }
            self.place_sparing_files(index, self.users_of_changed_volumes(&before));
            self.place_sparing_files(index, self.waiting_services());
        } else {
            self.place_volume_users(index, &before);
        }
        Ok(Applied::Done)
    }

    /// Refuses a choice or a move after which a task could not run on its volume. Call it on a copy of the state.
    pub fn try_volume_change(mut self, change: &VolumeChange) -> Result<(), CommandRefusal> {
        let index = self.applied + 1;
        self.change_volumes(index, change)?;
        let (volume, node) = match change {
            VolumeChange::Choose { volume, node } => (volume, *node),
            VolumeChange::BeginMove { volume, to, .. } => {
                let end = VolumeChange::EndMove {
                    volume: volume.clone(),
                    began: index,
                    failure: None,
                };
                self.change_volumes(index, &end)?;
                (volume, *to)
            }
            _ => return Ok(()),
        };

        for (name, slots) in Group::around(&self.intent, [volume.clone()].into(), node).slots {
            self.check_slots_arrived(&name, &slots, node)?;
        }
        Ok(())
    }

    /// Checks that a service's `slots` have followed their data to `node`.
    fn check_slots_arrived(&self, name: &Name, slots: &BTreeSet<u32>, node: NodeId) -> Result<(), CommandRefusal> {
        let service = self.service(name)?;
        let on_node = self.intent.slots(name, node);
        let all_arrived =
            !slots.is_empty() && on_node.is_some_and(|on_node| slots.iter().all(|slot| on_node.contains(*slot)));

        let placed = self.intent.placements.get(name).into_iter().flatten();
        let elsewhere = model::intent::slots::union_all(placed.filter(|(id, _)| **id != node).map(|(_, slots)| slots));
        let ended = self.ended_slots(name);
        let runs_elsewhere = slots
            .iter()
            .any(|slot| elsewhere.contains(*slot) && !ended.contains(*slot));

        let why = match &service.problem {
            Some(problem) if !all_arrived => problem_lines::first_clause(problem),
            _ if runs_elsewhere => "the node is not active, or fails a rule of placement",
            _ => return Ok(()),
        };
        let host = &self.node(node)?.hostname;
        Err(CommandRefusal::conflict(
            Cause::new("wrong_state", "service", name),
            format!("{name} could not run on {host}, so nothing was changed ({why})"),
            format!("netctl node inspect {}\nnetctl service inspect {name}", Word(&host)),
        ))
    }

    pub(super) fn register_mut(&mut self, index: u64) -> &mut Register {
        &mut self.intent_mut(index).fields.cluster.register
    }

    /// Removes the copies that `node` did not find when the leader asked at the revision `asked_at`.
    fn record_missing(
        &mut self,
        index: u64,
        node: NodeId,
        missing: &BTreeSet<String>,
        asked_at: u64,
        register: &Register,
    ) {
        for volume in missing {
            // The node's answer is stale if the record has changed since the question. A repeated move may leave the
            // record's revision as it was, so moves need a check of their own.
            let is_unchanged = register
                .volumes
                .get(volume)
                .is_some_and(|record| record.revision <= asked_at);
            if is_unchanged && self.running_move_of(volume).is_none() {
                self.remove_copy(index, volume, node);
            }
        }
    }

    pub(super) fn remove_copy(&mut self, index: u64, volume: &str, node: NodeId) {
        self.edit_volume(index, volume, |record| {
            record.copies.remove(&node);
        });
    }

    /// Edits a volume's record. If that changes it, the record gets a new revision, or goes with its last copy.
    pub(super) fn edit_volume(&mut self, index: u64, volume: &str, edit: impl FnOnce(&mut VolumeRecord)) {
        let before = self.intent.register().volumes.get(volume).cloned().unwrap_or_default();
        let mut record = before.clone();
        edit(&mut record);
        if record == before {
            return;
        }

        record.revision = index;
        for (id, copy) in &mut record.copies {
            copy.hostname = volumes::hostname(&self.intent, *id, copy).to_owned();
        }
        if record.copies.is_empty() {
            self.register_mut(index).volumes.remove(volume);
            self.forget_unnamed(index, volume);
        } else {
            self.register_mut(index).volumes.insert(volume.to_owned(), record);
        }
    }

    /// Places the services whose records differ from `before`, and those that wait.
    pub(super) fn place_volume_users(&mut self, index: u64, before: &Register) {
        self.follow_register(index, before);
        self.place_all(index, self.users_of_changed_volumes(before));
        self.place_waiting(index);
    }

    fn users_of_changed_volumes(&self, before: &Register) -> BTreeSet<Name> {
        let records = before
            .volumes
            .diff(&self.intent.register().volumes)
            .flat_map(|(_, old, new)| [old, new])
            .flatten();
        let copies = records.flat_map(|record| record.copies.values());
        BTreeSet::from_iter(
            copies
                .flat_map(|copy| copy.users.keys().chain(copy.left_by.keys()))
                .cloned(),
        )
    }

    /// Records that tasks have started with these volumes on `node`.
    pub(super) fn record_uses(
        &mut self,
        index: u64,
        node: NodeId,
        uses: &[Use],
        unbound: &BTreeSet<String>,
    ) -> Result<(), CommandRefusal> {
        self.node(node)?;
        let writers = self.writers_of_new_copy();
        for used in uses {
            if used.changes_register(&self.intent, node) {
                self.edit_volume(index, &used.volume, |record| {
                    if writers.is_some() && !volumes::is_bind(&used.volume) && !record.copies.contains_key(&node) {
                        record.copies.entry(node).or_default().writers.clone_from(&writers);
                    }
                    assign(record, used, node);
                    if unbound.contains(&used.volume)
                        && let Some(copy) = record.copies.get_mut(&node)
                    {
                        *copy = VolumeCopy::default();
                        copy.state = CopyState::Unbound;
                    }
                });
            }
        }
        Ok(())
    }

    /// Adds the copies that a node reports. Those of a confined worker stay unconfirmed, so that its claim attracts
    /// no task.
    fn record_found(&mut self, index: u64, node: NodeId, found: &BTreeSet<String>) -> Result<(), CommandRefusal> {
        self.node(node)?;
        let is_confined = self.intent.is_confined(node);
        for volume in found {
            if !is_confined {
                self.inherit_copy(index, volume, node);
            }

            let mut copy = VolumeCopy::default();
            copy.state = if is_confined {
                CopyState::Unconfirmed
            } else {
                CopyState::Current
            };
            copy.writers = self.writers_of_new_copy();
            self.edit_volume(index, volume, |record| {
                record.copies.entry(node).or_insert(copy);
            });
        }
        Ok(())
    }

    /// Until its node reports otherwise, a copy counts as begun by a job. No replica then leaves its files for it.
    fn writers_of_new_copy(&self) -> Option<Vec<DirectoryWriter>> {
        DataRules::can_hold_in_full(&self.intent.fields.cluster).then(Vec::new)
    }

    /// Each record keeps its revision, since no data changes. After a restore, a survivor's record must still be newer.
    fn record_writers(&mut self, index: u64, node: NodeId, by_volume: &BTreeMap<String, Option<Vec<DirectoryWriter>>>) {
        for (volume, writers) in by_volume {
            if let Some(mut record) = self.intent.register().volumes.get(volume).cloned()
                && let Some(copy) = record.copies.get_mut(&node).filter(|copy| copy.writers != *writers)
            {
                copy.writers.clone_from(writers);
                self.register_mut(index).volumes.insert(volume.clone(), record);
            }
        }
    }

    /// Gives `node` the copy that its host had under a former id. The record keeps its revision, since no data changes.
    pub(super) fn inherit_copy(&mut self, index: u64, volume: &str, node: NodeId) {
        let Some(mut record) = self.intent.register().volumes.get(volume).cloned() else {
            return;
        };
        let hostname = self.intent.nodes.get(&node).map(|node| &node.hostname);
        let is_free = record
            .copies
            .get(&node)
            .is_none_or(|copy| copy.users.is_empty() && copy.left_by.is_empty());
        if !is_free {
            return;
        }

        let is_former = |id: &NodeId, copy: &mut VolumeCopy| {
            !self.intent.nodes.contains_key(id) && Some(&copy.hostname) == hostname
        };
        if let Some((_, copy)) = record.copies.extract_if(.., is_former).last() {
            record.copies.insert(node, copy);
            self.register_mut(index).volumes.insert(volume.to_owned(), record);
        }
    }

    /// Records which node has each slot's data, for `netctl import swarm`.
    fn set_homes(&mut self, index: u64, name: &Name, homes: &BTreeMap<u32, NodeId>) -> Result<(), CommandRefusal> {
        self.service(name)?;
        let mut uses = Vec::new();
        for (slot, node) in homes {
            self.node(*node)?;
            if !(1..=MAX_SLOTS).contains(slot) {
                return Err(CommandRefusal::invalid(
                    format!("the slot {slot} is not between 1 and {MAX_SLOTS}"),
                    "leave it out",
                ));
            }
            uses.extend(self.uses_of(name, *slot).into_iter().map(|used| (used, *node)));
        }
        for (used, _) in &uses {
            self.refuse_while_moving(&used.volume)?;
        }

        let placed = self.placed_slots(name);
        for (used, node) in uses {
            // An earlier service of this name may have left other homes. `changes_register` would keep those until the
            // slot runs on `node`, so a slot that is not placed yet is assigned regardless.
            let is_usable = volumes::find_copy(&self.intent, &used.volume, node)
                .is_none_or(|copy| copy.state == CopyState::Current);
            if used.changes_register(&self.intent, node) || (is_usable && !placed.contains(used.slot)) {
                self.edit_volume(index, &used.volume, |record| assign(record, &used, node));
            }
        }
        Ok(())
    }

    /// Lists the volumes and binds that hold a slot's data. Leaves out those that are on no node's disk.
    pub(super) fn uses_of(&self, name: &Name, slot: u32) -> Vec<Use> {
        let Some(service) = self.intent.services.get(name) else {
            return Vec::new();
        };

        let records = &self.intent.register().volumes;
        let is_unbound = |record: &VolumeRecord| record.copies.values().all(|copy| copy.state == CopyState::Unbound);
        let mounts = volumes::slot_mounts(&self.intent, name, &service.spec, slot).into_iter();
        mounts
            .filter(|mount| !records.get(&mount.source).is_some_and(is_unbound))
            .map(|mount| Use {
                service: name.clone(),
                slot,
                volume: mount.source,
                writes: mount.writes,
            })
            .collect()
    }

    /// Rewrites the label and the constraint by which netctl has bound these services to a host. That replaces no task.
    pub(super) fn rebind_projects<'a>(&mut self, index: u64, names: impl Iterator<Item = &'a Name>, hostname: &str) {
        for name in names {
            let Some(mut service) = self.intent.services.get(name).cloned() else {
                continue;
            };
            if rebind_spec(&mut service.spec, hostname) {
                let pending = service.rollout.iter_mut().flat_map(|rollout| &mut rollout.pending);
                for older in pending.map(|pending| &mut pending.spec).chain(&mut service.previous) {
                    rebind_spec(older, hostname);
                }
                service.changed = index;
                self.intent_mut(index).services.insert(name.clone(), service);
            }
        }
    }
}

/// Binds a specification to `hostname`. Returns `false`, without a change, unless netctl has bound it to another host.
fn rebind_spec(spec: &mut ServiceSpec, hostname: &str) -> bool {
    let Some(home) = spec
        .labels
        .get_mut(ServiceSpec::HOME_LABEL)
        .filter(|home| *home != hostname)
    else {
        return false;
    };

    // netctl's constraint comes after those of the file.
    let old = format!("node.hostname=={home}");
    let Some(constraint) = spec
        .placement
        .constraints
        .iter_mut()
        .rfind(|rule| rule.eq_ignore_ascii_case(&old))
    else {
        return false;
    };

    *constraint = format!("node.hostname=={hostname}");
    *home = hostname.to_owned();
    true
}

/// Removes a slot from a list of users. Returns whether it was listed.
fn remove_user(users: &mut Users, used: &Use) -> bool {
    let was_listed = users
        .get_mut(&used.service)
        .is_some_and(|slots| slots.remove(&used.slot));
    users.retain(|_, slots| !slots.is_empty());
    was_listed
}

/// Makes the copy on `node` the slot's. Its former copy is left behind.
pub(super) fn assign(record: &mut VolumeRecord, used: &Use, node: NodeId) {
    for copy in record.copies.values_mut() {
        let was_user = remove_user(&mut copy.users, used);
        if was_user && used.writes && !volumes::is_bind(&used.volume) {
            copy.left_by.entry(used.service.clone()).or_default().insert(used.slot);
        }
    }

    let copy = record.copies.entry(node).or_default();
    remove_user(&mut copy.left_by, used);
    copy.state = CopyState::Current;
    copy.users.entry(used.service.clone()).or_default().insert(used.slot);
}
