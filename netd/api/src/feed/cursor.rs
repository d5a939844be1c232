//! Tracks one watcher's place in a change log, and renders the JSON lines that it has not received yet.
//!
//! A new watcher gets `reset` and a snapshot of all objects. Changes follow as `put` and `remove`. A `synced`
//! line tells the watcher that it is up to date, and where it can resume. The lines are assembled from encoded
//! objects, and nothing is queued for a slow watcher.

use model::{Map, Shared};

use super::change_log::{ChangeLog, Object};
use crate::http::labels::Selector;

/// A chunk ends with the line that reaches this many bytes. hyper buffers 16 chunks for a slow reader.
const CHUNK_BYTES: usize = 8 << 10;
/// After this many changes that its labels exclude, a watcher gets a newer position.
const MAX_SKIPPED: usize = 64;

pub(super) struct Cursor {
    selector: Selector,
    snapshot: Option<Snapshot>,
    /// The last change that was sent, or that the snapshot contains.
    sequence: u64,
    /// Changes that were skipped since the last `synced`; `None` if one is due.
    skipped: Option<usize>,
    /// For `synced`, if the watcher asked for it.
    revision: Option<u64>,
}

/// The objects that a new watcher still has to receive: those after `last_key`.
struct Snapshot {
    objects: Map<String, Shared<Object>>,
    last_key: Option<String>,
}

impl Cursor {
    /// Continues after a sequence number, or begins with everything.
    pub(super) fn new(log: &ChangeLog, after: Option<u64>, selector: Selector) -> Cursor {
        let after = match after {
            None if log.history_only => Some(log.oldest()),
            after => after,
        };
        Cursor {
            selector,
            snapshot: after.is_none().then(|| Snapshot {
                objects: log.objects.clone(),
                last_key: None,
            }),
            sequence: after.unwrap_or(log.end.sequence),
            skipped: None,
            revision: None,
        }
    }

    /// Makes the next lines end with a `synced` if the revision is new. The log that is read next must have it.
    pub(super) fn announce(&mut self, revision: u64) {
        if self.revision.replace(revision) != Some(revision) {
            self.skipped = None;
        }
    }

    /// The next lines; empty if the watcher has everything. `None` if it has fallen out of the history.
    pub(super) fn read(&mut self, log: &ChangeLog) -> Option<Vec<u8>> {
        if self.sequence < log.oldest() {
            return None;
        }

        let mut out = Vec::new();
        if let Some(snapshot) = &mut self.snapshot {
            if !snapshot.read(&self.selector, &mut out) {
                return Some(out);
            }
            self.snapshot = None;
        }

        for (sequence, record) in log.history.after(Some(self.sequence)) {
            if out.len() >= CHUNK_BYTES {
                return Some(out);
            }
            self.sequence = *sequence;
            let object = record
                .object
                .as_deref()
                .filter(|object| self.selector.matches(&object.labels));
            // An object that stops matching the selector is removed, as far as this watcher can tell.
            let matched_before = record
                .former_labels
                .as_ref()
                .is_some_and(|labels| self.selector.matches(labels));
            if object.is_some() || matched_before {
                write_change(&mut out, &record.key, object, Some(&record.position));
            } else {
                self.skipped = self.skipped.map(|count| count + 1);
            }
        }

        if self.skipped.is_none_or(|count| count >= MAX_SKIPPED) {
            write_synced(&mut out, &log.end.to_string(), self.revision);
            self.skipped = Some(0);
        }
        Some(out)
    }
}

impl Snapshot {
    /// Writes the next chunk of the snapshot. Returns whether it was the last one.
    fn read(&mut self, selector: &Selector, out: &mut Vec<u8>) -> bool {
        if self.last_key.is_none() {
            write(out, &[r#"{"type":"reset"}"#, "\n"]);
        }
        for (key, object) in self
            .objects
            .after(self.last_key.take())
            .filter(|(_, object)| selector.matches(&object.labels))
        {
            write_change(out, key, Some(object), None);
            if out.len() >= CHUNK_BYTES {
                self.last_key = Some(key.clone());
                return false;
            }
        }
        true
    }
}

fn write_synced(out: &mut Vec<u8>, position: &str, revision: Option<u64>) {
    write(out, &[r#"{"type":"synced","position":""#, position, "\""]);
    if let Some(revision) = revision {
        write(out, &[r#","revision":"#, &revision.to_string()]);
    }
    write(out, &["}\n"]);
}

/// Writes a [`model::api::WatchLine`].
fn write_change(out: &mut Vec<u8>, key: &str, object: Option<&Object>, position: Option<&str>) {
    write(
        out,
        &[r#"{"type":""#, object.map_or("remove", |_| "put"), r#"","key":"#],
    );
    // Writing a string to memory cannot fail.
    let _ = serde_json::to_writer(&mut *out, key);
    if let Some(object) = object {
        write(out, &[r#","object":"#, &object.json]);
    }
    if let Some(position) = position {
        write(out, &[r#","position":""#, position, "\""]);
    }
    write(out, &["}\n"]);
}

fn write(out: &mut Vec<u8>, parts: &[&str]) {
    parts.iter().for_each(|part| out.extend_from_slice(part.as_bytes()));
}
