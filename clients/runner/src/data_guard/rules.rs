//! Decides whether a task may start on its volumes and binds, so that two programs do not corrupt the same
//! files. This module does no I/O.
//!
//! A task waits in three cases:
//!
//! 1. A task of a removed service still runs on its data.
//! 2. It is new to the files, and their writer is stopping or giving them up. This needs the policy `stay`.
//! 3. It has a *rival* that runs or comes first: a twin, another server of its database, or the other side of a
//!    handover. [`Rivalry`] judges that.
//!
//! The caller first gets [`list_questions`] answered, and then calls [`find_conflict`].

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use model::{
    EndpointId, Name,
    api::Assignment,
    data_rules::join_clauses,
    data_sharing::{self, Program, may_have_same_source, written_mounts},
    databases::DatabaseImage,
    replica_files::Expectation,
    rivalry::{Access, Overlap, Rivalry, RivalryKind},
    spec::Mount,
};

use super::source::{Location, Source};
use crate::unnamed_volumes::TARGET_LABEL;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The task has no process, and is about to start or to start again.
    Upcoming,
    /// It belongs to an update that is held, while the former task of its slot goes on.
    Held,
    /// It has passed the check, and may have processes.
    Active,
    /// It may have processes, and is being stopped for its successor in the same slot.
    Replaced,
    /// It may have processes, but is no longer assigned to this node.
    Unassigned,
}

impl Stage {
    fn may_have_processes(self) -> bool {
        !matches!(self, Stage::Upcoming | Stage::Held)
    }
}

/// A task of this node. A slot that is being updated has two: the active one and its upcoming successor.
/// A held update adds another.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Writer<'a> {
    pub(crate) task: &'a Assignment,
    pub(crate) stage: Stage,
    /// Its slot has passed the check before, and has not had to wait for a rival since.
    pub(crate) is_incumbent: bool,
    /// The task that its slot has started last, since the host booted.
    pub(crate) last_started: Option<&'a Assignment>,
    /// The name of its slot's container.
    pub(crate) container: Option<&'a str>,
}

impl<'a> Writer<'a> {
    /// Describes an update that is held, since its task would start without its files.
    pub(crate) fn of_held_update(task: &'a Assignment) -> Writer<'a> {
        Writer {
            task,
            stage: Stage::Held,
            is_incumbent: false,
            last_started: None,
            container: None,
        }
    }
}

/// A service's name, and the identity that tells it from an earlier service of that name.
pub(super) type ServiceKey = (Name, String);

/// What the rules need to know about the host and the cluster.
#[derive(Debug, Default)]
pub(crate) struct Questions {
    pub(super) sources: BTreeSet<Source>,
    pub(super) services: BTreeSet<ServiceKey>,
    pub(super) image: Option<ImageQuestion>,
}

/// Asks whether the candidate's image is a database.
#[derive(Debug)]
pub(super) struct ImageQuestion {
    pub(super) image: String,
    /// A container with the same program. It answers if the node lacks the image.
    pub(super) container: Option<String>,
}

#[derive(Debug)]
pub(super) enum ImageKind {
    NotPulled,
    Database(DatabaseImage),
    Other,
}

/// The answers to [`Questions`].
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(super) locations: BTreeMap<Source, Location>,
    /// Whether netd has confirmed that the service still exists.
    pub(super) exists: BTreeMap<ServiceKey, bool>,
    pub(super) image: Option<ImageKind>,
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
            && (questions.image.is_none() || self.image.is_some())
    }

    fn locate(&self, task: &Assignment, mount: &Mount) -> Location {
        let source = Source::of(task, mount);
        let found = self.locations.get(&source).cloned();
        found.unwrap_or_else(|| Location::as_spelled(&source))
    }

    fn compare(&self, task: &Assignment, ours: &Mount, other: &Assignment, theirs: &Mount) -> Option<Overlap> {
        self.locate(task, ours).overlap(&self.locate(other, theirs))
    }

    /// Whether `task` may keep a database in files to which `other` writes, if its image is the candidate's.
    fn has_database_in_common(&self, task: &Assignment, other: &Assignment) -> bool {
        let database = match &self.image {
            Some(ImageKind::Database(database)) => database,
            Some(ImageKind::NotPulled) => return true,
            Some(ImageKind::Other) | None => return false,
        };

        // netd keeps the image's volume whether the server uses it or not, so that one says nothing.
        let mut directories = Vec::from_iter(written_mounts(&task.run));
        directories.retain(|mount| !mount.labels.contains_key(TARGET_LABEL) && !self.locate(task, mount).is_file);
        database.has_data_in_common(&directories, |ours| {
            written_mounts(&other.run).any(|theirs| self.compare(task, ours, other, theirs) == Some(Overlap::Same))
        })
    }

    /// Whether the task's service counts as removed. In doubt it does, since that only delays a start.
    fn is_removed(&self, task: &Assignment) -> bool {
        self.exists.get(&service_key(task)) != Some(&true)
    }
}

