//! Records on a stack's service whose files it may be taking over. Both deploying clients use this module.
//!
//! Two services may write to the same files if one stack file gives those files to both. Only the deploying client
//! knows the file. So a service that gains a source gets a [`Handover`] for each *sibling*, another service of its
//! stack. A deployment that has both services *confirms* their present sources, which takes these out of the handover.
//!
//! What remains belongs to a sibling that has left the file, or that has given the files up. It stays recorded, since a
//! rollback can lead that sibling back to them.
//!
//! Two services are rivals wherever an unconfirmed source leads them to the same files. For example:
//!
//! - If a sidecar is added to the file, everything is confirmed.
//! - If `db` is renamed to `pg`, the sources of both stay unconfirmed, since `db` has left the file.
//! - If `db` gets a new volume and `old` gets the former one, that volume stays unconfirmed on the side of `db`. So
//!   `old` waits for the old task of `db`, and a rollback of `db` waits for `old`.
//!
//! The handovers are stored in the annotation `netd.stack.takes-over`. Jobs take no part in them. Without
//! `DataRules::Stay`, the annotation `netd.stack.replaces` decides instead. It lists the departed siblings that the
//! service resembles. A wider rule would stop deployments that work, and a narrower one would drop protection that they
//! have.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use crate::{
    Name, ServiceSpec,
    api::Handover,
    data_sharing::{
        Program, Relation, describe_inputs, may_have_same_source, may_write_same_files, source_of, user_variables,
        written_mounts, written_sources,
    },
    intent::Service,
    spec::Mount,
    task_data::{is_unnamed_volume, may_be_kept_for, mount_at, normalize_target},
};

/// Holds a service's handovers by sibling, as JSON.
pub const ANNOTATION: &str = "netd.stack.takes-over";

/// The handovers of a service. Invalid ones count as none, since any client can write an annotation.
pub fn read(spec: &ServiceSpec) -> BTreeMap<Name, Handover> {
    let text = spec.annotations.get(ANNOTATION);
    text.and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default()
}

fn write(spec: &mut ServiceSpec, mut handovers: BTreeMap<Name, Handover>) {
    handovers.retain(|_, handover| *handover != Handover::default());
    match serde_json::to_string(&handovers) {
        Ok(text) if !handovers.is_empty() => spec.annotations.insert(ANNOTATION.to_owned(), text),
        _ => spec.annotations.remove(ANNOTATION),
    };
}

/// The siblings that the stack's file lacked when this service was created or gained a source, and has lacked since.
pub fn departed_siblings(spec: &ServiceSpec) -> BTreeSet<Name> {
    let departed = read(spec).into_iter().filter(|(_, handover)| handover.has_left_file);
    departed
        .map(|(name, _)| name)
        .chain(Relation::Replaces.read(spec))
        .collect()
}

/// Adds `sibling` to the [`departed_siblings`] of `spec`.
pub fn mark_departed(spec: &mut ServiceSpec, sibling: &Name) {
    let mut handovers = read(spec);
    handovers.entry(sibling.clone()).or_default().has_left_file = true;
    write(spec, handovers);
}

/// What the client knows about the deployment that a create or an update belongs to.
#[derive(Debug, Clone, Default)]
pub struct Deployment {
    /// The services that the file is known to have, as it has them.
    pub in_file: BTreeMap<Name, ServiceSpec>,
    /// The stack's deployed services, except those that the deployment removes.
    pub siblings: BTreeMap<Name, Service>,
    /// The services that `--share-data` allows beside those of the file.
    pub may_share: BTreeMap<Name, ServiceSpec>,
}

impl Deployment {
    /// Updates the annotations in `spec`, the next specification of the service `name`.
    pub fn annotate(&self, name: &Name, spec: &mut ServiceSpec, stored: Option<&ServiceSpec>) {
        let mut handovers = read(spec);
        let mut replaces = Relation::Replaces.read(spec);

        for (sibling, deployed) in &self.siblings {
            // A job, such as a backup or a migration, is meant to run beside the owner of the files.
            if sibling == name || deployed.spec.job.is_some() || spec.job.is_some() {
                continue;
            }
            if let Some(found) = find_handover(stored, spec, sibling, deployed) {
                let handover = handovers.entry(sibling.clone()).or_default();
                handover.has_left_file = true;
                handover.ours.extend(found.ours);
                handover.theirs.extend(found.theirs);
            }
            if begins_to_resemble(stored, spec, sibling, &deployed.spec) {
                replaces.insert(sibling.clone());
            }
        }

        for (sibling, handover) in &mut handovers {
            if let Some(sibling_spec) = self.in_file.get(sibling) {
                confirm_sources(handover, spec, sibling, sibling_spec);
            }
        }
        replaces.retain(|sibling| !self.in_file.contains_key(sibling));

        self.record_permissions(name, spec, stored, &handovers);
        Relation::Replaces.write(spec, &replaces);
        write(spec, handovers);
    }

