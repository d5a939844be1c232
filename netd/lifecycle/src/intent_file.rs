//! Stores the last intent, the cluster's configuration, on disk, for a start without managers.
//!
//! One file holds a snapshot, another one line for each later change. So the cost of a change does not grow with the
//! cluster. Reading skips lines that do not continue the current revision, so a crash loses at most the last change.

use std::{
    fs::{File, OpenOptions},
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use cluster::redaction::{edition_of, is_redacted};
use model::{
    Intent,
    intent::{IntentDelta, Service},
};

/// The snapshot.
pub(crate) const SNAPSHOT: &str = "intent.json";
/// Changes since the snapshot.
pub(crate) const CHANGES: &str = "intent-changes.json";
/// The changes may grow to this many bytes, however small the snapshot is.
const MIN_CHANGES_LIMIT: usize = 64 << 10;

/// Reads the snapshot and applies its changes. Returns `None` if the snapshot is missing or unreadable.
pub(crate) fn read(state_dir: &Path) -> Option<Arc<Intent>> {
    let bytes = std::fs::read(state_dir.join(SNAPSHOT)).ok()?;
    let mut intent: Intent = serde_json::from_slice(&bytes)
        .inspect_err(|e| tracing::warn!("{SNAPSHOT}: {e}; managers will send it again"))
        .ok()?;

    let changes = std::fs::read(state_dir.join(CHANGES)).unwrap_or_default();
    for line in changes.split(|b| *b == b'\n') {
        // The last one may be half-written.
        let Ok(delta) = serde_json::from_slice::<IntentDelta>(line) else {
            continue;
        };
        if delta.from > 0 && delta.cluster == intent.cluster {
            intent.apply(delta);
        }
    }
    Some(Arc::new(intent))
}

/// Whether the files have values that a confined worker no longer needs. An appended change would leave them there.
fn must_forget(saved: &Intent, current: &Intent) -> bool {
    let has_values = |service: Option<&Service>| service.is_some_and(|service| !is_redacted(&service.spec));
    let mut changes = saved.services.diff(&current.services);
    edition_of(current).is_some()
        && (edition_of(saved).is_none() || changes.any(|(_, old, new)| has_values(old) && !has_values(new)))
}

/// Writes the snapshot and its changes.
pub(crate) struct IntentFile {
    state_dir: PathBuf,
    /// The intent on disk; the default value if unknown.
    saved: Arc<Intent>,
    /// Sizes of the snapshot and of the changes, in bytes.
    snapshot_bytes: usize,
    changes_bytes: usize,
}

impl IntentFile {
    /// The first write is a snapshot, because the existing changes may end in a partial line.
    pub(crate) fn new(state_dir: PathBuf) -> IntentFile {
        IntentFile {
            state_dir,
            saved: Arc::default(),
            snapshot_bytes: 0,
            changes_bytes: 0,
        }
    }

    /// Appends the difference to `current`, or writes a new snapshot once the changes exceed half of the old one.
    pub(crate) fn write(&mut self, current: &Arc<Intent>) -> io::Result<()> {
        // After a failure below, `saved` stays empty, so that the next write is a snapshot.
        let saved = std::mem::take(&mut self.saved);
        if saved.revision > 0 && saved.cluster == current.cluster && !must_forget(&saved, current) {
            let mut line = serde_json::to_vec(&saved.delta_to(current))?;
            line.push(b'\n');
            if self.changes_bytes + line.len() <= MIN_CHANGES_LIMIT.max(self.snapshot_bytes / 2) {
                self.append_change(&line)?;
                self.saved = current.clone();
                return Ok(());
            }
        }

        self.write_snapshot(current)?;
        self.saved = current.clone();
        Ok(())
    }

    fn append_change(&mut self, line: &[u8]) -> io::Result<()> {
        let path = self.state_dir.join(CHANGES);
        let mut file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
        file.write_all(line)?;
        netd_config::disk_writes::watch_write(|| file.sync_data())?;
        self.changes_bytes += line.len();
        Ok(())
    }

    /// Replaces the snapshot, and then empties the changes.
    fn write_snapshot(&mut self, intent: &Intent) -> io::Result<()> {
        let bytes = serde_json::to_vec(intent)?;
        netd_config::write_atomic(&self.state_dir.join(SNAPSHOT), &bytes, 0o600)?;
        match File::options().write(true).open(self.state_dir.join(CHANGES)) {
            Ok(file) => file.set_len(0)?,
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(e),
        }
        self.snapshot_bytes = bytes.len();
        self.changes_bytes = 0;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use model::intent::Service;

    use super::*;

    fn with(before: &Intent, revision: u64, service: &str) -> Arc<Intent> {
        let mut now = before.clone();
        now.revision = revision;
        now.cluster = "c".into();
        now.services.insert(service.parse().unwrap(), Service::default());
        Arc::new(now)
    }

    fn folder(name: &str) -> PathBuf {
        let state = std::env::temp_dir().join(format!("netd-last-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&state);
        std::fs::create_dir_all(&state).unwrap();
        state
    }

    #[test]
    fn a_change_costs_what_has_changed() {
        let state = folder("cost");
        let mut last = IntentFile::new(state.clone());
        let mut now = Arc::new(Intent::default());
        for n in 1..=2000 {
            now = with(&now, n, &format!("s{n}"));
        }
        last.write(&now).unwrap();
        let sizes = || {
            let of = |name| std::fs::metadata(state.join(name)).map_or(0, |m| m.len());
            (of(SNAPSHOT), of(CHANGES))
        };
        let (snapshot, changes) = sizes();
        assert_eq!(changes, 0);
        for n in 2001..=2010 {
            now = with(&now, n, &format!("s{n}"));
            last.write(&now).unwrap();
            assert_eq!(read(&state).unwrap(), now);
        }
        let (same, changes) = sizes();
        assert_eq!(same, snapshot);
        assert!(changes > 0 && changes < snapshot / 50, "{changes} of {snapshot}");
        // Many changes trigger a new snapshot.
        for n in 2011..=4000 {
            now = with(&now, n, &format!("s{n}"));
            last.write(&now).unwrap();
        }
        let (more, changes) = sizes();
        assert!(more > snapshot && changes <= more / 2 + MIN_CHANGES_LIMIT as u64);
        assert_eq!(read(&state).unwrap(), now);
        std::fs::remove_dir_all(state).unwrap();
    }

    #[test]
    fn a_confined_worker_keeps_no_values_but_those_of_its_tasks() {
        use cluster::redaction::{Merger, Redactor};

        let me = model::NodeId(1);
        let redact = |whole: &Intent| {
            let (redacted, nothing) = (Redactor::default().redact(whole, b"key"), Intent::default());
            let own = redacted.own_services(&nothing, &redacted.changed_since(&nothing), me);
            Arc::new(Merger::receive(None, own).merge(&redacted.shared, me).unwrap())
        };
        let mut whole = Intent::clone(&with(&Intent::default(), 5, "plain"));
        for name in ["foreign", "own"] {
            whole.services.or_default(name.parse().unwrap()).spec.command = vec![format!("value of {name}")];
        }
        let placed = [(me, [1].into_iter().collect())];
        whole
            .placements
            .insert("own".parse().unwrap(), placed.into_iter().collect());

        let state = folder("forget");
        let mut last = IntentFile::new(state.clone());
        let mut stored_values = |intent: Arc<Intent>| {
            last.write(&intent).unwrap();
            assert_eq!(read(&state).unwrap(), intent);
            let text = [SNAPSHOT, CHANGES].map(|name| std::fs::read_to_string(state.join(name)).unwrap_or_default());
            ["value of foreign", "value of own"].map(|value| text.concat().contains(value))
        };
        assert_eq!(stored_values(whole.clone().into()), [true, true]);
        assert_eq!(stored_values(redact(&whole)), [false, true]);
        whole.revision += 1;
        whole.placements.clear();
        assert_eq!(stored_values(redact(&whole)), [false, false]);
        std::fs::remove_dir_all(state).unwrap();
    }

    #[test]
    fn what_was_cut_short_or_is_of_another_time_is_passed_over() {
        let state = folder("cut");
        let mut last = IntentFile::new(state.clone());
        let one = with(&Intent::default(), 5, "web");
        let two = with(&one, 7, "api");
        let three = with(&two, 9, "db");
        last.write(&one).unwrap();
        last.write(&two).unwrap();
        last.write(&three).unwrap();
        let changes = std::fs::read(state.join(CHANGES)).unwrap();
        // Power failed while the last line was being written.
        std::fs::write(state.join(CHANGES), &changes[..changes.len() - 9]).unwrap();
        assert_eq!(read(&state).unwrap(), two);
        IntentFile::new(state.clone()).write(&three).unwrap();
        assert_eq!(read(&state).unwrap(), three);
        // Power failed before the previous snapshot's changes were deleted.
        std::fs::write(state.join(CHANGES), &changes).unwrap();
        assert_eq!(read(&state).unwrap(), three);
        // Another cluster's.
        let mut other = (*one).clone();
        other.cluster = "d".into();
        std::fs::write(state.join(SNAPSHOT), serde_json::to_vec(&other).unwrap()).unwrap();
        assert_eq!(read(&state).unwrap().revision, 5);
        std::fs::remove_dir_all(state).unwrap();
    }
}