/// Why a task must not start yet. Its text is the task's message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Conflict {
    /// The wait ends by itself.
    Stopping { other: EndpointId, source: Source },
    /// The other task pulls the image, which then shows whether the two may run together.
    Pulling { other: EndpointId },
    /// The wait lasts until the user decides, or until an update reaches the other task.
    Rival {
        other: EndpointId,
        source: Source,
        rivalry: Rivalry,
    },
    /// The service `twin` waits, since a held update of `updated` is to get the source.
    ReservedForUpdate {
        other: EndpointId,
        source: Source,
        updated: Name,
        twin: Name,
    },
}

impl Conflict {
    pub(crate) fn is_rival(&self) -> bool {
        !matches!(self, Conflict::Stopping { .. } | Conflict::Pulling { .. })
    }
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let clauses = match self {
            Conflict::Stopping { other, source } => vec![
                format!("waits for {other}, which is stopping and still uses {source}"),
                "hint: it starts when that task has ended".to_owned(),
            ],
            Conflict::Pulling { other } => vec![format!("waits for the image that {other} is pulling")],
            Conflict::Rival { other, source, rivalry } => {
                let mut clauses = rivalry.explain_in_clauses(source);
                clauses[0] = format!("waits for {other}, {}", clauses[0]);
                clauses
            }
            Conflict::ReservedForUpdate {
                other,
                source,
                updated,
                twin,
            } => vec![
                format!("waits for {other}, whose update is to run the same program on {source}"),
                "hint: give each its own files".to_owned(),
                format!("`netctl service ps {updated}` says why that update waits"),
                format!("if {twin} is obsolete, run `netctl service rm {twin}`"),
            ],
        };
        f.write_str(&join_clauses(&clauses))
    }
}

