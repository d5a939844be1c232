//! Stores the final status of this node's tasks that must not run again.
//!
//! A *slot* is one numbered place of a service, in which tasks run. It ends for good when, for example, its
//! job has completed. Its *generation* is the version of the specification that its task was started with.
//!
//! The stored reports keep a task from running again if the node reboots before the managers have heard of its
//! end. They also name its log after the runner, which starts the tasks, has forgotten it.

#[cfg(test)]
mod tests;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard},
};

use cluster::job;
use model::{
    EndpointId, Intent, NodeId,
    api::{TaskState, TaskStatus},
    intent::{JobProgress, Service},
    problem::{Cause, Problem},
    reasons::TaskReason,
};
use netd_util::IgnorePoison;
use serde::{Deserialize, Serialize};

use crate::{local_tasks::is_placed_on, task_history_file::interrupted};

/// The file's name in the state directory.
pub const FILE: &str = "ended-jobs.json";

#[derive(Debug, Default, Serialize, Deserialize)]
struct Stored {
    cluster: String,
    /// The final report of each ended slot.
    tasks: BTreeMap<EndpointId, TaskStatus>,
    /// Tasks that may run only once, and have begun.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    begun: BTreeMap<EndpointId, TaskStatus>,
    /// Kept only for services that are not jobs. Scaling can bring their slots back with the same generation,
    /// and such a slot must run again.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    stays: BTreeMap<EndpointId, Stay>,
}

/// The content of the file. A reason is no part of a status's JSON, so it has a key of its own.
#[derive(Serialize)]
struct StoredFile<'a> {
    #[serde(flatten)]
    stored: &'a Stored,
    #[serde(flatten)]
    reasons: StoredReasons,
}

#[derive(Serialize, Deserialize)]
struct StoredReasons {
    /// The reasons of [`Stored::tasks`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    reasons: BTreeMap<EndpointId, TaskReason>,
}

/// The revisions of the cluster state between which a slot was on this node. After a reboot, the node's copy
/// of that state may be older than either.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct Stay {
    from: u64,
    until: Option<u64>,
}

/// Why the file cannot be read.
#[derive(Debug)]
struct Damage {
    why: String,
    /// The slots whose ends it may have held, with their generations.
    doubted: BTreeMap<EndpointId, u64>,
}

/// The final reports of this node's slots, in memory and in [`FILE`].
#[derive(Debug)]
pub struct EndedJobs {
    file: PathBuf,
    stored: Mutex<Stored>,
    damage: Option<Damage>,
}

impl EndedJobs {
    /// Loads the file. If the host has `rebooted` since a task last ran, begun tasks count as interrupted.
    pub(crate) fn open(state_dir: &Path, cluster: &str, intent: &Intent, me: NodeId, rebooted: bool) -> EndedJobs {
        let file = state_dir.join(FILE);
        let (mut stored, damage) = match read_file(&file) {
            Ok(stored) if stored.cluster == cluster => (stored, None),
            // The file is missing, or belongs to another cluster.
            Ok(_) => (Stored::default(), None),
            Err(e) => {
                let damage = Damage {
                    why: e.to_string(),
                    doubted: slots_that_can_end(intent, me),
                };
                (Stored::default(), Some(damage))
            }
        };

        stored.cluster = cluster.to_owned();
        if rebooted {
            let begun = std::mem::take(&mut stored.begun).into_iter();
            stored.tasks.extend(begun.map(|(id, status)| (id, interrupted(status))));
        }

        let ended = EndedJobs {
            file,
            stored: Mutex::new(stored),
            damage,
        };
        if rebooted && !ended.lock().stays.is_empty() {
            ended.write_or_warn(&ended.lock());
        }
        ended
    }

