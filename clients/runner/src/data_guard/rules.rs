//! Decides whether a task may start on its volumes and binds, so that two programs do not corrupt the same
//! files. This module does no I/O.
//!
//! A task waits in two cases:
//!
//! 1. A task of a removed service still runs on its data.
//! 2. It is a copy of another service's task, which runs or comes first. A copy has the same program, writes to the same
//!    files at the same target, and either has the same environment or has replaced the other in a stack's file.
//!
//! The caller first gets [`list_questions`] answered, and then calls [`find_conflict`].

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::Path,
};

use model::{
    EndpointId, Name,
    api::{Assignment, DataWriter},
    data_sharing::{self, Program, SHARE_LABEL, written_mounts},
    spec::Mount,
};

use super::source::{Location, Source};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The task has no process, and is about to start or to start again.
    Upcoming,
    /// It has passed the check, and may have processes.
    Active,
    /// It may have processes, but is no longer assigned to this node.
    Unassigned,
}

/// A task of this node. A slot that is being updated has two: the active one and its upcoming successor.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Writer<'a> {
    pub(crate) task: &'a Assignment,
    pub(crate) stage: Stage,
    /// Its slot has passed the check before, and has not had to wait for a copy since.
    pub(crate) is_incumbent: bool,
}

/// A service's name, and the identity that tells it from an earlier service of that name.
pub(super) type ServiceKey = (Name, String);

/// What the rules need to know about the host and the cluster.
#[derive(Debug, Default)]
pub(crate) struct Questions {
    pub(super) sources: BTreeSet<Source>,
    pub(super) services: BTreeSet<ServiceKey>,
}

/// The answers to [`Questions`].
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(super) locations: BTreeMap<Source, Location>,
    /// Whether netd has confirmed that the service still exists.
    pub(super) exists: BTreeMap<ServiceKey, bool>,
}

impl Findings {
    /// Whether no question is left open.
    pub(crate) fn cover(&self, questions: &Questions) -> bool {
        questions
            .sources
            .iter()
            .all(|source| self.locations.contains_key(source))
            && questions
                .services
                .iter()
                .all(|service| self.exists.contains_key(service))
    }

    fn locate(&self, task: &Assignment, mount: &Mount) -> Location {
        let source = Source::of(task, mount);
        let found = self.locations.get(&source).cloned();
        found.unwrap_or_else(|| Location::as_spelled(&source))
    }

    /// Whether the task's service counts as removed. In doubt it does, since that only delays a start.
    fn is_removed(&self, task: &Assignment) -> bool {
        self.exists.get(&service_key(task)) != Some(&true)
    }
}

/// Why a task must not start yet. Its text is the task's message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Conflict {
    RemovedService {
        other: EndpointId,
        source: Source,
    },
    Copy {
        other: EndpointId,
        source: Source,
        /// The one of the two services that is probably left over from a rename.
        leftover: Name,
    },
}

impl Conflict {
    pub(crate) fn is_copy(&self) -> bool {
        matches!(self, Conflict::Copy { .. })
    }
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Conflict::RemovedService { other, source } => write!(
                f,
                "waits for {other}, which is stopping and still uses {source}; hint: it starts when that task has ended"
            ),
            Conflict::Copy {
                other,
                source,
                leftover,
            } => write!(
                f,
                "waits for {other}, which runs the same program on {source}; \
                 hint: after a rename, run `netctl service rm {leftover}`; \
                 if both may write there, add the label {SHARE_LABEL}=true"
            ),
        }
    }
}

/// Lists what [`find_conflict`] needs to know. Most tasks have no possible rival, and so no question.
pub(crate) fn list_questions(candidate: &Assignment, writers: &[Writer<'_>]) -> Questions {
    let mut questions = Questions::default();
    for other in of_other_services(candidate, writers) {
        // The two cases of the module's comment. Both depend on where the sources of the two tasks lead.
        let may_be_removed = other.stage == Stage::Unassigned && data_mounts(other.task).next().is_some();
        let is_possible_rival = may_be_removed || may_be_copies(candidate, other.task);
        if !is_possible_rival {
            continue;
        }

        if may_be_removed {
            questions.services.insert(service_key(other.task));
        }
        for task in [candidate, other.task] {
            questions
                .sources
                .extend(data_mounts(task).map(|mount| Source::of(task, mount)));
        }
    }
    questions
}

/// Returns why `candidate` must wait, if it must. `writers` has all tasks of the node, and may include the candidate.
pub(crate) fn find_conflict(candidate: &Writer<'_>, writers: &[Writer<'_>], findings: &Findings) -> Option<Conflict> {
    let task = candidate.task;
    find_removed_service(task, writers, findings)
        .or_else(|| find_active_copy(task, writers, findings))
        .or_else(|| find_preceding_copy(candidate, writers, findings))
}

/// Finds a copy that does not run yet, but has its turn before `candidate`.
///
/// A copy keeps its turn while it restarts or is updated, and has the first turn after a reboot. Otherwise the two
/// services would take the data from each other.
fn find_preceding_copy(candidate: &Writer<'_>, writers: &[Writer<'_>], findings: &Findings) -> Option<Conflict> {
    let task = candidate.task;
    of_other_services(task, writers)
        .filter(|other| other.stage == Stage::Upcoming && precedence(other) < precedence(candidate))
        .find_map(|other| {
            let conflict = compare_copies(task, other.task, findings)?;
            // A copy that must itself wait for an active task holds up nobody.
            let is_blocked = find_active_copy(other.task, writers, findings).is_some();
            if is_blocked { None } else { Some(conflict) }
        })
}

