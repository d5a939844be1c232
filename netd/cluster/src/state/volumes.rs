//! Changes of the register of volumes.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Name, NodeId, ServiceSpec,
    register::{CopyState, Register, Users, VolumeCopy, VolumeRecord},
};

use super::{Applied, Cause, CommandRefusal, State, listed};
use crate::volumes::{self, Group, MAX_SLOTS, Use, VolumeChange};

impl State {
    pub(super) fn change_volumes(&mut self, index: u64, change: &VolumeChange) -> Result<Applied, CommandRefusal> {
        let before = self.intent.register().clone();
        match change {
            VolumeChange::Used { node, uses, unbound } => self.record_uses(index, *node, uses, unbound)?,
            VolumeChange::Found { node, volumes } => self.record_found(index, *node, volumes)?,
            VolumeChange::Missing { node, volumes, seen } => {
                for volume in volumes.iter().filter(|volume| {
                    before
                        .volumes
                        .get(*volume)
                        .is_some_and(|record| record.revision <= *seen)
                }) {
                    // A repeated move may leave the record's revision as it was.
                    if self.refuse_while_moving(volume).is_ok() {
                        self.edit_volume(index, volume, |record| _ = record.copies.remove(node));
                    }
                }
            }
            VolumeChange::Forget { volume, node } => {
                self.refuse_while_moving(volume)?;
                self.edit_volume(index, volume, |record| _ = record.copies.remove(node));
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
            VolumeChange::CancelMove { volume } if before.moves.contains_key(volume) => {
                _ = self.register(index).moves.remove(volume)
            }
            VolumeChange::CancelMove { .. } => {}
            VolumeChange::Inventory {
                node,
                unnamed,
                binds,
                unbound,
            } => self.record_inventory(index, *node, unnamed, binds, unbound)?,
        }
        if self.intent.revision != index {
            return Ok(Applied::Unchanged);
        }
        self.place_users(index, &before);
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
            let placed = self.intent.placements.get(&name).into_iter().flatten();
            let elsewhere = crate::placement::slots::all(placed.filter(|(at, _)| **at != node).map(|(_, slots)| slots));
            let is_there = |slot: &u32| {
                self.intent
                    .slots(&name, node)
                    .is_some_and(|there| there.contains(*slot))
            };
            let ended = self.ended_slots(&name);
            let problem = self
                .service(&name)?
                .problem
                .as_deref()
                .filter(|_| slots.is_empty() || !slots.iter().all(is_there));
            if problem.is_some()
                || slots
                    .iter()
                    .any(|slot| elsewhere.contains(*slot) && !ended.contains(*slot))
            {
                let why = problem
                    .and_then(|text| text.split(';').next())
                    .unwrap_or("the node is not active, or fails a rule of placement");
                let host = &self.node(node)?.hostname;
                return Err(CommandRefusal::conflict(
                    Cause::new("wrong_state", "service", &name),
                    format!("{name} could not run on {host}, so nothing was changed ({why})"),
                    format!("netctl node inspect {host}\nnetctl service inspect {name}"),
                ));
            }
        }
        Ok(())
    }

    /// The named volumes that the choice of one copy would take from `node`.
    pub fn chosen_with(&self, volume: &str, node: NodeId) -> BTreeSet<String> {
        let mut all = BTreeSet::from([volume.to_owned()]);
        for (name, slots) in self.slots_for_copy(volume, node).unwrap_or_default() {
            let names = slots
                .iter()
                .flat_map(|slot| self.uses_of(&name, *slot))
                .map(|used| used.volume);
            all.extend(
                names.filter(|name| !volumes::is_bind(name) && self.intent.register().volumes.contains_key(name)),
            );
        }
        all
    }

