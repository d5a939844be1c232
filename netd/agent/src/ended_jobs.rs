//! The last reports of jobs' tasks on this node, on disk.
//!
//! They keep a task from running again if the node reboots before the managers have heard of its end. They also name
//! its log after the runner has forgotten it.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
};

use model::{EndpointId, Intent, NodeId, api::TaskStatus, intent::JobProgress};
use serde::{Deserialize, Serialize};

use crate::local_tasks::is_placed_on;

/// In the state folder.
pub const FILE: &str = "ended-jobs.json";

#[derive(Debug, Default, Serialize, Deserialize)]
struct Stored {
    cluster: String,
    tasks: BTreeMap<EndpointId, TaskStatus>,
}

#[derive(Debug)]
pub struct EndedJobs {
    file: PathBuf,
    stored: Mutex<Stored>,
}

impl EndedJobs {
    pub(crate) fn open(state_dir: &Path, cluster: &str) -> EndedJobs {
        let file = state_dir.join(FILE);
        let stored: Option<Stored> = std::fs::read(&file)
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let tasks = stored
            .filter(|stored| stored.cluster == cluster)
            .unwrap_or_default()
            .tasks;
        EndedJobs {
            file,
            stored: Mutex::new(Stored {
                cluster: cluster.to_owned(),
                tasks,
            }),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Stored> {
        self.stored.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The last report of a slot that has ended here in its job's current run.
    pub fn get(&self, intent: &Intent, id: &EndpointId) -> Option<TaskStatus> {
        self.lock()
            .tasks
            .get(id)
            .filter(|status| is_final(intent, id, status))
            .cloned()
    }

    /// Stores a report if it ends a job's slot.
    pub(crate) fn record(&self, intent: &Intent, me: NodeId, id: &EndpointId, status: &TaskStatus) -> io::Result<()> {
        if !is_final(intent, id, status) {
            return Ok(());
        }
        let mut stored = self.lock();
        stored.tasks.insert(id.clone(), status.clone());
        // After a reboot the intent may be older than a report.
        stored
            .tasks
            .retain(|id, status| status.generation > intent.revision || is_final(intent, id, status));
        let logged = stored.tasks.iter().filter(|(id, _)| !is_placed_on(intent, me, id));
        let mut logged: Vec<_> = logged.map(|(id, status)| (status.at, id.clone())).collect();
        logged.sort_unstable();
        for (_, oldest) in logged.iter().rev().skip(JobProgress::LISTED as usize) {
            stored.tasks.remove(oldest);
        }
        netd_config::write_atomic(&self.file, &serde_json::to_vec(&*stored)?, 0o600)
    }
}

fn is_final(intent: &Intent, id: &EndpointId, status: &TaskStatus) -> bool {
    let service = id.slot().and_then(|(name, _)| intent.services.get(&name));
    service.is_some_and(|service| cluster::job::is_final(service, status))
}