/// Returns the key by which upcoming copies take turns: the incumbent first, then the older service.
/// The order is total, so two copies never wait for each other.
fn precedence<'a>(writer: &Writer<'a>) -> (bool, (u64, u32), &'a Name) {
    (!writer.is_incumbent, creation(writer.task), &writer.task.service)
}

/// Returns the creation time and the index of the task's service.
fn creation(task: &Assignment) -> (u64, u32) {
    let description = task.details.data_writer.as_deref();
    description.map_or((0, 0), |writer| (writer.created_ms, writer.index))
}

/// Finds a task of a removed service that still uses data to which `task` would write.
fn find_removed_service(task: &Assignment, writers: &[Writer<'_>], findings: &Findings) -> Option<Conflict> {
    let removed = of_other_services(task, writers)
        .filter(|other| other.stage == Stage::Unassigned && findings.is_removed(other.task));

    for other in removed {
        for theirs in data_mounts(other.task) {
            let their_location = findings.locate(other.task, theirs);
            for ours in written_mounts(&task.run) {
                // A mere reader of a parent directory, such as a backup program, is no reason to wait.
                let location = findings.locate(task, ours);
                if location.is_same(&their_location) || (!theirs.read_only && location.overlaps(&their_location)) {
                    return Some(Conflict::RemovedService {
                        other: other.task.id.clone(),
                        source: Source::of(task, ours),
                    });
                }
            }
        }
    }
    None
}

/// Finds a copy of `task` that may have processes.
fn find_active_copy(task: &Assignment, writers: &[Writer<'_>], findings: &Findings) -> Option<Conflict> {
    of_other_services(task, writers)
        .filter(|other| other.stage != Stage::Upcoming)
        .find_map(|other| compare_copies(task, other.task, findings))
}

/// Returns the conflict if the tasks are copies of each other.
fn compare_copies(task: &Assignment, other: &Assignment, findings: &Findings) -> Option<Conflict> {
    if !may_be_copies(task, other) {
        return None;
    }

    let shared = written_mounts(&task.run).find(|ours| {
        let location = findings.locate(task, ours);
        written_mounts(&other.run)
            .filter(|theirs| Path::new(&theirs.target) == Path::new(&ours.target))
            .any(|theirs| location.is_same(&findings.locate(other, theirs)))
    })?;

    Some(Conflict::Copy {
        other: other.id.clone(),
        source: Source::of(task, shared),
        leftover: probable_leftover(task, other).service.clone(),
    })
}

/// Picks the copy that a rename has probably left behind: the one recorded as replaced, or else the older one.
fn probable_leftover<'a>(task: &'a Assignment, other: &'a Assignment) -> &'a Assignment {
    if replaces(task, other) {
        return other;
    }
    if replaces(other, task) {
        return task;
    }
    if creation(other) < creation(task) { other } else { task }
}

/// Checks everything that makes two tasks copies, except where their sources lead.
fn may_be_copies(task: &Assignment, other: &Assignment) -> bool {
    // A netd before 0.5 let any two services share data, and sends no `data_writer`. Its tasks must keep starting.
    let (Some(ours), Some(theirs)) = (&task.details.data_writer, &other.details.data_writer) else {
        return false;
    };

    // Pairs from before the upgrade to 0.5 are exempt. Only 0.5 records renames, so a renamed pair is newer,
    // even if a node that was upgraded late lists it as older.
    let is_rename = replaces(task, other) || replaces(other, task);
    let is_older_pair = ours.is_older_sharer && theirs.is_older_sharer && !is_rename;
    if allows_sharing_with(ours, &other.service) || allows_sharing_with(theirs, &task.service) || is_older_pair {
        return false;
    }

    let our_program = Program::new(&task.run, &task.command);
    let their_program = Program::new(&other.run, &other.command);
    let is_same_program = if is_rename {
        our_program.survives_rename_as(&their_program)
    } else {
        our_program == their_program && ours.environment == theirs.environment
    };
    is_same_program && data_sharing::may_write_same_files(&task.run, &other.run)
}

fn allows_sharing_with(writer: &DataWriter, other: &Name) -> bool {
    writer.shares_with_all || writer.shares_with.contains(other)
}

fn replaces(task: &Assignment, other: &Assignment) -> bool {
    let description = task.details.data_writer.as_deref();
    description.is_some_and(|writer| writer.replaces.contains(&other.service))
}

/// Returns the writers of other services. The replicas of one service share their data on purpose.
fn of_other_services<'w, 'a>(task: &'w Assignment, writers: &'w [Writer<'a>]) -> impl Iterator<Item = &'w Writer<'a>> {
    writers
        .iter()
        .filter(move |other| other.task.service != task.service || other.task.identity != task.identity)
}

fn service_key(task: &Assignment) -> ServiceKey {
    (task.service.clone(), task.identity.clone())
}

fn data_mounts(task: &Assignment) -> impl Iterator<Item = &Mount> {
    task.run.mounts.iter().filter(|mount| data_sharing::holds_data(mount))
}
