//! Judges whether two tasks may write to the same files: the rules *hand over* and *one server*.
//!
//! The caller finds out which mounts lead to the same files. netd-run looks at its node's disk, and netd compares names.

use std::{fmt::Display, path::Path};

use crate::{
    Name,
    api::{DataWriter, Handover},
    data_sharing::{Program, SHARE_LABEL, is_guarded, source_of},
    spec::Mount,
    task_data::SLOT_TEMPLATE,
};

/// One mount through which a task writes.
#[derive(Debug, Clone)]
pub struct Access<'a> {
    pub service: &'a Name,
    pub program: Program<'a>,
    pub writer: &'a DataWriter,
    /// The mount with its templates expanded.
    pub mount: &'a Mount,
    /// Its source as the service spells it.
    pub source: String,
}

impl<'a> Access<'a> {
    /// Lists a task's accesses. `mounts` has those of its specification in their order, and then any kept volumes.
    pub fn list(service: &'a Name, program: Program<'a>, writer: &'a DataWriter, mounts: &'a [Mount]) -> Vec<Self> {
        let written = mounts
            .iter()
            .enumerate()
            .filter(|(_, mount)| !mount.read_only && is_guarded(mount));
        let accesses = written.map(|(position, mount)| {
            let unexpanded = writer.sources.get(position).filter(|source| !source.is_empty());
            Access {
                service,
                program,
                writer,
                mount,
                source: unexpanded.cloned().unwrap_or_else(|| source_of(mount)),
            }
        });
        accesses.collect()
    }

    /// Orders services by age, the oldest first. No two services have the same key.
    pub fn creation(&self) -> (u64, u32) {
        (self.writer.created_ms, self.writer.index)
    }

    fn allows(&self, other: &Access<'_>) -> bool {
        self.writer.shares_with_all || self.writer.shares_with.contains(other.service)
    }

    /// The handover in which this service has taken these files from `other`.
    fn handover_from(&self, other: &Access<'_>) -> Option<&Handover> {
        let handover = self.writer.takes_over.get(other.service)?;
        (handover.ours.contains(&self.source) || handover.theirs.contains(&other.source)).then_some(handover)
    }

    /// Whether `other` was missing from the file with which this service came to these files.
    fn succeeds(&self, other: &Access<'_>) -> bool {
        self.writer.replaces.contains(other.service)
            || self.handover_from(other).is_some_and(|handover| handover.has_left_file)
    }
}

/// How the files of two mounts relate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Overlap {
    Same,
    /// One directory contains the other.
    Nested,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RivalryKind {
    /// Both run the same program.
    Twins,
    /// One has left the stack's file.
    LeftFile,
    /// One has given the files to the other, and has not stopped yet or was rolled back.
    GaveUp,
    /// Both are replicas of one database.
    Replicas,
}

/// Why two services must not write to the same files at once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rivalry {
    pub kind: RivalryKind,
    /// Whether one of them waits under the policies of the two.
    pub is_enforced: bool,
    /// The service that should probably go. Its removal ends the wait.
    pub leftover: Name,
}

impl Rivalry {
    /// Judges two accesses of different services to overlapping files. The stricter policy of the two counts.
    pub fn find(ours: &Access<'_>, theirs: &Access<'_>, overlap: Overlap) -> Option<Rivalry> {
        if ours.allows(theirs) || theirs.allows(ours) {
            return None;
        }

        let is_copy = overlap == Overlap::Same && is_evident_copy(ours, theirs);
        let handover = ours.handover_from(theirs).or(theirs.handover_from(ours));
        let kind = match handover {
            _ if is_copy => RivalryKind::Twins,
            Some(_) if ours.succeeds(theirs) || theirs.succeeds(ours) => RivalryKind::LeftFile,
            Some(_) => RivalryKind::GaveUp,
            None if overlap == Overlap::Same && are_twins(ours, theirs) => RivalryKind::Twins,
            None => return None,
        };

        let both = [ours.writer, theirs.writer];
        let guards_copies =
            both.iter().all(|writer| writer.stack.is_some()) || both.iter().any(|writer| !writer.guards_only_stacks);
        Some(Rivalry {
            kind,
            is_enforced: both.iter().any(|writer| writer.is_strict) || (is_copy && guards_copies),
            leftover: probable_leftover(kind, ours, theirs).clone(),
        })
    }

