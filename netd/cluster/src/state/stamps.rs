//! Records when objects were created and changed.
//!
//! The times and versions go into each object's *record* in the intent. The state machine has no clock. Instead the
//! leader writes its wall clock to the log now and then, and later times are derived from the entries' log time.
//!
//! A manager's stored state may lack these stamps, so no outcome of a command may depend on them.
//!
//! That is why the leader turns a version in `If-Match` into an entity tag before it proposes the command. The oldest
//! stored objects have no time of creation, nor has a node that a restore adds.

use std::sync::Arc;

use model::{
    Annotations, ClusterSettings, NodeId, Shared,
    api::FileKind,
    fields::ClusterFields,
    intent::{ObjectKey, Rollout},
};

use super::{Applied, Command, CommandRefusal, Secret, State, replica_files::RecordInputs};

/// The name of the secret that ties log time to the leader's wall clock. Stored logs have it as a secret, so it
/// has no command of its own.
const WALL_CLOCK: &str = "wall-clock";

/// Builds the name and value of the secret that tells the state machine the time, in ms since 1970.
pub fn wall_clock(unix_ms: u64) -> (String, Secret) {
    (WALL_CLOCK.to_owned(), Secret(unix_ms.to_be_bytes().into()))
}

/// What is compared before and after a command, to see whether an object has changed.
#[derive(PartialEq)]
struct Fingerprint {
    content: Content,
    rollout: Option<RolloutPhase>,
}

#[derive(PartialEq)]
enum Content {
    /// The object's entity tag.
    Tag(String),
    /// The cluster's settings themselves. Their tag is a hash, which would cost more than the rest of the command.
    Settings(ClusterSettings, Annotations, Shared<ClusterFields>),
}

#[derive(Clone, Copy, PartialEq)]
struct RolloutPhase {
    generation: u64,
    open: bool,
}

impl State {
    /// Runs a command, and then updates the fences and the records of the objects that it has changed.
    pub(super) fn run_and_stamp(&mut self, index: u64, command: &Command) -> Result<Applied, CommandRefusal> {
        let key = command.object();
        let next_node = self.next_node;
        let before = key.as_ref().and_then(|key| self.fingerprint(key));

        let record_inputs = RecordInputs::of(&self.intent);
        let applied = self.execute(index, command)?;
        if self.intent.revision == index {
            self.update_fences(index, key.as_ref());
            if record_inputs.may_need_new_fences(&self.intent) {
                self.begin_fences(index);
            }
            self.update_replica_files(index, &record_inputs);
        }

        match command {
            Command::InitCluster(init) => {
                self.set_clock(init.secrets.get(WALL_CLOCK));
                for name in self.intent().networks.keys() {
                    self.stamp(index, &ObjectKey::Network(name.clone()), None);
                }
            }
            Command::SetSecrets(secrets) => self.set_clock(secrets.get(WALL_CLOCK).and_then(Option::as_ref)),
            _ => {}
        }

        // A joining node is not the command's object, since it had no id yet.
        if self.next_node != next_node {
            self.stamp(index, &ObjectKey::Node(NodeId(next_node)), None);
        }
        if let Some(key) = key
            && self.intent.revision == index
        {
            self.stamp(index, &key, before);
        }
        Ok(applied)
    }

    fn set_clock(&mut self, secret: Option<&Secret>) {
        if let Some(bytes) = secret.and_then(|secret| secret.0.first_chunk()) {
            self.clock_offset = Some(u64::from_be_bytes(*bytes).wrapping_sub(self.now_ms));
        }
    }

    /// Returns `None` if the object does not exist.
    fn fingerprint(&self, key: &ObjectKey) -> Option<Fingerprint> {
        let rollout = match key {
            ObjectKey::Service(name) => {
                let service = self.intent.services.get(name)?;
                let open = service.rollout.as_ref().map(Rollout::is_open);
                open.map(|open| RolloutPhase {
                    generation: service.generation,
                    open,
                })
            }
            _ => None,
        };

        let content = match key {
            ObjectKey::Cluster if self.is_initialised() => Content::Settings(
                self.intent.settings.clone(),
                self.intent.record(key).annotations.clone(),
                self.intent.fields.cluster.clone(),
            ),
            _ => Content::Tag(self.tag(key)?),
        };
        Some(Fingerprint { content, rollout })
    }

    /// Updates an object's record, or removes it with the object. `before` is `None` for a new object.
    fn stamp(&mut self, index: u64, key: &ObjectKey, before: Option<Fingerprint>) {
        let Some(after) = self.fingerprint(key) else {
            self.intent_mut(index).records.remove(&key.to_string());
            return;
        };
        if let ObjectKey::File(kind, name) = key {
            self.record_file(*kind, name);
        }
        let Some(offset) = self.clock_offset else { return };
        if before.as_ref() == Some(&after) {
            return;
        }

        let now = self.now_ms.wrapping_add(offset);
        let record = self.intent_mut(index).records.or_default(key.to_string());
        // The clock of a new leader may be behind.
        let now = now.max(record.updated_ms);
        if before.is_none() {
            record.created_ms = now;
        }
        if before.as_ref().is_none_or(|before| before.content != after.content) {
            record.version = index;
            record.updated_ms = now;
        }

        let Some(rollout) = after.rollout else {
            record.rollout_started_ms = None;
            record.rollout_ended_ms = None;
            return;
        };
        let earlier = before.and_then(|before| before.rollout);
        let continues = earlier.is_some_and(|earlier| earlier.open && earlier.generation == rollout.generation);
        if !continues {
            record.rollout_started_ms = Some(now);
        }
        record.rollout_ended_ms = if rollout.open { None } else { Some(now) };
    }

    /// Copies the metadata of a secret or config into the intent. Its content stays with the managers.
    fn record_file(&mut self, kind: FileKind, name: &str) {
        if let Some(file) = self.files.of(kind).get(name) {
            let key = ObjectKey::File(kind, name.to_owned());
            let record = Arc::make_mut(&mut self.intent).records.or_default(key.to_string());
            record.created = file.created;
            record.version = file.changed;
            record.template = file.spec.template;
            record.labels.clone_from(&file.spec.labels);
        }
    }

    /// Completes a snapshot that has files but no records.
    pub(super) fn record_files(&mut self) {
        let files = self.files.clone();
        for kind in [FileKind::Secret, FileKind::Config] {
            files.of(kind).keys().for_each(|name| self.record_file(kind, name));
        }
    }
}
