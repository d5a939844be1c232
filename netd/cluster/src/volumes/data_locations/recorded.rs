//! The rules of placement that read the record of replicas' files.
//!
//! They apply to a slot that no copy in the register lists: its task has only just been placed, an update has changed
//! its mounts, or it succeeds a replica of another service.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Intent, Name, NodeId, STACK_LABEL, ServiceSpec,
    data_rules::DataRules,
    data_sharing::{Program, has_share_label},
    handover::is_nested,
    intent::{Service, SlotSet},
    register::CopyState,
    replica_files::FilesState,
    spec::{Mount, MountKind},
    storage::writes_data,
};

use super::{DataLocation, NOWHERE, Seeder, Slot, waits::Wait};
use crate::{
    placement::Filter,
    stored::Rules,
    volumes::{
        mounts::{contains_slot, copies, is_bind, old_and_new_mounts},
        replica_files::{Entry, all_entries, is_recorded, mounts_by_spec, stack_entries, stack_of, stays_with},
        unnamed::unnamed_of_slot,
    },
};

/// The part of the record that can decide where a service's slots go.
#[derive(Default)]
pub(super) struct RecordedData<'a> {
    /// The service's own files, by slot.
    own: BTreeMap<u32, Vec<Entry<'a>>>,
    of_predecessors: Vec<Entry<'a>>,
    /// Whether some of those are from a global service with this one's name.
    was_global: bool,
    /// The files on which the stack's replicated services have run, by slot and source.
    numbered: BTreeMap<(u32, &'a str), Entry<'a>>,
    /// All files of the stack, by node and source.
    by_location: BTreeMap<(NodeId, &'a str), Vec<Entry<'a>>>,
    /// The same, by slot and source. A global service's files fit any slot, and are listed under `None`.
    by_slot: BTreeMap<(Option<u32>, &'a str), Vec<Entry<'a>>>,
}

impl<'a> RecordedData<'a> {
    pub(super) fn read(intent: &'a Intent, name: &Name, service: &Service) -> RecordedData<'a> {
        let spec = &service.spec;
        let mut data = RecordedData::default();
        if !is_recorded(spec) || DataRules::of(intent, spec) == DataRules::Move {
            return data;
        }

        for entry in stack_entries(intent, stack_of(spec), name) {
            let slot = (!entry.files.is_global).then_some(entry.replica.slot);
            data.by_slot.entry((slot, &entry.files.source)).or_default().push(entry);
            data.by_location.entry(entry.location()).or_default().push(entry);

            // The register deals with removed nodes, since it also notices when their hosts return.
            let is_on_member = intent.nodes.contains_key(&entry.files.node);
            if !is_on_member || !stays_with(intent, spec, &entry.files.source) {
                continue;
            }

            data.add_numbered(entry);
            if !entry.is_protected() {
                continue;
            }
            if entry.is_of_predecessor(intent, name, spec) {
                data.of_predecessors.push(entry);
                data.was_global |= entry.files.is_global && entry.replica.service == *name;
            } else if entry.replica.service == *name && ties_replica_to_node(intent, service, &entry) {
                data.own.entry(entry.replica.slot).or_default().push(entry);
            }
        }
        data
    }

    /// Files that a replica has left count only if no replica with that number has the source now.
    fn add_numbered(&mut self, entry: Entry<'a>) {
        let key = (entry.replica.slot, entry.files.source.as_str());
        let counts = match entry.files.state {
            FilesState::Current | FilesState::Orphaned => true,
            FilesState::Left => self.numbered.get(&key).is_none_or(|known| !known.is_protected()),
            _ => false,
        };
        if counts && !entry.files.is_global {
            self.numbered.insert(key, entry);
        }
    }

    pub(super) fn entries_for_slot(&self, slot: u32, source: &'a str) -> impl Iterator<Item = &Entry<'a>> {
        [(Some(slot), source), (None, source)]
            .into_iter()
            .filter_map(|key| self.by_slot.get(&key))
            .flatten()
    }

    pub(super) fn entries_at(&self, location: &DataLocation<'a>) -> impl Iterator<Item = &Entry<'a>> {
        self.entries_in((location.node, location.volume))
    }

    /// Lists the stack's entries for a directory, given as its node and source.
    pub(super) fn entries_in(&self, directory: (NodeId, &'a str)) -> impl Iterator<Item = &Entry<'a>> {
        self.by_location.get(&directory).into_iter().flatten()
    }

    pub(super) fn entries_on(&self, node: NodeId) -> impl Iterator<Item = &Entry<'a>> {
        let from_node = self.by_location.range((node, "")..);
        from_node
            .take_while(move |((holder, _), _)| *holder == node)
            .flat_map(|(_, entries)| entries)
    }

    pub(super) fn has_own_files(&self) -> bool {
        !self.own.is_empty()
    }

    /// Lists the slots that their own files tie to a node, each with that node.
    pub(super) fn nodes_of_slots(&self) -> impl Iterator<Item = (u32, NodeId)> {
        self.own
            .values()
            .flatten()
            .map(|entry| (entry.replica.slot, entry.files.node))
    }

    /// Lists the nodes on which predecessors have had the files that `slot` mounts, under its number.
    pub(super) fn nodes_of_predecessors(&self, slot: &Slot) -> impl Iterator<Item = NodeId> {
        self.of_predecessors
            .iter()
            .filter(|entry| entry.replica.slot == slot.number && !entry.files.is_global)
            .filter(|entry| slot.mounts_source(&entry.files.source))
            .map(|entry| entry.files.node)
    }

    /// Whether any of the files can decide where `slot` goes.
    pub(super) fn concerns(&self, slot: &Slot) -> bool {
        self.own.contains_key(&slot.number)
            || self
                .of_predecessors
                .iter()
                .any(|entry| slot.mounts_source(&entry.files.source))
    }
}

/// Whether a replica of `service` must run on the node of these files, which are its own.
///
/// Only rule 2 ties it to a source that it has dropped, or to one that is named after the node.
fn ties_replica_to_node(intent: &Intent, service: &Service, entry: &Entry<'_>) -> bool {
    DataRules::of(intent, &service.spec) == DataRules::Stay
        || old_and_new_mounts(intent, &entry.replica.service, service, entry.replica.slot)
            .iter()
            .any(|mount| mount.source == entry.files.source)
}

impl Slot {
    pub(super) fn mounts_source(&self, source: &str) -> bool {
        self.mounts.iter().any(|mount| mount.source == source)
    }
}

/// Returns the nodes on which another stack writes to a source that a task of `spec` would write to.
///
/// Outside stacks, a service with the same program counts as another stack for its binds.
pub(super) fn nodes_of_other_stacks(intent: &Intent, name: &Name, spec: &ServiceSpec) -> BTreeSet<NodeId> {
    let stack = stack_of(spec);
    if (stack.is_empty() && !Rules::of(intent).separates_services_without_stack)
        || spec.job.is_some()
        || has_share_label(spec)
    {
        return BTreeSet::new();
    }

    // An external volume lacks the stack's label. A file that names one asks for files that others have made.
    let is_external = |mount: &Mount| mount.kind == MountKind::Volume && !mount.labels.contains_key(STACK_LABEL);
    let written = spec
        .run()
        .mounts
        .iter()
        .filter(|mount| writes_data(mount) && !is_external(mount));
    let sources = BTreeSet::from_iter(
        written
            .map(|mount| &mount.source)
            .filter(|source| stays_with(intent, spec, source)),
    );

    let mut nodes = BTreeSet::new();
    for entry in all_entries(intent).filter(|entry| sources.contains(&entry.files.source)) {
        let is_of_other_stack = match stack {
            "" => entry.replica.stack.is_empty() && entry.replica.service != *name && is_bind(&entry.files.source),
            _ => !entry.replica.stack.is_empty() && entry.replica.stack != stack,
        };
        if is_of_other_stack
            && entry.is_protected()
            && entry.is_specified(intent)
            && let Some(other) = entry.service(intent)
        {
            // An identical service is this one under its stack's former name. Elsewhere the new one would start empty,
            // while on this node it waits until the old one is removed.
            let has_same_program = Program::of(&other.spec) == Program::of(spec);
            let is_identical = has_same_program && other.spec.env == spec.env;
            let is_sidecar = stack.is_empty() && !has_same_program;
            if !is_identical && !is_sidecar && !has_share_label(&other.spec) {
                nodes.insert(entry.files.node);
            }
        }
    }
    nodes
}

impl<'a> Seeder<'a> {
    /// Returns the slot's node or the reason why it waits, or `None` if the record does not decide.
    pub(super) fn place_by_record(&self, slot: &Slot) -> Option<Result<NodeId, Wait<'a>>> {
        let own = self.recorded.own.get(&slot.number).map_or(&[][..], Vec::as_slice);
        let current = own.iter().filter(|entry| entry.files.state == FilesState::Current);
        if let Some(entry) = current.min_by_key(|entry| Some(entry.files.node) != slot.current_node) {
            return Some(self.go_to(entry));
        }
        if self.usable_current_node(slot) != NOWHERE {
            return None;
        }

        match own.iter().rfind(|entry| self.may_have_written(entry)) {
            Some(entry) if slot.mounts_source(&entry.files.source) => Some(self.go_to(entry)),
            // A corrected mount leads to the predecessor's files, and not back to the node of the mistaken one.
            Some(entry) => self.follow_predecessor(slot).or_else(|| Some(self.go_to(entry))),
            None => self.follow_predecessor(slot),
        }
    }

    /// Whether a slot is tied to files on which the leader has not seen it start.
    ///
    /// It is not if its task has failed on that node, or if the service's own rules exclude the node.
    fn may_have_written(&self, entry: &Entry<'_>) -> bool {
        let is_shared = copies(self.intent, &entry.files.source).any(|(_, copy)| copy.state == CopyState::Unbound);
        !is_shared
            && self.is_allowed_on(entry.files.node)
            && matches!(
                self.obstacle(entry.files.node),
                None | Some(Filter::Health | Filter::Availability)
            )
    }

    pub(super) fn is_allowed_on(&self, node: NodeId) -> bool {
        self.host(node)
            .is_some_and(|host| self.check.is_within_constraints(host))
    }

    fn follow_predecessor(&self, slot: &Slot) -> Option<Result<NodeId, Wait<'a>>> {
        let spec = &self.service.spec;
        let mut by_node = BTreeMap::<_, Vec<_>>::new();
        for entry in &self.recorded.of_predecessors {
            // Once a replica with this number has gone on with one copy of a global service, the others are out of date.
            // Files that it has left may also be older than the global service, and a sidecar has its own at another path.
            let continued = self.recorded.numbered.get(&(slot.number, entry.files.source.as_str()));
            let entry = continued
                .filter(|continued| {
                    entry.files.is_global
                        && (continued.is_protected() || continued.files.revision > entry.files.revision)
                        && (continued.replica.service == entry.replica.service
                            || continued.files.target == entry.files.target
                            || self.would_continue(slot, continued))
                })
                .unwrap_or(entry);

            let node = entry.files.node;
            // Each copy of a global service goes to one slot.
            let is_taken = entry.files.is_global && self.taken.contains(&(entry.files.source.as_str(), node));
            if entry.fits_slot(spec, slot.number)
                && slot.mounts_source(&entry.files.source)
                && !is_taken
                && !self.has_only_waited_for_another_slot(slot, entry)
                && self.is_allowed_on(node)
            {
                by_node.entry(node).or_default().push(entry);
            }
        }

        // A global service is also placed on nodes where it never gets to start. Its other copies have the data.
        let is_unused = |entries: &[&Entry<'_>]| {
            entries
                .iter()
                .all(|entry| entry.files.is_global && entry.is_unwitnessed())
        };
        if !by_node.values().all(|entries| is_unused(entries)) {
            by_node.retain(|_, entries| !is_unused(entries));
        }

        // Unrelated services share single mounts, such as a directory for backups. The predecessor has most of them.
        // Among equals, it has the slot's program or paths, which a sidecar seldom does.
        let rank_node = |entries: &[&Entry<'_>]| {
            let sources = BTreeSet::from_iter(entries.iter().map(|entry| &entry.files.source));
            (
                sources.len(),
                entries
                    .iter()
                    .any(|entry| self.would_continue(slot, entry) || self.has_run_our_program(entry)),
            )
        };
        let best = by_node.values().map(|entries| rank_node(entries)).max()?;
        let mut candidates = Vec::from_iter(
            by_node
                .values()
                .filter(|entries| rank_node(entries) == best)
                .map(|entries| entries[0]),
        );

        // A predecessor is not the only candidate if a running service hands the same source over, as in a major upgrade.
        // Until `docker stack deploy` has written it, even a sidecar of the same file looks like a predecessor.
        for of_predecessor in by_node.values().flatten() {
            for entry in self.list_handed_over(slot, &of_predecessor.files.source) {
                if candidates.iter().all(|known| known.files.node != entry.files.node) {
                    candidates.push(entry);
                }
            }
        }

        // A removed sidecar that had the slot's only source at an unrelated path does not compete with such a service.
        let are_sidecars = by_node.values().flatten().all(|entry| !self.may_be_former_self(entry));
        if best == (1, false) && are_sidecars && candidates.iter().any(|entry| self.would_continue(slot, entry)) {
            candidates.retain(|entry| self.would_continue(slot, entry));
        }

        let has_slot_for_each =
            candidates.iter().all(|entry| entry.files.is_global) && candidates.len() <= spec.replicas as usize;
        if candidates.len() == 1 || has_slot_for_each {
            return Some(self.go_to(candidates[0]));
        }
        let places = candidates
            .iter()
            .map(|entry| format!("{} ({})", entry.hostname(self.intent), entry.replica.service));
        Some(Err(Wait::Ambiguity {
            path: &candidates[0].files.source,
            places: places.collect(),
            slots: spec.replicas as usize,
        }))
    }

    /// Whether a predecessor has never been seen on these files, while a replica with another number runs on them.
    fn has_only_waited_for_another_slot(&self, slot: &Slot, entry: &Entry<'a>) -> bool {
        entry.is_unwitnessed()
            && self.recorded.entries_in(entry.location()).any(|user| {
                user.files.state == FilesState::Current
                    && !user.fits_slot(&self.service.spec, slot.number)
                    && self.would_continue(slot, user)
            })
    }

    /// Whether a predecessor had the slot's program, or its files above or below one of the slot's paths.
    fn may_be_former_self(&self, entry: &Entry<'_>) -> bool {
        let mounts = &self.service.spec.run().mounts;
        self.has_run_our_program(entry) || mounts.iter().any(|mount| is_nested(&mount.target, &entry.files.target))
    }

    /// Whether the copy lists this new slot only because a task of the service had that number while it was global.
    ///
    /// Such a number says nothing about the node that has the slot's other data.
    pub(super) fn is_kept_for_global_task(&self, slot: &Slot, location: &DataLocation<'a>) -> bool {
        let mut kept = unnamed_of_slot(self.intent, self.name, slot.number)
            .into_iter()
            .flatten();
        self.recorded.was_global
            && slot.current_node != Some(location.node)
            && kept.any(|(_, volume)| volume.name == location.volume)
            // An empty volume has no entry.
            && self.recorded.entries_at(location).all(|entry| entry.files.is_global)
    }

    pub(super) fn go_to(&self, entry: &Entry<'a>) -> Result<NodeId, Wait<'a>> {
        match self.obstacle(entry.files.node) {
            None => Ok(entry.files.node),
            Some(filter) => Err(Wait::FilesOutOfReach(*entry, filter)),
        }
    }

    /// Returns the entry of the slot, or of its predecessor, for a copy in the register.
    pub(super) fn entry_for(&self, slot: &Slot, location: &DataLocation<'_>) -> Option<Entry<'a>> {
        all_entries(self.intent)
            .filter(|entry| entry.location() == (location.node, location.volume))
            .min_by_key(|entry| (entry.replica.service != *self.name, entry.replica.slot != slot.number))
    }

    /// Whether the stack's data for this slot is in another node's copy, and this one is older or not the stack's.
    ///
    /// The register cannot tell. It knows no stacks, and keeps a removed service as a user even after a release.
    pub(super) fn is_superseded(&self, slot: &Slot, location: &DataLocation<'a>) -> bool {
        if slot.current_node == Some(location.node) {
            return false;
        }

        let spec = &self.service.spec;
        let here = Vec::from_iter(
            self.recorded
                .entries_at(location)
                .filter(|entry| entry.fits_slot(spec, slot.number)),
        );
        if here.iter().any(|entry| entry.files.state != FilesState::Left) {
            return false;
        }

        let is_own_copy = contains_slot(&location.copy.users, self.name, slot.number);
        self.recorded
            .entries_for_slot(slot.number, location.volume)
            .any(|entry| {
                let is_preferred = match entry.files.state {
                    // A replica keeps the copy that it has had, or that the user has chosen, unless it has gone on under
                    // another name. After its return to the first name, those later files become its own entry. A global
                    // service has files on every node, so they single out none, except for a volume kept for one task.
                    FilesState::Current | FilesState::Orphaned if is_own_copy => {
                        (!entry.files.is_global || entry.files.kept_for.is_some())
                            && (entry.replica.service == *self.name
                                || entry.is_of_predecessor(self.intent, self.name, spec))
                    }
                    FilesState::Current | FilesState::Orphaned => true,
                    // In a major upgrade, the update may leave the files before their next service is created.
                    FilesState::Left => !is_own_copy && here.is_empty(),
                    _ => false,
                };
                is_preferred && self.would_continue(slot, entry)
            })
    }

    /// Whether the slot may run on these files, and would write to them at the same path.
    ///
    /// Other files say nothing about its data. A backup service, for example, may have a copy of its own.
    pub(super) fn would_continue(&self, slot: &Slot, entry: &Entry<'_>) -> bool {
        let node = entry.files.node;
        self.is_allowed_on(node)
            && mounts_by_spec(self.intent, self.name, &self.service.spec, slot.number, node)
                .iter()
                .any(|mount| mount.writes && mount.leads_to(entry.files))
    }

    /// Returns the numbers of the slots that use a copy.
    ///
    /// The record has them sooner than the register. It also tells the replicas that have the copy at the path of `slot`
    /// from jobs and sidecars, whose numbers then do not count.
    fn numbers_of_users(&self, slot: &Slot, location: &DataLocation<'a>) -> BTreeSet<u32> {
        let mut recorded = Vec::from_iter(self.recorded.entries_at(location));
        recorded.retain(|entry| entry.is_protected() && !entry.files.is_global);
        // A replica that only waits for the copy has less claim to it than one that has run there.
        if !recorded.iter().all(|entry| entry.is_unwitnessed()) {
            recorded.retain(|entry| !entry.is_unwitnessed());
        }

        if recorded.iter().any(|entry| self.would_continue(slot, entry)) {
            recorded.retain(|entry| self.would_continue(slot, entry));
        } else if !location.copy.users.is_empty() {
            return location.copy.users.values().flatten().copied().collect();
        }
        recorded.iter().map(|entry| entry.replica.slot).collect()
    }

    /// Drops the copies that only other stacks write, that belong to slots with other numbers, or that are superseded.
    pub(super) fn narrow_adoptable(&self, slot: &Slot, adoptable: &mut Vec<DataLocation<'a>>) {
        if !Rules::of(self.intent).records_replica_files {
            return;
        }
        let spec = &self.service.spec;
        adoptable.retain(|location| {
            let mut users = location
                .copy
                .users
                .keys()
                .filter_map(|user| self.intent.services.get(user));
            !self.seeded.shunned.contains(&location.node)
                || users.any(|user| !stack_of(spec).is_empty() && stack_of(&user.spec) == stack_of(spec))
                || self
                    .recorded
                    .entries_at(location)
                    .any(|entry| entry.files.state != FilesState::Placed)
        });

        // A copy is reserved for the slot with the number of its user.
        adoptable.retain(|location| {
            let numbers = self.numbers_of_users(slot, location);
            numbers.contains(&slot.number) || numbers.iter().all(|number| *number > spec.replicas)
        });

        // A slot that has a node must not push another one off the files on which that one runs.
        if self.usable_current_node(slot) != NOWHERE {
            adoptable.retain(|location| {
                let mut on_node = self.before.get(&location.node).into_iter().flat_map(SlotSet::iter);
                self.slots_sharing(slot, location.volume) == 1
                    || !on_node.any(|number| self.is_other_slot(slot, number))
            });
        }

        self.prefer_intended_copies(slot, adoptable);

        let same_number = adoptable.iter().filter(|location| has_user_with_number(location, slot));
        let decided = BTreeSet::from_iter(same_number.map(|location| location.volume));
        adoptable.retain(|location| !decided.contains(location.volume) || has_user_with_number(location, slot));
    }

    /// Fails if removed replicas with this slot's number have left the volume on several nodes.
    pub(super) fn check_volume_is_unambiguous(
        &self,
        slot: &Slot,
        alternatives: &[&DataLocation<'a>],
    ) -> Result<(), Wait<'a>> {
        let [first, _second, ..] = alternatives else {
            return Ok(());
        };
        let is_in_force = Rules::of(self.intent).records_replica_files
            && DataRules::of(self.intent, &self.service.spec) != DataRules::Move;
        let all_qualify = alternatives
            .iter()
            .all(|location| has_user_with_number(location, slot) && !self.is_in_use(location.copy));

        if is_in_force && all_qualify && slot.mounts.len() == 1 {
            return Err(self.ask_for_constraint(first.volume, alternatives, self.slots_sharing(slot, first.volume)));
        }
        Ok(())
    }
}

pub(super) fn has_user_with_number(location: &DataLocation<'_>, slot: &Slot) -> bool {
    location.copy.users.values().any(|slots| slots.contains(&slot.number))
}
