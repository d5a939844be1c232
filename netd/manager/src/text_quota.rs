//! Limits the free text of the whole cluster: all annotations, and the services' variables, commands and labels.
//!
//! The leader checks before it proposes. `State::apply` cannot, because the entries of existing logs must keep
//! their outcome.

use std::sync::{
    Arc, Mutex,
    atomic::{AtomicUsize, Ordering},
};

use cluster::state::Command;
use model::{
    Annotations, ApiError, Code, Intent, ServiceSpec,
    intent::{ObjectRecord, Service},
    limits::MAX_TOTAL_TEXT_BYTES,
};
use netd_util::IgnorePoison;

// A node gets the whole intent (the cluster's desired state) in one message, and a service that is being updated
// appears in it three times.
const _: () = assert!(MAX_TOTAL_TEXT_BYTES * 4 <= netd_rpc::MAX_MESSAGE_TO_NODE);

#[derive(Default)]
pub(crate) struct TextQuota {
    stored: Mutex<Stored>,
    /// Bytes of the commands that are on their way into the log.
    reserved: AtomicUsize,
}

/// A cached count of the bytes of text in `intent`. The next count reads only the objects that have changed since.
#[derive(Default)]
struct Stored {
    intent: Arc<Intent>,
    bytes: usize,
}

/// The share of the quota that a command in flight holds. Keep it until the command is applied or refused.
pub(crate) struct Reservation<'q> {
    quota: &'q TextQuota,
    bytes: usize,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.quota.reserved.fetch_sub(self.bytes, Ordering::SeqCst);
    }
}

impl TextQuota {
    /// Reserves the bytes that `command` adds, or refuses it if they exceed the limit.
    ///
    /// Returns `None` for a command that adds nothing. That always passes, even in a cluster that is above the limit.
    pub(crate) fn reserve(
        &self,
        command: &Command,
        current_intent: impl Fn() -> Arc<Intent>,
    ) -> Result<Option<Reservation<'_>>, ApiError> {
        let bytes = added_bytes(&current_intent(), command);
        if bytes == 0 {
            return Ok(None);
        }
        let mut stored = self.stored.lock().ignore_poison();

        // A command is stored before its reservation is dropped. Reading the reservations first may thus count a
        // command twice, but never misses one.
        let taken = self.reserved.load(Ordering::SeqCst) + stored.count(current_intent());
        if taken + bytes > MAX_TOTAL_TEXT_BYTES {
            let message = format!(
                "the cluster holds {taken} bytes of variables, commands, labels and annotations, and this change adds \
                 {bytes}; the limit is {MAX_TOTAL_TEXT_BYTES}"
            );
            let error = ApiError::new(
                Code::Conflict,
                message,
                "remove unused services, or keep large texts in configs",
            );
            return Err(error.because("exhausted").about("cluster", "self"));
        }

        self.reserved.fetch_add(bytes, Ordering::SeqCst);
        Ok(Some(Reservation { quota: self, bytes }))
    }
}

impl Stored {
    /// Brings the count up to date with `intent`, and returns it.
    fn count(&mut self, intent: Arc<Intent>) -> usize {
        for (_, old, new) in self.intent.services.diff(&intent.services) {
            self.bytes = self.bytes + new.map_or(0, service_size) - old.map_or(0, service_size);
        }
        let record_size = |record: &ObjectRecord| annotations_size(&record.annotations);
        for (_, old, new) in self.intent.records.diff(&intent.records) {
            self.bytes = self.bytes + new.map_or(0, record_size) - old.map_or(0, record_size);
        }
        self.intent = intent;
        self.bytes
    }
}

fn added_bytes(intent: &Intent, command: &Command) -> usize {
    match command {
        Command::CreateService { name, spec } | Command::ReplaceService { name, spec, .. } => {
            spec_size(spec).saturating_sub(intent.services.get(name).map_or(0, service_size))
        }
        Command::Annotated { annotations, .. } => command.object().map_or(0, |object| {
            let old = &intent.record(&object).annotations;
            let added = annotations
                .iter()
                .filter_map(|(key, value)| Some((key, value.as_ref()?)));
            let removed = annotations.keys().filter_map(|key| old.get_key_value(key));
            added
                .map(entry_size)
                .sum::<usize>()
                .saturating_sub(removed.map(entry_size).sum())
        }),
        _ => 0,
    }
}

/// Returns the larger size of the current and the previous specification, so that a rollback always fits the quota.
fn service_size(service: &Service) -> usize {
    spec_size(&service.spec).max(service.previous.as_deref().map_or(0, spec_size))
}

fn spec_size(spec: &ServiceSpec) -> usize {
    let run = spec.run();
    let maps = [&spec.env, &spec.labels, &run.container_labels].into_iter().flatten();
    let words = spec.command.iter().chain(run.entrypoint.iter().flatten());
    annotations_size(&spec.annotations)
        + maps.map(|(key, value)| key.len() + value.len()).sum::<usize>()
        + words.map(String::len).sum::<usize>()
}

fn annotations_size(annotations: &Annotations) -> usize {
    annotations.iter().map(entry_size).sum()
}

fn entry_size(entry: (&String, &String)) -> usize {
    serde_json::to_vec(&entry).map_or(0, |json| json.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: usize = MAX_TOTAL_TEXT_BYTES;

    fn holding(bytes: usize) -> Arc<Intent> {
        let mut intent = Intent::default();
        intent.records.or_default("cluster/self".into()).annotations = [("old".into(), "x".repeat(bytes))].into();
        Arc::new(intent)
    }

    fn set(key: &str, value: String) -> Command {
        Command::UpdateSettings(Default::default()).annotated([(key.into(), Some(value))].into())
    }

    #[test]
    fn commands_in_flight_share_the_room() {
        let (quota, intent) = (TextQuota::default(), holding(LIMIT - 1000));
        // Each takes six bytes in JSON.
        let reserve = |key| quota.reserve(&set(key, "\u{1}".repeat(100)), || intent.clone());
        let first = reserve("a").unwrap();
        assert!(reserve("b").is_err());
        drop(first);
        assert!(reserve("b").is_ok());
    }

    #[test]
    fn the_variables_of_a_service_count() {
        let (quota, intent) = (TextQuota::default(), holding(LIMIT - 1000));
        for (bytes, fits) in [(900, true), (1100, false)] {
            let mut spec = ServiceSpec::default();
            spec.env.insert("TEXT".into(), "x".repeat(bytes));
            let create = Command::CreateService {
                name: "web".parse().unwrap(),
                spec,
            };
            assert_eq!(quota.reserve(&create, || intent.clone()).is_ok(), fits, "{bytes}");
        }
    }

    #[test]
    fn a_cluster_above_the_limit_may_only_shrink() {
        let (quota, intent) = (TextQuota::default(), holding(LIMIT + 9));
        assert!(quota.reserve(&set("new", String::new()), || intent.clone()).is_err());
        assert!(quota.reserve(&set("old", "y".repeat(LIMIT)), || intent.clone()).is_ok());
        assert!(quota.reserve(&set("new", String::new()), || holding(9)).is_ok());
    }
}