    fn lock(&self) -> MutexGuard<'_, Stored> {
        self.stored.lock().ignore_poison()
    }

    /// The last report of a slot that has ended here, and has not been asked to run again.
    pub fn get(&self, intent: &Intent, id: &EndpointId) -> Option<TaskStatus> {
        let stored = self.lock();
        let left_at = stored.stays.get(id).and_then(|stay| stay.until);
        if left_at.is_some_and(|revision| revision <= intent.revision) {
            return None;
        }
        stored
            .tasks
            .get(id)
            .filter(|status| is_final(intent, id, status))
            .cloned()
    }

    /// Whether the unreadable file may have held this slot's end.
    pub(crate) fn may_have_ended(&self, id: &EndpointId, generation: u64) -> bool {
        self.damage
            .as_ref()
            .is_some_and(|damage| damage.doubted.get(id) == Some(&generation))
    }

    /// Describes the unreadable file for the node's status. `None` if it could be read.
    pub(crate) fn problem(&self) -> Option<Problem> {
        let why = &self.damage.as_ref()?.why;
        let file = self.file.display();
        Some(
            Problem::new(
                format!("{file} cannot be read: {why}; tasks that may have ended here are not started"),
                "restore the file, or delete it to let them run, then restart netd",
            )
            .caused_by(Cause::Disk),
        )
    }

    /// Stores a report if it ends a slot, or begins one that may run only once.
    ///
    /// Also forgets the end of a long-running service's slot that runs again. Other reports need not survive a
    /// reboot, and are ignored.
    pub(crate) fn record(&self, intent: &Intent, me: NodeId, id: &EndpointId, status: &TaskStatus) -> io::Result<()> {
        let Some((service, slot)) = service_of(intent, id) else {
            return Ok(());
        };
        let mut stored = self.lock();
        let is_long_running = service.spec.job.is_none();
        let begins_single_run = matches!(status.state, TaskState::Starting | TaskState::Running)
            && status.generation == service.generation
            && job::runs_at_most_once(service, slot);

        if job::is_final(service, slot, status) {
            stored.begun.remove(id);
            stored.tasks.insert(id.clone(), status.clone());
        } else if begins_single_run && !stored.has_recorded_start(id, status) {
            stored.tasks.remove(id);
            stored.begun.insert(id.clone(), status.clone());
        } else if is_long_running && !status.state.is_end() {
            return self.forget_end(&mut stored, id);
        } else {
            return Ok(());
        }

        if is_long_running {
            let from = intent.revision;
            stored.stays.insert(id.clone(), Stay { from, until: None });
        }
        stored.prune(intent, me);
        self.write(&stored)
    }

    /// Removes the end, if any, of a slot that was asked to run again. A rollback must not find the old end.
    fn forget_end(&self, stored: &mut Stored, id: &EndpointId) -> io::Result<()> {
        if stored.tasks.remove(id).is_none() {
            return Ok(());
        }
        stored.stays.remove(id);
        self.write(stored)
    }

    /// Records which slots of long-running services have left this node.
    pub(crate) fn record_departures(&self, intent: &Intent, me: NodeId) {
        let mut stored = self.lock();
        let Stored { stays, begun, .. } = &mut *stored;
        let mut changed = false;
        for (id, stay) in stays {
            // An intent from before the slot's arrival lacks it too, which is no departure.
            let is_expected_here = stay.until.is_none() && stay.from <= intent.revision;
            if is_expected_here && !is_placed_on(intent, me, id) {
                stay.until = Some(intent.revision);
                begun.remove(id);
                changed = true;
            }
        }
        if changed {
            self.write_or_warn(&stored);
        }
    }

    /// Replaces the file, unless it was unreadable at the start. The reports then stay in memory only.
    fn write(&self, stored: &Stored) -> io::Result<()> {
        match self.damage {
            // A new file would hide the loss from the next netd.
            Some(_) => Ok(()),
            None => netd_config::write_atomic(&self.file, &stored.encode()?, 0o600),
        }
    }

    fn write_or_warn(&self, stored: &Stored) {
        if let Err(e) = self.write(stored) {
            tracing::warn!("{} cannot be written: {e}", self.file.display());
        }
    }
}

impl Stored {
    fn encode(&self) -> serde_json::Result<Vec<u8>> {
        let mut reasons = BTreeMap::new();
        for (id, status) in &self.tasks {
            if let Some(reason) = status.reason {
                reasons.insert(id.clone(), reason);
            }
        }
        serde_json::to_vec(&StoredFile {
            stored: self,
            reasons: StoredReasons { reasons },
        })
    }

    fn decode(json: &[u8]) -> serde_json::Result<Stored> {
        // Two passes, because the error of a flattened field would not point to the damaged place.
        let mut stored: Stored = serde_json::from_slice(json)?;
        let StoredReasons { reasons } = serde_json::from_slice(json)?;
        for (id, status) in &mut stored.tasks {
            status.reason = reasons.get(id).copied();
        }
        Ok(stored)
    }

    fn has_recorded_start(&self, id: &EndpointId, status: &TaskStatus) -> bool {
        self.begun
            .get(id)
            .is_some_and(|known| known.state == status.state && known.generation == status.generation)
    }

    /// Drops the reports that are no longer needed.
    fn prune(&mut self, intent: &Intent, me: NodeId) {
        // A generation is a revision of the intent. After a reboot the intent may be older than a report, and
        // cannot tell yet whether that is final.
        self.tasks
            .retain(|id, status| status.generation > intent.revision || is_final(intent, id, status));

        // The reports of slots that have left this node only name their logs, so the newest ones suffice.
        let departed = self.tasks.iter().filter(|(id, _)| !is_placed_on(intent, me, id));
        let mut departed: Vec<_> = departed.map(|(id, status)| (status.at, id.clone())).collect();
        departed.sort_unstable();
        for (_, oldest) in departed.iter().rev().skip(JobProgress::LISTED as usize) {
            self.tasks.remove(oldest);
        }

        self.stays
            .retain(|id, _| self.tasks.contains_key(id) || self.begun.contains_key(id));
    }
}

fn read_file(file: &Path) -> io::Result<Stored> {
    match std::fs::read(file) {
        Ok(bytes) => Ok(Stored::decode(&bytes)?),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Stored::default()),
        Err(e) => Err(e),
    }
}

/// This node's slots that can end for good, with their generations.
fn slots_that_can_end(intent: &Intent, me: NodeId) -> BTreeMap<EndpointId, u64> {
    let slots = intent.tasks_on(me).filter_map(|(name, service, slot)| {
        let (spec, generation) = service.template(slot);
        (spec.can_complete() || job::can_fail(spec)).then(|| (EndpointId::task(name, slot), generation))
    });
    slots.collect()
}

fn service_of<'a>(intent: &'a Intent, id: &EndpointId) -> Option<(&'a Service, u32)> {
    let (name, slot) = id.slot()?;
    Some((intent.services.get(&name)?, slot))
}

fn is_final(intent: &Intent, id: &EndpointId, status: &TaskStatus) -> bool {
    service_of(intent, id).is_some_and(|(service, slot)| job::is_final(service, slot, status))
}
