//! Records when objects were created and changed.
//!
//! A manager that ran release 0.1 may lack these stamps, so no outcome of a command may depend on them.

use std::sync::Arc;

use model::{
    Annotations, ClusterSettings, NodeId, Shared,
    api::FileKind,
    fields::ClusterFields,
    intent::{ObjectKey, Rollout},
};

use super::{Applied, Command, CommandRefusal, Secret, State};

/// The secret that ties log time to the leader's wall clock. Unlike a new command, it does not stop release 0.1.
const WALL_CLOCK: &str = "wall-clock";

/// The secret that says what time it is, in ms since 1970.
pub fn wall_clock(unix_ms: u64) -> (String, Secret) {
    (WALL_CLOCK.to_owned(), Secret(unix_ms.to_be_bytes().into()))
}

/// The properties of an object whose change is stamped.
#[derive(PartialEq)]
struct Observed {
    content: Content,
    rollout: Option<RolloutPhase>,
}

#[derive(PartialEq)]
enum Content {
    Tag(String),
    /// Their tag is a hash, which costs more than the rest of the command.
    Settings(ClusterSettings, Annotations, Shared<ClusterFields>),
}

#[derive(Clone, Copy, PartialEq)]
struct RolloutPhase {
    generation: u64,
    open: bool,
}

impl State {
    pub(super) fn run_and_stamp(&mut self, index: u64, command: &Command) -> Result<Applied, CommandRefusal> {
        let (key, next_node) = (command.object(), self.next_node);
        let before = key.as_ref().and_then(|key| self.observe(key));
        let applied = self.run(index, command)?;
        if self.intent.revision == index {
            self.follow_writers(index, key.as_ref());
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
        if self.next_node != next_node {
            self.stamp(index, &ObjectKey::Node(NodeId(next_node)), None);
        }
        if let Some(key) = key.filter(|_| self.intent.revision == index) {
            self.stamp(index, &key, before);
        }
        Ok(applied)
    }

    fn set_clock(&mut self, secret: Option<&Secret>) {
        if let Some(bytes) = secret.and_then(|secret| secret.0.first_chunk()) {
            self.clock_offset = Some(u64::from_be_bytes(*bytes).wrapping_sub(self.now_ms));
        }
    }

    fn observe(&self, key: &ObjectKey) -> Option<Observed> {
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
        Some(Observed { content, rollout })
    }

    fn stamp(&mut self, index: u64, key: &ObjectKey, before: Option<Observed>) {
        let Some(after) = self.observe(key) else {
            self.change(index).records.remove(&key.to_string());
            return;
        };
        if let ObjectKey::File(kind, name) = key {
            self.record_file(*kind, name);
        }
        let Some(offset) = self.clock_offset.filter(|_| before.as_ref() != Some(&after)) else {
            return;
        };
        let now = self.now_ms.wrapping_add(offset);
        let record = self.change(index).records.or_default(key.to_string());
        // The clock of a new leader may be behind.
        let now = now.max(record.updated_ms);
        if before.is_none() {
            record.created_ms = now;
        }
        if before.as_ref().is_none_or(|before| before.content != after.content) {
            (record.version, record.updated_ms) = (index, now);
        }
        let earlier = before.and_then(|before| before.rollout);
        if earlier.is_none_or(|was| !was.open || after.rollout.is_none_or(|is| is.generation != was.generation)) {
            record.rollout_started_ms = after.rollout.map(|_| now);
        }
        record.rollout_ended_ms = after.rollout.filter(|rollout| !rollout.open).map(|_| now);
    }

    /// Shows all of a secret or config but its content in the intent.
    fn record_file(&mut self, kind: FileKind, name: &str) {
        if let Some(file) = self.files.of(kind).get(name) {
            let key = ObjectKey::File(kind, name.to_owned());
            let record = Arc::make_mut(&mut self.intent).records.or_default(key.to_string());
            (record.created, record.version, record.template) = (file.created, file.changed, file.spec.template);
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