/// Lists what [`find_conflict`] needs to know. Most tasks have no possible rival, and so no question.
pub(crate) fn list_questions(candidate: &Assignment, writers: &[Writer<'_>]) -> Questions {
    let mut questions = Questions::default();
    for other in writers {
        // The three cases of the module's comment. All depend on where the sources of the two tasks lead.
        let is_foreign = !is_same_service(candidate, other.task);
        let may_be_removed = is_foreign && other.stage == Stage::Unassigned && data_mounts(other.task).next().is_some();
        let may_hand_over = !ending_accesses(candidate, other).is_empty();
        let may_share_database = !is_same_slot(candidate, other.task) && may_share_database(candidate, other.task);
        if !(may_be_removed
            || may_hand_over
            || may_share_database
            || (is_foreign && may_be_rivals(candidate, other.task)))
        {
            continue;
        }

        if may_be_removed {
            questions.services.insert(service_key(other.task));
        }
        if let Some(image) = candidate.run.image.as_ref().filter(|_| may_share_database) {
            let question = questions.image.get_or_insert_with(|| ImageQuestion {
                image: image.clone(),
                container: None,
            });
            if other.stage.may_have_processes() && question.container.is_none() {
                question.container = other.container.map(str::to_owned);
            }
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
        .or_else(|| find_ending_writer(candidate, writers, findings))
        .or_else(|| find_active_rival(task, writers, findings))
        .or_else(|| find_preceding_update(candidate, writers))
        .or_else(|| find_preceding_rival(candidate, writers, findings))
}

/// Returns the source on which `other` is a twin of `task`, unless an update takes that source from it.
fn source_kept_by_twin(task: &Assignment, other: &Assignment) -> Option<Source> {
    let mut kept = list_accesses(other);
    kept.retain(|access| !access.writer.gives_up.contains(&access.source));

    let (mount, rivalry) = find_rivalry(task, other, |ours, theirs| {
        let overlap = Findings::default().compare(task, ours.mount, other, theirs.mount)?;
        Rivalry::find(ours, theirs, overlap).filter(|_| kept.iter().any(|access| access.mount == theirs.mount))
    })?;
    (rivalry.kind == RivalryKind::Twins).then(|| Source::of(task, mount))
}

/// Finds an update that is to run a twin of `candidate`, and whose hold the first file of `candidate` would end.
///
/// If a twin had the files before that update, the leader has marked them as contested.
fn find_preceding_update(candidate: &Writer<'_>, writers: &[Writer<'_>]) -> Option<Conflict> {
    let task = candidate.task;
    of_other_services(task, writers)
        .filter(|other| match other.stage {
            Stage::Held => true,
            // No old task goes on in its slot, so it takes its turn like any rival.
            Stage::Upcoming => expects(other.task, Expectation::Former) && precedence(other) < precedence(candidate),
            Stage::Active | Stage::Replaced | Stage::Unassigned => false,
        })
        .filter(|update| !expects(update.task, Expectation::Contested))
        .find_map(|update| {
            let source = source_kept_by_twin(task, update.task)?;
            (!has_run_on(candidate, &source)).then(|| Conflict::ReservedForUpdate {
                source,
                other: update.task.id.clone(),
                updated: update.task.service.clone(),
                twin: task.service.clone(),
            })
        })
}

fn expects(task: &Assignment, kind: Expectation) -> bool {
    task.details.expected_files.iter().any(|files| files.kind == kind)
}

/// Whether the writer's slot was the last to run on `source`.
fn has_run_on(writer: &Writer<'_>, source: &Source) -> bool {
    writer.is_incumbent
        && writer
            .last_started
            .is_some_and(|last| written_mounts(&last.run).any(|mount| Source::of(last, mount) == *source))
}

/// Finds a rival that does not run yet, but has its turn before `candidate`.
///
/// A rival keeps its turn while it restarts or is updated, and has the first turn after a reboot. Otherwise the two
/// services would take the data from each other.
fn find_preceding_rival(candidate: &Writer<'_>, writers: &[Writer<'_>], findings: &Findings) -> Option<Conflict> {
    let task = candidate.task;
    of_other_slots(task, writers)
        .filter(|other| other.stage == Stage::Upcoming && precedence(other) < precedence(candidate))
        .find_map(|other| {
            // Whichever of them starts first pulls the image.
            let conflict = compare_tasks(task, other.task, findings).filter(Conflict::is_rival)?;
            // A rival that must itself wait for another holds up nobody.
            let is_blocked = expects(other.task, Expectation::Contested)
                || find_active_rival(other.task, writers, findings).is_some();
            if is_blocked { None } else { Some(conflict) }
        })
}

/// Returns the key by which upcoming rivals take turns: the incumbent first, then the older service, then the lower slot.
/// The order is total, so two rivals never wait for each other.
fn precedence<'a>(writer: &Writer<'a>) -> (bool, (u64, u32), &'a Name, u32) {
    let task = writer.task;
    (!writer.is_incumbent, creation(task), &task.service, task.slot)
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
            for ours in written_mounts(&task.run) {
                // A mere reader of a parent directory, such as a backup program, is no reason to wait.
                let overlap = findings.compare(task, ours, other.task, theirs);
                if overlap == Some(Overlap::Same) || (!theirs.read_only && overlap.is_some()) {
                    return Some(Conflict::Stopping {
                        other: other.task.id.clone(),
                        source: Source::of(task, ours),
                    });
                }
            }
        }
    }
    None
}