    /// Records the services that `--share-data` allows, and for which `spec` might otherwise wait.
    ///
    /// The permission outlasts the flag. Otherwise the next deployment would leave a pair that cannot restart.
    fn record_permissions(
        &self,
        name: &Name,
        spec: &mut ServiceSpec,
        stored: Option<&ServiceSpec>,
        handovers: &BTreeMap<Name, Handover>,
    ) {
        let mut shares_with = Relation::SharesWith.read(spec);

        // The leader looks for plain containers only on the volumes that a service gains.
        let written_before = stored.map(|stored| written_sources(stored.run())).unwrap_or_default();
        if !written_sources(spec.run()).is_subset(&written_before) {
            shares_with.remove(name);
            shares_with.extend(self.may_share.contains_key(name).then(|| name.clone()));
        }

        for (other, other_spec) in self.may_share.iter().filter(|(other, _)| *other != name) {
            let has_left_file = handovers.get(other).is_some_and(|handover| handover.has_left_file);
            let may_wait = has_left_file || Program::of(spec).survives_rename_as(&Program::of(other_spec));
            let theirs = Vec::from_iter(written_mounts(other_spec.run()));
            if may_wait && written_mounts(spec.run()).any(|mount| may_reach(mount, other, &theirs)) {
                shares_with.insert(other.clone());
            }
        }
        Relation::SharesWith.write(spec, &shares_with);
    }
}

/// Notes in `spec` that its file has turned out to have `sibling` too. Returns whether that has changed `spec`.
pub fn confirm(spec: &mut ServiceSpec, sibling: &Name, sibling_spec: &ServiceSpec) -> bool {
    let before = spec.annotations.clone();

    let mut handovers = read(spec);
    if let Some(handover) = handovers.get_mut(sibling) {
        confirm_sources(handover, spec, sibling, sibling_spec);
        write(spec, handovers);
    }

    let mut replaces = Relation::Replaces.read(spec);
    if replaces.remove(sibling) {
        Relation::Replaces.write(spec, &replaces);
    }
    spec.annotations != before
}

/// The annotations that [`confirm`] changes.
pub fn confirmed_annotations() -> [&'static str; 2] {
    [ANNOTATION, Relation::Replaces.annotation()]
}

/// Whether `new` has other handovers than `old`, and differs in nothing that a user has asked for.
pub fn is_confirmation(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    if old.annotations.get(ANNOTATION) == new.annotations.get(ANNOTATION) {
        return false;
    }

    let mut old = old.clone();
    let mut new = new.clone();
    for key in confirmed_annotations() {
        old.annotations.remove(key);
        new.annotations.remove(key);
    }
    old == new
}