    pub(super) fn register(&mut self, index: u64) -> &mut Register {
        &mut self.change(index).fields.cluster.register
    }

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
            self.register(index).volumes.remove(volume);
            self.forget_unnamed(index, volume);
        } else {
            self.register(index).volumes.insert(volume.to_owned(), record);
        }
    }

    /// Places the services whose records differ from `before`, and those that wait.
    pub(super) fn place_users(&mut self, index: u64, before: &Register) {
        let records = before
            .volumes
            .diff(&self.intent.register().volumes)
            .flat_map(|(_, old, new)| [old, new])
            .flatten();
        let copies = records.flat_map(|record| record.copies.values());
        let names = BTreeSet::from_iter(
            copies
                .flat_map(|copy| copy.users.keys().chain(copy.left_by.keys()))
                .cloned(),
        );
        self.place_all(index, names);
        self.place_waiting(index);
    }

    pub(super) fn record_uses(
        &mut self,
        index: u64,
        node: NodeId,
        uses: &[Use],
        unbound: &BTreeSet<String>,
    ) -> Result<(), CommandRefusal> {
        self.node(node)?;
        for used in uses {
            if used.is_news(&self.intent, node) {
                self.edit_volume(index, &used.volume, |record| {
                    assign(record, used, node);
                    if let Some(copy) = record.copies.get_mut(&node).filter(|_| unbound.contains(&used.volume)) {
                        *copy = VolumeCopy::default();
                        copy.state = CopyState::Unbound;
                    }
                });
            }
        }
        Ok(())
    }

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
            self.edit_volume(index, volume, |record| _ = record.copies.entry(node).or_insert(copy));
        }
        Ok(())
    }

    /// Gives `node` the copy that its host had under a former id. The record keeps its revision, since no data changes.
    fn inherit_copy(&mut self, index: u64, volume: &str, node: NodeId) {
        let Some(mut record) = self.intent.register().volumes.get(volume).cloned() else {
            return;
        };
        let hostname = self.intent.nodes.get(&node).map(|node| &node.hostname);
        let is_free = record
            .copies
            .get(&node)
            .is_none_or(|copy| copy.users.is_empty() && copy.left_by.is_empty());
        let is_former = |id: &NodeId, copy: &mut VolumeCopy| {
            is_free && !self.intent.nodes.contains_key(id) && Some(&copy.hostname) == hostname
        };
        if let Some((_, copy)) = record.copies.extract_if(.., is_former).last() {
            record.copies.insert(node, copy);
            self.register(index).volumes.insert(volume.to_owned(), record);
        }
    }

    fn choose_copy(&mut self, index: u64, volume: &str, node: NodeId) -> Result<(), CommandRefusal> {
        let hostname = self.node(node)?.hostname.clone();
        self.refuse_while_moving(volume)?;
        let mut slots = self.slots_for_copy(volume, node)?;
        self.add_readers(volume, &mut slots);
        let mut uses = Vec::new();
        for (name, slots) in &slots {
            uses.extend(slots.iter().flat_map(|slot| self.uses_of(name, *slot)));
        }
        uses.iter()
            .try_for_each(|used| self.refuse_while_moving(&used.volume))?;
        let mut services = self.followers(volume, &slots);
        services.extend(slots.keys().cloned());
        self.rebind_projects(index, services.iter(), &hostname);
        // The slots of a removed service find the copy when it is created again.
        for (service, slots) in slots
            .into_iter()
            .filter(|(name, _)| !self.intent.services.contains_key(name))
        {
            uses.extend(slots.into_iter().map(|slot| Use {
                service: service.clone(),
                slot,
                volume: volume.to_owned(),
                writes: true,
            }));
        }
        self.edit_volume(index, volume, |record| {
            record.copies.entry(node).or_default().state = CopyState::Current
        });
        for used in uses {
            self.inherit_copy(index, &used.volume, node);
            let intent = self.intent();
            self.edit_volume(index, &used.volume, |record| {
                assign(record, &used, node);
                // The operator has confirmed that this host's copy is the one that it had under its former id.
                record.copies.retain(|id, copy| {
                    intent.nodes.contains_key(id) || copy.hostname != hostname || !copy.users.is_empty()
                });
            });
        }
        // A slot may be on another node although its record has not changed yet.
        self.place_all(index, services);
        Ok(())
    }

    /// Adds the other services' slots that only read the copy which these slots use.
    fn add_readers(&self, volume: &str, slots: &mut Users) {
        let writers = slots.clone();
        let copies = self
            .intent
            .register()
            .volumes
            .get(volume)
            .into_iter()
            .flat_map(|record| record.copies.values());
        let is_left = |copy: &&VolumeCopy| {
            writers
                .iter()
                .any(|(name, own)| copy.users.get(name).is_some_and(|there| there.is_subset(own)))
        };
        for (name, own) in copies.filter(is_left).flat_map(|copy| &copy.users) {
            let reads = |slot: &u32| {
                self.uses_of(name, *slot)
                    .iter()
                    .map(|used| (used.volume.as_str(), used.writes))
                    .eq([(volume, false)])
            };
            if own.iter().all(reads) {
                slots.entry(name.clone()).or_default().extend(own);
            }
        }
    }

    /// The services without any mount that are bound to the present node of these slots, as parts of their project.
    fn followers(&self, volume: &str, slots: &Users) -> Vec<Name> {
        let record = self.intent.register().volumes.get(volume);
        let homes = record
            .into_iter()
            .flat_map(|record| &record.copies)
            .filter(|(_, copy)| slots.keys().any(|name| copy.users.contains_key(name)));
        let all = homes.flat_map(|(node, _)| {
            Group::around(&self.intent, [volume.to_owned()].into(), *node)
                .slots
                .into_keys()
        });
        all.filter(|name| {
            self.service(name).is_ok_and(|service| {
                service.spec.run().mounts.iter().all(|mount| mount.source.is_empty())
                    && !volumes::has_unnamed(&self.intent, name, &service.spec)
            })
        })
        .collect()
    }

    /// The slots that have used this host's copy; else those of the only other copy in use; else each service's first.
    fn slots_for_copy(&self, volume: &str, node: NodeId) -> Result<Users, CommandRefusal> {
        let intent = &*self.intent;
        let record = intent.register().volumes.get(volume).cloned().unwrap_or_default();
        let hostname = &self.node(node)?.hostname;
        let own = record
            .copies
            .iter()
            .filter(|(id, copy)| **id == node || (!intent.nodes.contains_key(id) && copy.hostname == *hostname));
        if let Some(slots) = own
            .flat_map(|(_, copy)| [&copy.left_by, &copy.users])
            .find(|slots| !slots.is_empty())
        {
            return Ok(slots.clone());
        }
        let used = Vec::from_iter(record.copies.values().filter(|copy| !copy.users.is_empty()));
        match used[..] {
            [] => {
                let tracked = intent
                    .services
                    .iter()
                    .filter(|(name, service)| volumes::is_tracked(intent, name, &service.spec));
                let first = tracked.filter_map(|(name, service)| {
                    let mounts_it = |slot: &u32| self.uses_of(name, *slot).iter().any(|used| used.volume == volume);
                    Some((name.clone(), [(1..=service.spec.replicas).find(mounts_it)?].into()))
                });
                Ok(first.collect())
            }
            [only] => Ok(only.users.clone()),
            _ => Err(CommandRefusal::conflict(
                Cause::new("wrong_state", "volume", volume),
                format!(
                    "tasks use a volume {volume} on each of {}, so it is unclear which are to go to {hostname}",
                    listed(used.iter().map(|copy| copy.hostname.clone()).collect())
                ),
                format!("netctl volume move {volume} {hostname} --from NODE"),
            )),
        }
    }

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
        uses.iter()
            .try_for_each(|(used, _)| self.refuse_while_moving(&used.volume))?;
        let placed = crate::placement::slots::all(
            self.intent
                .placements
                .get(name)
                .into_iter()
                .flat_map(|placed| placed.values()),
        );
        for (used, node) in uses {
            // An earlier service of this name may have left other homes.
            let is_usable =
                volumes::copy(&self.intent, &used.volume, node).is_none_or(|copy| copy.state == CopyState::Current);
            if used.is_news(&self.intent, node) || (is_usable && !placed.contains(used.slot)) {
                self.edit_volume(index, &used.volume, |record| assign(record, &used, node));
            }
        }
        Ok(())
    }

    /// Leaves out the volumes that are on no node's disk.
    pub(super) fn uses_of(&self, name: &Name, slot: u32) -> Vec<Use> {
        let Some(service) = self.intent.services.get(name) else {
            return Vec::new();
        };
        let is_unbound = |record: &VolumeRecord| record.copies.values().all(|copy| copy.state == CopyState::Unbound);
        let mounts = volumes::of_slot(&self.intent, name, &service.spec, slot).into_iter();
        mounts
            .filter(|mount| {
                !self
                    .intent
                    .register()
                    .volumes
                    .get(&mount.source)
                    .is_some_and(is_unbound)
            })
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
            if rebind(&mut service.spec, hostname) {
                let pending = service.rollout.iter_mut().flat_map(|rollout| &mut rollout.pending);
                for older in pending.map(|pending| &mut pending.spec).chain(&mut service.previous) {
                    rebind(older, hostname);
                }
                service.changed = index;
                self.change(index).services.insert(name.clone(), service);
            }
        }
    }
}

fn rebind(spec: &mut ServiceSpec, hostname: &str) -> bool {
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

/// Makes the copy on `node` the slot's. Its former copy is left behind.
pub(super) fn assign(record: &mut VolumeRecord, used: &Use, node: NodeId) {
    let remove = |users: &mut Users| {
        let was_listed = users
            .get_mut(&used.service)
            .is_some_and(|slots| slots.remove(&used.slot));
        users.retain(|_, slots| !slots.is_empty());
        was_listed
    };
    for copy in record.copies.values_mut() {
        if remove(&mut copy.users) && used.writes && !volumes::is_bind(&used.volume) {
            copy.left_by.entry(used.service.clone()).or_default().insert(used.slot);
        }
    }
    let copy = record.copies.entry(node).or_default();
    remove(&mut copy.left_by);
    copy.state = CopyState::Current;
    copy.users.entry(used.service.clone()).or_default().insert(used.slot);
}