    /// Judges two accesses to the same files, for the case that their image is a database. They may be of one service.
    pub fn of_databases(ours: &Access<'_>, theirs: &Access<'_>) -> Option<Rivalry> {
        // Replicas count even while an update gives them different images or commands.
        let (kind, is_allowed) = if ours.service == theirs.service {
            (RivalryKind::Replicas, ours.writer.shares_with_all)
        } else {
            let is_sidecar = !ours.program.is_same_database(&theirs.program);
            (
                RivalryKind::Twins,
                is_sidecar || ours.allows(theirs) || theirs.allows(ours),
            )
        };
        let is_guarded = ours.writer.guards_databases || theirs.writer.guards_databases;
        (is_guarded && !is_allowed).then(|| Rivalry {
            kind,
            is_enforced: true,
            leftover: probable_leftover(kind, ours, theirs).clone(),
        })
    }

    /// Completes "waits for OTHER, " with a hint.
    pub fn explain(&self, source: impl Display) -> String {
        self.explain_in_clauses(source).join("; ")
    }

    /// Returns the parts of [`Self::explain`]: the cause, and then the remedies.
    pub fn explain_in_clauses(&self, source: impl Display) -> Vec<String> {
        let leftover = &self.leftover;
        let label = format!("add the label {SHARE_LABEL}=true");
        match self.kind {
            RivalryKind::Twins => vec![
                format!("which runs the same program on {source}"),
                format!("hint: after a rename, run `netctl service rm {leftover}`"),
                "otherwise give each its own files".to_owned(),
                format!("if both may write there, {label}"),
            ],
            RivalryKind::Replicas => vec![
                format!("which runs the same database on {source}"),
                format!("hint: run `netctl service scale {leftover}=1`"),
                format!("or give each replica its own files, with {SLOT_TEMPLATE} in their name"),
                format!("if both may write there, {label}"),
            ],
            RivalryKind::LeftFile => vec![
                format!("which still writes to {source}"),
                format!("hint: after a rename, run `netctl service rm {leftover}`"),
                format!("if both may write there, deploy them from one file, or {label}"),
            ],
            RivalryKind::GaveUp => vec![
                format!("which still writes to {source}"),
                format!("hint: deploy {leftover} without those files"),
                "if its update is stuck, scale it to 0 and back".to_owned(),
                format!("if it is obsolete, run `netctl service rm {leftover}`"),
            ],
        }
    }
}

/// Whether both run one program, and are not two roles of it in one stack, as a web server and its worker are.
fn are_twins(ours: &Access<'_>, theirs: &Access<'_>) -> bool {
    let inputs = [&ours.writer.inputs, &theirs.writer.inputs];
    let have_other_inputs = inputs[0] != inputs[1] && inputs.iter().all(|hash| !hash.is_empty());
    let have_other_variables = ours.writer.environment != theirs.writer.environment;
    let are_two_roles = ours.writer.stack == theirs.writer.stack && (have_other_variables || have_other_inputs);
    // These pairs shared their files before there was a way to ask for permission.
    let is_older_pair = ours.writer.is_older_sharer && theirs.writer.is_older_sharer;
    ours.program == theirs.program && !are_two_roles && !is_older_pair
}

/// The part of both rules that also holds under the policy `move`: an exact twin, or what looks like a rename.
fn is_evident_copy(ours: &Access<'_>, theirs: &Access<'_>) -> bool {
    if Path::new(&ours.mount.target) != Path::new(&theirs.mount.target) {
        return false;
    }

    if ours.writer.replaces.contains(theirs.service) || theirs.writer.replaces.contains(ours.service) {
        ours.program.survives_rename_as(&theirs.program)
    } else {
        are_twins(ours, theirs) && ours.writer.environment == theirs.writer.environment
    }
}

/// Picks the service that has left the file, or else the older one. If the file has both, it is the one in the way.
fn probable_leftover<'a>(kind: RivalryKind, ours: &Access<'a>, theirs: &Access<'a>) -> &'a Name {
    match (ours.succeeds(theirs), theirs.succeeds(ours)) {
        (true, false) => theirs.service,
        (false, true) => ours.service,
        _ if kind == RivalryKind::GaveUp || theirs.creation() < ours.creation() => theirs.service,
        _ => ours.service,
    }
}
