//! Applies [`Command::Annotated`], which sets the annotations of any object, and the labels of a new network.
//!
//! Annotations are key-value pairs that clients attach to an object. They are stored in its *record*, the object's
//! metadata in the intent.

use std::collections::BTreeMap;

use model::{
    Annotations,
    api::EngineDescription,
    intent::ObjectKey,
    limits::{MAX_ANNOTATION_BYTES, MAX_FILE_ANNOTATION_BYTES, MAX_SERVICE_ANNOTATION_BYTES},
};

use super::{Applied, Command, CommandRefusal, State};
use crate::placement::uses_engines;

/// The bytes that each entry counts beside its key and value.
const ENTRY_OVERHEAD: usize = 2;

/// The size of labels or annotations, as their limits count it.
pub(super) fn size_in_bytes(map: &Annotations) -> usize {
    map.iter()
        .map(|(key, value)| key.len() + value.len() + ENTRY_OVERHEAD)
        .sum()
}

/// The maximum total size of an object's annotations.
fn max_bytes(key: &ObjectKey) -> usize {
    match key {
        ObjectKey::Service(_) => MAX_SERVICE_ANNOTATION_BYTES,
        ObjectKey::File(..) => MAX_FILE_ANNOTATION_BYTES,
        ObjectKey::Cluster | ObjectKey::Node(_) | ObjectKey::Network(_) => MAX_ANNOTATION_BYTES,
    }
}

/// Whether an object's annotations stay valid if the annotation `name` is set to `value`.
pub fn has_room_for(key: &ObjectKey, annotations: &Annotations, name: &str, value: &str) -> bool {
    let mut all = annotations.clone();
    all.insert(name.to_owned(), value.to_owned());
    check(key, &[&all]).is_ok()
}

/// Checks that `maps` together stay within the object's limit, and have no empty key.
pub(super) fn check(key: &ObjectKey, maps: &[&Annotations]) -> Result<(), CommandRefusal> {
    let bytes: usize = maps.iter().copied().map(size_in_bytes).sum();
    let why = if bytes > max_bytes(key) {
        format!("have {bytes} bytes, more than {}", max_bytes(key))
    } else if maps.iter().any(|map| map.contains_key("")) {
        "have an empty key".to_owned()
    } else {
        return Ok(());
    };

    let what = if matches!(key, ObjectKey::Network(_)) {
        "labels and annotations"
    } else {
        "annotations"
    };
    Err(CommandRefusal::invalid(
        format!("the {what} of the {} {} {why}", key.kind(), key.name()),
        "use fewer or shorter ones, each with a key",
    ))
}

/// Returns `map` with the entries of `patch` set (`Some`) or removed (`None`).
pub(super) fn patched(mut map: Annotations, patch: &BTreeMap<String, Option<String>>) -> Annotations {
    for (key, value) in patch {
        match value {
            Some(value) => map.insert(key.clone(), value.clone()),
            None => map.remove(key),
        };
    }
    map
}

impl State {
    /// Applies `command`, then annotates its object. If either is refused, neither takes effect.
    pub(super) fn annotate(
        &mut self,
        index: u64,
        labels: &BTreeMap<String, String>,
        patch: &BTreeMap<String, Option<String>>,
        command: &Command,
    ) -> Result<Applied, CommandRefusal> {
        let key = command.object().ok_or_else(|| {
            CommandRefusal::invalid("this change has no object to annotate", "send it without annotations")
        })?;
        let annotations = patched(self.intent.record(&key).annotations.clone(), patch);
        check(&key, &[labels, &annotations])?;

        let applied = self.execute(index, command)?;
        if applied == Applied::Unchanged && annotations == self.intent.record(&key).annotations {
            return Ok(applied);
        }

        let record = self.intent_mut(index).records.or_default(key.to_string());
        record.annotations = annotations;
        if let ObjectKey::Network(_) = key {
            record.created = index;
            record.labels = labels.clone();
        }
        if let ObjectKey::File(kind, name) = &key
            && let Some(file) = self.files.of_mut(*kind).get_mut(name)
        {
            file.changed = index;
        }

        // A node's Docker engine is described in an annotation, and placement depends on it.
        if matches!(key, ObjectKey::Node(_)) && patch.contains_key(EngineDescription::ANNOTATION) {
            let users = self
                .intent
                .services
                .iter()
                .filter(|(_, service)| uses_engines(&service.spec));
            let names: Vec<_> = users.map(|(name, _)| name.clone()).collect();
            self.place_all(index, names);
        }

        Ok(if applied == Applied::Unchanged {
            Applied::Done
        } else {
            applied
        })
    }
}