/// Finds a task that is about to stop writing to files which are new to the service of `candidate`.
fn find_ending_writer(candidate: &Writer<'_>, writers: &[Writer<'_>], findings: &Findings) -> Option<Conflict> {
    let task = candidate.task;
    for ours in written_mounts(&task.run).filter(|mount| is_new_writer(candidate, mount, writers)) {
        for other in writers {
            let ending = ending_accesses(task, other);
            if !ending
                .iter()
                .any(|theirs| findings.compare(task, ours, other.task, theirs.mount).is_some())
            {
                continue;
            }

            let source = Source::of(task, ours);
            if other.stage != Stage::Active {
                return Some(Conflict::Stopping {
                    other: other.task.id.clone(),
                    source,
                });
            }
            // After a reboot, only the log knows that the two have shared these files before the other's update.
            if candidate.last_started.is_none() && has_current_files_in(task, ours) {
                continue;
            }
            // Its update may be paused, so the user needs a way out.
            let rivalry = Rivalry {
                kind: RivalryKind::GaveUp,
                is_enforced: true,
                leftover: other.task.service.clone(),
            };
            return Some(Conflict::Rival {
                other: other.task.id.clone(),
                source,
                rivalry,
            });
        }
    }
    None
}

/// Whether neither the last task in the slot of `candidate`, nor a running replica, writes to the source of `mount`.
fn is_new_writer(candidate: &Writer<'_>, mount: &Mount, writers: &[Writer<'_>]) -> bool {
    let running = writers
        .iter()
        .filter(|other| other.stage == Stage::Active)
        .map(|other| other.task);
    !running
        .chain(candidate.last_started)
        .any(|other| is_same_service(candidate.task, other) && writes_to(other, mount))
}

/// Whether the service of `task` has been using this node's source of `mount`, by the log. That records no subpaths.
fn has_current_files_in(task: &Assignment, mount: &Mount) -> bool {
    let mut own = task
        .details
        .expected_files
        .iter()
        .filter(|files| files.service == task.service);
    mount.subpath.is_none() && own.any(|files| files.is_current && files.is_local && files.source == mount.source)
}

/// The accesses of `other` that are about to end, and for which `task` waits if it is a new writer.
fn ending_accesses<'a>(task: &Assignment, other: &Writer<'a>) -> Vec<Access<'a>> {
    let (Some(ours), Some(theirs)) = (&task.details.data_writer, &other.task.details.data_writer) else {
        return Vec::new();
    };
    if !(ours.is_strict || theirs.is_strict) || other.task.id == task.id {
        return Vec::new();
    }

    match other.stage {
        Stage::Replaced | Stage::Unassigned => list_accesses(other.task),
        Stage::Active if !ours.is_job && !theirs.gives_up.is_empty() && !is_same_service(task, other.task) => {
            let mut accesses = list_accesses(other.task);
            accesses.retain(|access| theirs.gives_up.contains(&access.source));
            accesses
        }
        Stage::Active | Stage::Upcoming | Stage::Held => Vec::new(),
    }
}

