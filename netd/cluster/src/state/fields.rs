//! Applies [`Command::SetFields`], and stores named fields in snapshots.
//!
//! The original state has a positional encoding that cannot grow. So properties that were added later are *named
//! fields* (`model::fields`), which are stored as JSON. See "Adding a stored field" in docs/design/state.md.
//!
//! A manager stops at a command with an unknown field, and refuses such a snapshot. A worker skips the increment and
//! keeps its last view.
//!
//! The cluster's fields `register`, `unnamed_volumes` and `replica_files` are exceptions, because they are large and
//! change often. Only the state machine writes them, increments carry only their changed entries, and they count for
//! neither the entity tag nor the limit of size.

use std::sync::Arc;

use model::{
    Release,
    fields::{Fields, ObjectPatch},
    intent::ObjectKey,
    limits::MAX_FIELDS_BYTES,
};
use serde::{Deserialize, Serialize};

use super::{Applied, Command, CommandRefusal, SnapshotError, State};
use crate::stored::Rules;

pub(super) fn check_size(key: &ObjectKey, json: Option<String>) -> Result<(), CommandRefusal> {
    let bytes = json.map_or(0, |json| json.len());
    if bytes <= MAX_FIELDS_BYTES {
        return Ok(());
    }
    Err(CommandRefusal::invalid(
        format!(
            "the settings of the {} {} have {bytes} bytes, more than {MAX_FIELDS_BYTES}",
            key.kind(),
            key.name()
        ),
        "use fewer or shorter values",
    ))
}

/// The body of the snapshot's extension `fields`, as JSON.
#[derive(PartialEq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Extension {
    release: Option<Release>,
    objects: Fields,
}

impl State {
    /// Patches an object's fields, and then applies `command` to the same object. Both take effect, or neither.
    pub(super) fn set_fields(
        &mut self,
        index: u64,
        patch: &ObjectPatch,
        command: Option<&Command>,
    ) -> Result<Applied, CommandRefusal> {
        let key = patch.object();
        match command {
            None => self.check_exists(&key)?,
            Some(command) if takes_fields(command) && command.object().as_ref() == Some(&key) => {}
            Some(_) => {
                return Err(CommandRefusal::invalid(
                    format!("this change cannot set fields of the {} {}", key.kind(), key.name()),
                    "send them as a change of their own",
                ));
            }
        }

        let before = self.intent();
        let mut fields = before.fields.clone();
        fields.apply(patch);
        check_size(&key, fields.json(&key))?;
        crate::nat::check_fields(&before, &fields)?;

        let changed = fields != before.fields;
        // The command runs second, so that it can check and use the new values.
        if changed {
            self.intent_mut(index).fields = fields;
        }
        let outcome = match (command, &key) {
            (Some(command), _) => self.execute(index, command),
            (None, ObjectKey::Network(name)) => self.grow_network(index, name),
            (None, _) => Ok(Applied::Unchanged),
        };

        match outcome {
            Ok(applied) => {
                self.place_after_field_change(index, &key, &before.fields);
                Ok(if changed && applied == Applied::Unchanged {
                    Applied::Done
                } else {
                    applied
                })
            }
            Err(refusal) => {
                self.intent = before;
                Err(refusal)
            }
        }
    }

    fn place_after_field_change(&mut self, index: u64, key: &ObjectKey, before: &Fields) {
        let cluster = &self.intent.fields.cluster;
        if !Rules::of_cluster(&before.cluster).stay_means_all_rules && Rules::of_cluster(cluster).stay_means_all_rules {
            // The rules change for the cluster and for the services that say `stay`. An upgrade must stop no task.
            self.place_sparing_files(index, self.waiting_services());
        } else if before.cluster.volumes != cluster.volumes {
            self.place_waiting(index);
        } else if before.cluster.stay_all != cluster.stay_all {
            self.place_sparing_files(index, self.waiting_services());
        }

        // An outage moves no slot. Its end may give a node to slots that have none.
        if let ObjectKey::Node(node) = key
            && before.node(*node).outage != self.intent.fields.node(*node).outage
        {
            self.place_sparing_files(index, self.waiting_or_global_services());
        }
    }

    /// Encodes the snapshot's extension `fields`. Returns `None` until the log has held a field.
    pub(super) fn encode_fields(&self) -> Result<Option<Vec<u8>>, SnapshotError> {
        let extension = Extension {
            release: self.fields_release,
            objects: self.intent.fields.clone(),
        };
        if extension == Extension::default() {
            return Ok(None);
        }

        let body = serde_json::to_vec(&extension).map_err(|e| SnapshotError::Malformed(e.to_string()))?;
        Ok(Some(body))
    }

    pub(super) fn decode_fields(&mut self, body: &[u8]) -> Result<(), SnapshotError> {
        let extension: Extension = serde_json::from_slice(body).map_err(|e| {
            if e.is_data() {
                SnapshotError::UnknownField(e.to_string())
            } else {
                SnapshotError::Malformed(e.to_string())
            }
        })?;

        self.fields_release = extension.release;
        Arc::make_mut(&mut self.intent).fields = extension.objects;
        self.copy_further_subnets();
        Ok(())
    }
}

/// Whether `command` may be combined with a patch.
///
/// These commands leave their object in place or remove its fields too, so no field is left without its object.
fn takes_fields(command: &Command) -> bool {
    matches!(
        command,
        Command::CreateNetwork { .. }
            | Command::RemoveNetwork { .. }
            | Command::UpdateNode { .. }
            | Command::UpdateSettings(_)
    )
}
