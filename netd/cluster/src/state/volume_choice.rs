//! Applies `netctl volume use`, by which the operator chooses one node's copy of a volume for its tasks.
//!
//! [`super::volumes`] explains the terms.

use std::collections::BTreeSet;

use model::{
    Name, NodeId,
    register::{CopyState, Users},
};
use netd_util::shell::Word;

use super::{Cause, CommandRefusal, State, listed, volumes::assign};
use crate::{
    stored::Rules,
    volumes::{self, Group, Use},
};

impl State {
    /// Sends a volume's slots to its copy on `node`, for `netctl volume use`. No data is copied.
    pub(super) fn choose_copy(&mut self, index: u64, volume: &str, node: NodeId) -> Result<(), CommandRefusal> {
        let hostname = self.node(node)?.hostname.clone();
        self.refuse_while_moving(volume)?;

        let mut slots = self.slots_for_copy(volume, node)?;
        self.add_readers(volume, &mut slots);
        let mut uses = Vec::new();
        for (name, slots) in &slots {
            uses.extend(slots.iter().flat_map(|slot| self.uses_of(name, *slot)));
        }
        for used in &uses {
            self.refuse_while_moving(&used.volume)?;
        }

        let mut services = self.project_followers(volume, &slots);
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
            self.assign_chosen_copy(index, &used, node, &hostname);
            self.record_choice_for_removed(index, &used, node);
        }

        // A slot may be on another node although its record has not changed yet.
        self.place_all(index, services);
        Ok(())
    }

    /// Makes the copy on `node` the slot's. The operator thereby confirms that it is the copy which this host had under
    /// a former node id, so the unused entries of such ids go.
    fn assign_chosen_copy(&mut self, index: u64, used: &Use, node: NodeId, hostname: &str) {
        self.inherit_copy(index, &used.volume, node);
        let intent = self.intent();
        self.edit_volume(index, &used.volume, |record| {
            assign(record, used, node);
            record.copies.retain(|id, copy| {
                let is_of_former_id = !intent.nodes.contains_key(id) && copy.hostname == hostname;
                let is_obsolete = is_of_former_id && copy.users.is_empty();
                !is_obsolete
            });
        });
    }

    /// Adds the other services' slots that only read the copy which these slots use.
    fn add_readers(&self, volume: &str, slots: &mut Users) {
        let Some(record) = self.intent.register().volumes.get(volume) else {
            return;
        };

        let writers = slots.clone();
        for copy in record.copies.values() {
            let loses_writer = writers
                .iter()
                .any(|(name, moving)| copy.users.get(name).is_some_and(|users| users.is_subset(moving)));
            if !loses_writer {
                continue;
            }
            for (name, users) in &copy.users {
                if users.iter().all(|slot| self.only_reads(name, *slot, volume)) {
                    slots.entry(name.clone()).or_default().extend(users);
                }
            }
        }
    }

    /// Whether `volume` is the slot's only data, and is mounted read-only.
    fn only_reads(&self, name: &Name, slot: u32, volume: &str) -> bool {
        matches!(&self.uses_of(name, slot)[..], [used] if used.volume == volume && !used.writes)
    }

    /// The services without data that are bound to the present node of these slots, as parts of their Compose project.
    fn project_followers(&self, volume: &str, slots: &Users) -> Vec<Name> {
        let Some(record) = self.intent.register().volumes.get(volume) else {
            return Vec::new();
        };

        let mut followers = Vec::new();
        for (node, copy) in &record.copies {
            if slots.keys().any(|name| copy.users.contains_key(name)) {
                let group = Group::around(&self.intent, [volume.to_owned()].into(), *node);
                followers.extend(group.slots.into_keys().filter(|name| self.has_no_data(name)));
            }
        }
        followers
    }

    fn has_no_data(&self, name: &Name) -> bool {
        self.intent.services.get(name).is_some_and(|service| {
            service.spec.run().mounts.iter().all(|mount| mount.source.is_empty())
                && !volumes::has_unnamed(&self.intent, name, &service.spec)
        })
    }

    /// Decides which slots go to the copy on `node` when it is chosen.
    ///
    /// These are the slots that have used this host's copy and their successors.
    /// Failing that, they are the slots of the only copy in use. If no copy is in
    /// use, it is the first slot of each service that mounts the volume. Several copies in use are ambiguous.
    pub fn slots_for_copy(&self, volume: &str, node: NodeId) -> Result<Users, CommandRefusal> {
        let intent = &*self.intent;
        let mut record = intent.register().volumes.get(volume).cloned().unwrap_or_default();
        let hostname = &self.node(node)?.hostname;
        if Rules::of(intent).drops_former_users_of_copies {
            for copy in record.copies.values_mut() {
                self.drop_former_users(volume, &mut copy.users);
                self.drop_former_users(volume, &mut copy.left_by);
            }
        }

        let host_copies = record
            .copies
            .iter()
            .filter(|(id, copy)| **id == node || (!intent.nodes.contains_key(id) && copy.hostname == *hostname));
        if let Some(slots) = host_copies
            .flat_map(|(_, copy)| [&copy.left_by, &copy.users])
            .find(|slots| !slots.is_empty())
        {
            let mut slots = slots.clone();
            for successor in volumes::replica_files::successors_on_other_copy(intent, volume, node) {
                slots
                    .entry(successor.replica.service.clone())
                    .or_default()
                    .insert(successor.replica.slot);
            }
            return Ok(slots);
        }

        let used = Vec::from_iter(record.copies.values().filter(|copy| !copy.users.is_empty()));
        match used[..] {
            [] => Ok(self.first_slots_mounting(volume)),
            [only] => Ok(only.users.clone()),
            _ => Err(CommandRefusal::conflict(
                Cause::new("wrong_state", "volume", volume),
                format!(
                    "tasks use a volume {volume} on each of {}, so it is unclear which are to go to {hostname}",
                    listed(used.iter().map(|copy| copy.hostname.clone()).collect())
                ),
                format!("netctl volume move {} {} --from NODE", Word(volume), Word(&hostname)),
            )),
        }
    }

    /// Drops the slots that an update has taken off `volume`. Choosing a copy for them would take them from their new files.
    fn drop_former_users(&self, volume: &str, users: &mut Users) {
        users.retain(|name, slots| {
            if self.intent.services.contains_key(name) {
                slots.retain(|slot| self.uses_of(name, *slot).iter().any(|used| used.volume == volume));
            }
            !slots.is_empty()
        });
    }

    fn first_slots_mounting(&self, volume: &str) -> Users {
        let mut users = Users::new();
        for (name, service) in &self.intent.services {
            if !volumes::is_tracked(&self.intent, name, &service.spec) {
                continue;
            }
            let first = (1..=service.spec.replicas)
                .find(|slot| self.uses_of(name, *slot).iter().any(|used| used.volume == volume));
            if let Some(slot) = first {
                users.entry(name.clone()).or_default().insert(slot);
            }
        }
        users
    }

    /// Lists the named volumes whose copies on `node` would come into use if the operator chose that of `volume`.
    pub fn chosen_with(&self, volume: &str, node: NodeId) -> BTreeSet<String> {
        let mut all = BTreeSet::from([volume.to_owned()]);
        // An ambiguous choice takes nothing along: `choose_copy` refuses it.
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
}