/// Lists the sources by which the change from `stored` to `spec` may lead to the files of `sibling`.
///
/// Returns `None` if the service exists already and gains no source.
fn find_handover(
    stored: Option<&ServiceSpec>,
    spec: &ServiceSpec,
    sibling: &Name,
    deployed: &Service,
) -> Option<Handover> {
    // Twins have not shared their files, since one has waited for the other. A change that tells them apart ends that
    // wait, so the service then gains all its sources, as a new one does.
    let is_twin = |spec: &ServiceSpec| have_same_program_and_variables(spec, &deployed.spec);
    let has_same_inputs = |spec: &ServiceSpec| describe_inputs(spec) == describe_inputs(&deployed.spec);
    let stops_being_twin = stored.is_some_and(|stored| {
        is_twin(stored) && (!is_twin(spec) || (has_same_inputs(stored) && !has_same_inputs(spec)))
    });
    let only_stops_being_twin = stops_being_twin
        && stored.is_some_and(|stored| written_sources(spec.run()).is_subset(&written_sources(stored.run())));
    let stored = if stops_being_twin { None } else { stored };

    let written_before = stored.map(|stored| written_sources(stored.run())).unwrap_or_default();
    let gained = Vec::from_iter(written_mounts(spec.run()).filter(|mount| !written_before.contains(&source_of(mount))));
    if stored.is_some() && gained.is_empty() {
        return None;
    }

    // A sibling that was updated a moment ago may still run its previous specification.
    let pending = deployed.rollout.iter().flat_map(|rollout| &rollout.pending);
    let earlier_specs = pending
        .map(|pending| &*pending.spec)
        .chain(deployed.previous.as_deref());
    let mut theirs = Vec::from_iter(
        earlier_specs
            .chain([&deployed.spec])
            .flat_map(|spec| written_mounts(spec.run())),
    );
    // Files that the two share already stay shared.
    theirs.retain(|mount| !written_before.iter().any(|source| is_nested(source, &source_of(mount))));

    let mut handover = Handover::default();
    for ours in gained.into_iter().filter(|mount| may_reach(mount, sibling, &theirs)) {
        handover.ours.insert(source_of(ours));
        let possibly_same = theirs.iter().filter(|mount| may_have_same_source(ours, mount));
        handover.theirs.extend(possibly_same.map(|mount| source_of(mount)));
    }

    // Twins that cannot reach the same files have never waited for each other.
    if only_stops_being_twin && handover.ours.is_empty() {
        return None;
    }
    Some(handover)
}

/// Takes the sources that one file gives to the two services out of their handover.
fn confirm_sources(handover: &mut Handover, spec: &ServiceSpec, sibling: &Name, sibling_spec: &ServiceSpec) {
    let sibling_sources = written_sources(sibling_spec.run());
    handover.has_left_file = false;
    handover.theirs.retain(|source| !sibling_sources.contains(source));

    for mount in written_mounts(spec.run()) {
        // A kept volume is in no specification. The sibling gives it up by mounting something else in its place.
        let at_same_path = mount_at(&sibling_spec.run().mounts, &normalize_target(&mount.target));
        let is_given_up = may_be_kept_for(sibling, &mount.source)
            && at_same_path.is_some_and(|theirs| !is_unnamed_volume(theirs) && theirs.source != mount.source);
        if !is_given_up {
            handover.ours.remove(&source_of(mount));
        }
    }
}

/// Whether `mount` could lead to the files of one of `their_mounts`, or to a volume that netd keeps for `other`.
fn may_reach(mount: &Mount, other: &Name, their_mounts: &[&Mount]) -> bool {
    may_be_kept_for(other, &mount.source) || their_mounts.iter().any(|theirs| may_have_same_source(mount, theirs))
}

/// Whether two sources are spelled alike, or one as a directory inside the other.
pub fn is_nested(first: &str, second: &str) -> bool {
    Path::new(first).starts_with(second) || Path::new(second).starts_with(first)
}

fn have_same_program_and_variables(first: &ServiceSpec, second: &ServiceSpec) -> bool {
    Program::of(first) == Program::of(second) && user_variables(first).eq(user_variables(second))
}

/// Whether this change makes the service look like `other` under a new name, which [`Relation::Replaces`] records.
///
/// Two services that looked alike before were deployed beside each other on purpose, until one turns to the other's files.
fn begins_to_resemble(
    stored: Option<&ServiceSpec>,
    spec: &ServiceSpec,
    other: &Name,
    other_spec: &ServiceSpec,
) -> bool {
    if !resembles(spec, other, other_spec) {
        return false;
    }
    let Some(stored) = stored.filter(|stored| resembles(stored, other, other_spec)) else {
        return true;
    };

    let before = written_sources(stored.run());
    let theirs = written_sources(other_spec.run());
    let gained = &written_sources(spec.run()) - &before;
    before.is_disjoint(&theirs)
        && gained
            .iter()
            .any(|source| theirs.contains(source) || may_be_kept_for(other, source))
}

fn resembles(spec: &ServiceSpec, other: &Name, other_spec: &ServiceSpec) -> bool {
    let mounts_kept_volume = written_mounts(spec.run()).any(|mount| may_be_kept_for(other, &mount.source));
    (mounts_kept_volume || may_write_same_files(spec.run(), other_spec.run()))
        && Program::of(spec).survives_rename_as(&Program::of(other_spec))
}
