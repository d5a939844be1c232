//! Remembers the revision of the newest assignments that a runner has read.
//!
//! The *runner* is the program that starts this node's tasks. Its *assignments* list those tasks, and come
//! from the *intent*, the cluster state that the managers replicate.
//!
//! After a restart, netd may hold an older intent until a manager answers. A runner would stop the tasks missing from
//! it, so netd waits for an intent at least as new.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Mutex,
};

use model::{Intent, problem::Cause};
use netd_support::problems::record_result;
use netd_util::IgnorePoison;
use serde::{Deserialize, Serialize};

/// The file's name in the run directory. A reboot clears it, but then no task runs and any intent is safe.
const FILE: &str = "assigned.json";

#[derive(Debug, Default, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct LatestAssignments {
    cluster: String,
    revision: u64,
}

/// Keeps a runner from receiving older assignments than it already has.
#[derive(Debug)]
pub struct AssignmentWatch {
    file: PathBuf,
    newest: Mutex<LatestAssignments>,
}

/// Whether a runner has got assignments since the host started.
pub(crate) fn were_sent(run_dir: &Path) -> bool {
    run_dir.join(FILE).exists()
}

fn read_latest(file: &Path) -> io::Result<LatestAssignments> {
    match std::fs::read(file) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(LatestAssignments::default()),
        json => Ok(serde_json::from_slice(&json?)?),
    }
}

impl AssignmentWatch {
    /// Loads the revision that an earlier netd left in the run directory.
    pub fn open(run_dir: &Path) -> AssignmentWatch {
        let file = run_dir.join(FILE);
        let newest = read_latest(&file);
        let hint = "netd replaces the file; check that this node's tasks run, with netctl task ls";
        record_result(Cause::Disk, &format!("read {}", file.display()), hint, &newest);
        AssignmentWatch {
            file,
            newest: Mutex::new(newest.unwrap_or_default()),
        }
    }

    /// Whether the intent is new enough for a runner. Revisions of another cluster are not compared.
    pub fn allows(&self, intent: &Intent) -> bool {
        let newest = self.newest.lock().ignore_poison();
        intent.revision > 0 && (newest.cluster != intent.cluster || newest.revision <= intent.revision)
    }

    /// Records the revision of `intent`. Call this before sending its assignments to a runner.
    pub fn record_sent(&self, intent: &Intent) {
        let sent = LatestAssignments {
            cluster: intent.cluster.clone(),
            revision: intent.revision,
        };
        let mut newest = self.newest.lock().ignore_poison();
        if *newest == sent {
            return;
        }

        let written = serde_json::to_vec(&sent)
            .map_err(std::io::Error::other)
            .and_then(|bytes| netd_config::write_atomic(&self.file, &bytes, 0o600));
        record_result(
            Cause::Disk,
            &format!("write {}", self.file.display()),
            "df -h",
            &written,
        );
        *newest = sent;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restarted_netd_sends_no_older_list() {
        let dir = std::env::temp_dir().join(format!("netd-assigned-{}", std::process::id()));
        std::fs::create_dir_all(&dir).unwrap();
        let at = |cluster: &str, revision| Intent {
            cluster: cluster.into(),
            revision,
            ..Intent::default()
        };
        let first = AssignmentWatch::open(&dir);
        assert!(!first.allows(&at("", 0)), "nothing is known yet");
        assert!(first.allows(&at("a", 7)));
        first.record_sent(&at("a", 7));
        let again = AssignmentWatch::open(&dir);
        let allowed = |revision| again.allows(&at("a", revision));
        assert_eq!([6, 7, 8].map(allowed), [false, true, true]);
        assert!(again.allows(&at("b", 1)), "another cluster");
        std::fs::remove_dir_all(&dir).unwrap();
    }
}