/// Finds a rival of `task` that may have processes.
fn find_active_rival(task: &Assignment, writers: &[Writer<'_>], findings: &Findings) -> Option<Conflict> {
    of_other_slots(task, writers)
        .filter(|other| other.stage.may_have_processes())
        .find_map(|other| compare_tasks(task, other.task, findings))
}

/// Returns the conflict if the tasks are rivals under a rule that holds.
fn compare_tasks(task: &Assignment, other: &Assignment, findings: &Findings) -> Option<Conflict> {
    let rival = |(mount, rivalry)| Conflict::Rival {
        other: other.id.clone(),
        source: Source::of(task, mount),
        rivalry,
    };

    let of_services = find_rivalry(task, other, |ours, theirs| {
        let overlap = findings.compare(task, ours.mount, other, theirs.mount)?;
        Rivalry::find(ours, theirs, overlap).filter(|_| !is_same_service(task, other))
    });
    if let Some(found) = of_services {
        return Some(rival(found));
    }

    let of_databases = find_rivalry(task, other, |ours, theirs| {
        let overlap = findings.compare(task, ours.mount, other, theirs.mount);
        Rivalry::of_databases(ours, theirs).filter(|_| overlap == Some(Overlap::Same))
    })?;
    if !findings.has_database_in_common(task, other) && !findings.has_database_in_common(other, task) {
        return None;
    }
    Some(match findings.image {
        Some(ImageKind::NotPulled) => Conflict::Pulling {
            other: other.id.clone(),
        },
        _ => rival(of_databases),
    })
}

/// Checks everything that makes two tasks rivals, except where their sources lead.
fn may_be_rivals(task: &Assignment, other: &Assignment) -> bool {
    find_rivalry(task, other, |ours, theirs| {
        Rivalry::find(ours, theirs, Overlap::Same).filter(|_| may_have_same_source(ours.mount, theirs.mount))
    })
    .is_some()
}

/// Checks everything that makes two tasks servers of one database, except their image and where their sources lead.
fn may_share_database(task: &Assignment, other: &Assignment) -> bool {
    let found = find_rivalry(task, other, |ours, theirs| {
        Rivalry::of_databases(ours, theirs).filter(|_| may_have_same_source(ours.mount, theirs.mount))
    });
    task.run.image.is_some() && found.is_some()
}

/// Returns the first mount of `task` for which `judge` finds a rivalry that is enforced.
fn find_rivalry<'a>(
    task: &'a Assignment,
    other: &Assignment,
    judge: impl Fn(&Access<'_>, &Access<'_>) -> Option<Rivalry>,
) -> Option<(&'a Mount, Rivalry)> {
    let their_accesses = list_accesses(other);
    list_accesses(task).into_iter().find_map(|ours| {
        let rivalry = their_accesses
            .iter()
            .filter_map(|theirs| judge(&ours, theirs))
            .find(|rivalry| rivalry.is_enforced)?;
        Some((ours.mount, rivalry))
    })
}

fn list_accesses(task: &Assignment) -> Vec<Access<'_>> {
    match &task.details.data_writer {
        Some(writer) => Access::list(
            &task.service,
            Program::new(&task.run, &task.command),
            writer,
            &task.run.mounts,
        ),
        // netd describes only the tasks that write to data.
        None => Vec::new(),
    }
}

fn writes_to(task: &Assignment, mount: &Mount) -> bool {
    written_mounts(&task.run).any(|own| own.source == mount.source && own.subpath == mount.subpath)
}

fn of_other_slots<'w, 'a>(task: &'w Assignment, writers: &'w [Writer<'a>]) -> impl Iterator<Item = &'w Writer<'a>> {
    writers.iter().filter(move |other| !is_same_slot(task, other.task))
}

fn is_same_slot(task: &Assignment, other: &Assignment) -> bool {
    is_same_service(task, other) && task.slot == other.slot
}

fn of_other_services<'w, 'a>(task: &'w Assignment, writers: &'w [Writer<'a>]) -> impl Iterator<Item = &'w Writer<'a>> {
    writers.iter().filter(move |other| !is_same_service(task, other.task))
}

fn is_same_service(task: &Assignment, other: &Assignment) -> bool {
    task.service == other.service && task.identity == other.identity
}

fn service_key(task: &Assignment) -> ServiceKey {
    (task.service.clone(), task.identity.clone())
}

fn data_mounts(task: &Assignment) -> impl Iterator<Item = &Mount> {
    task.run.mounts.iter().filter(|mount| data_sharing::is_guarded(mount))
}
