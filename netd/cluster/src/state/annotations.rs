//! Annotations of all objects, and labels of networks.

use std::collections::BTreeMap;

use model::{Annotations, api::EngineDescription, intent::ObjectKey};

use super::{Applied, Command, CommandRefusal, State};
use crate::placement::uses_engines;

/// Most bytes of keys and values.
fn limit(key: &ObjectKey) -> usize {
    match key {
        ObjectKey::Service(_) => 512 << 10,
        // With the largest config and its labels they fit into one command.
        ObjectKey::File(..) => 4 << 10,
        ObjectKey::Cluster | ObjectKey::Node(_) | ObjectKey::Network(_) => 64 << 10,
    }
}

/// Whether an object's annotations stay within its limit with one more, or with a new value for it.
pub fn has_room_for(key: &ObjectKey, annotations: &Annotations, name: &str, value: &str) -> bool {
    let mut all = annotations.clone();
    all.insert(name.to_owned(), value.to_owned());
    check(key, &[&all]).is_ok()
}

pub(super) fn check(key: &ObjectKey, maps: &[&Annotations]) -> Result<(), CommandRefusal> {
    let bytes: usize = maps
        .iter()
        .copied()
        .flatten()
        .map(|(key, value)| key.len() + value.len() + 2)
        .sum();
    let why = if bytes > limit(key) {
        format!("have {bytes} bytes, more than {}", limit(key))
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
        let applied = self.run(index, command)?;
        if applied == Applied::Unchanged && annotations == self.intent.record(&key).annotations {
            return Ok(applied);
        }
        let record = self.change(index).records.or_default(key.to_string());
        record.annotations = annotations;
        if let ObjectKey::Network(_) = key {
            (record.created, record.labels) = (index, labels.clone());
        }
        if let ObjectKey::File(kind, name) = &key
            && let Some(file) = self.files.of_mut(*kind).get_mut(name)
        {
            file.changed = index;
        }
        if matches!(key, ObjectKey::Node(_)) && patch.contains_key(EngineDescription::ANNOTATION) {
            let users = self.intent.services.iter().filter(|(_, s)| uses_engines(&s.spec));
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
