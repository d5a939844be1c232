//! Builds a confined worker's intent from the redacted one and the values of its own services.
//!
//! The result has a record for its edition, and one with the redacted form of each service that has got values back.
//! So a worker that restarts can take its stored intent apart again, and go on with increments.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Intent, Name, NodeId, ServiceSpec,
    data_sharing::user_variables,
    intent::{ObjectRecord, Service},
};

use super::{Edition, OwnServices, allow_list::VARIABLES, is_own, is_redacted};
use crate::volumes::templates;

/// The key of the edition's record, and the beginning of the keys of the services' records.
const RECORDS: &str = "redacted/";

/// Returns the edition of a confined worker's intent, or `None` for a whole intent.
pub fn edition_of(intent: &Intent) -> Option<Edition> {
    intent.records.get(RECORDS).map(|record| Edition(record.version))
}

/// The value behind a digest.
#[derive(Debug, PartialEq)]
enum Value {
    Words(Vec<String>),
    Variables(BTreeMap<String, String>),
}

/// Follows the redacted intent of one edition.
#[derive(Debug)]
pub struct Merger {
    edition: Edition,
    /// The redacted intent of the last merge, and the result.
    shared: Intent,
    merged: Intent,
    own: BTreeMap<Name, Service>,
    /// The services that have entered `own`, or changed there, since the last merge.
    received: BTreeSet<Name>,
    /// The revision to which `own` belongs.
    due: u64,
    /// The values of `own`, by their digests.
    values: BTreeMap<String, Value>,
}

impl Merger {
    fn new(edition: Edition) -> Merger {
        let mut merged = Intent::default();
        merged.records.or_default(RECORDS.to_owned()).version = edition.0;
        Merger {
            edition,
            shared: Intent::default(),
            merged,
            own: BTreeMap::new(),
            received: BTreeSet::new(),
            due: 0,
            values: BTreeMap::new(),
        }
    }

    /// Continues from a result of [`Self::merge`]. Returns `None` for a whole intent.
    pub fn resume(merged: &Intent) -> Option<Merger> {
        let mut merger = Merger::new(edition_of(merged)?);
        merger.merged = merged.clone();
        merger.shared = merged.clone();
        merger.shared.records.remove(RECORDS);

        let later = merged.records.after(Some(RECORDS.to_owned()));
        for (key, record) in later.take_while(|(key, _)| key.starts_with(RECORDS)) {
            merger.shared.records.remove(key);
            for (name, json) in &record.annotations {
                if let (Ok(name), Ok(redacted)) = (name.parse::<Name>(), serde_json::from_str(json))
                    && let Some(service) = merger.shared.services.insert(name.clone(), redacted)
                    && !is_redacted(&service.spec)
                {
                    merger.own.insert(name, service);
                }
            }
        }
        merger.values = list_values(&merger.own, &merger.shared);
        Some(merger)
    }

    /// The redacted intent of the last merge.
    pub fn shared(&self) -> &Intent {
        &self.shared
    }

    /// Takes the values that a manager sends ahead of a redacted intent. Another edition starts anew.
    pub fn receive(current: Option<Merger>, own: OwnServices) -> Merger {
        let current = current.filter(|merger| merger.edition == own.edition);
        let mut merger = current.unwrap_or_else(|| Merger::new(own.edition));
        merger.due = own.revision;
        merger.received.extend(own.services.keys().cloned());
        merger.own.extend(own.services);
        merger
    }

    /// Returns the intent of the worker `me`, or `None` while `shared` is older than the values.
    pub fn merge(&mut self, shared: &Intent, me: NodeId) -> Option<Intent> {
        if shared.revision < self.due {
            return None;
        }

        let mut changed = std::mem::take(&mut self.received);
        let lost = self.own.extract_if(.., |name, _| !is_own(shared, name, me));
        changed.extend(lost.map(|(name, _)| name));
        if !changed.is_empty() {
            let values = list_values(&self.own, shared);
            if values != self.values {
                self.values = values;
                changed.extend(shared.services.keys().cloned());
            }
        }
        changed.extend(
            self.shared
                .services
                .diff(&shared.services)
                .map(|(name, ..)| name.clone()),
        );

        for name in &changed {
            self.update_service(name, shared.services.get(name));
        }
        for (key, _, record) in self.shared.records.diff(&shared.records) {
            set(&mut self.merged.records, key, record.cloned());
        }

        self.shared = shared.clone();
        Some(Intent {
            services: self.merged.services.clone(),
            records: self.merged.records.clone(),
            ..shared.clone()
        })
    }

    fn update_service(&mut self, name: &Name, redacted: Option<&Service>) {
        let service = redacted.map(|redacted| {
            let mut service = self.own.get(name).unwrap_or(redacted).clone();
            service.previous.clone_from(&redacted.previous);
            let pending = service.rollout.iter_mut().flat_map(|rollout| &mut rollout.pending);
            let earlier = pending
                .map(|group| &mut *group.spec)
                .chain(service.previous.as_deref_mut());
            for spec in earlier.chain([&mut service.spec]).filter(|spec| is_redacted(spec)) {
                restore_values(spec, &self.values);
            }
            service
        });

        let record = redacted
            .filter(|_| redacted != service.as_ref())
            .map(|redacted| ObjectRecord {
                annotations: [(name.to_string(), serde_json::to_string(redacted).unwrap_or_default())].into(),
                ..ObjectRecord::default()
            });
        set(&mut self.merged.records, &format!("{RECORDS}{name}"), record);
        set(&mut self.merged.services, name, service);
    }
}

/// Leaves an equal entry alone, so that the map goes on sharing it with its earlier versions.
fn set<K: Ord + Clone, V: Clone + PartialEq>(map: &mut model::Map<K, V>, key: &K, value: Option<V>) {
    if map.get(key) != value.as_ref() {
        match value {
            Some(value) => map.insert(key.clone(), value),
            None => map.remove(key),
        };
    }
}

/// Pairs each digest in the redacted form of the `own` services with its value.
fn list_values(own: &BTreeMap<Name, Service>, shared: &Intent) -> BTreeMap<String, Value> {
    let mut values = BTreeMap::new();
    for (name, service) in own {
        let redacted_specs = shared.services.get(name).into_iter().flat_map(templates);
        for (redacted, spec) in redacted_specs.zip(templates(service)) {
            let (digests, run) = (redacted.run(), spec.run());
            let variables = user_variables(spec).map(|(key, value)| (key.clone(), value.clone()));
            let pairs = [
                (redacted.command.first(), Value::Words(spec.command.clone())),
                (redacted.env.get(VARIABLES), Value::Variables(variables.collect())),
                (digests.user.as_ref(), Value::Words(Vec::from_iter(run.user.clone()))),
                (
                    digests.entrypoint.iter().flatten().next(),
                    Value::Words(run.entrypoint.clone().unwrap_or_default()),
                ),
            ];
            values.extend(
                pairs
                    .into_iter()
                    .filter_map(|(digest, value)| Some((digest?.clone(), value))),
            );
        }
    }
    values
}

fn restore_values(spec: &mut ServiceSpec, values: &BTreeMap<String, Value>) {
    let words_of = |digest: Option<&String>| match values.get(digest?)? {
        Value::Words(words) => Some(words.clone()),
        Value::Variables(_) => None,
    };

    if let Some(command) = words_of(spec.command.first()) {
        spec.command = command;
    }
    if let Some(entrypoint) = words_of(spec.run().entrypoint.iter().flatten().next()) {
        spec.run_mut().entrypoint = Some(entrypoint);
    }
    if let Some(mut user) = words_of(spec.run().user.as_ref()) {
        spec.run_mut().user = user.pop();
    }
    if let Some(Value::Variables(variables)) = spec.env.get(VARIABLES).and_then(|digest| values.get(digest)) {
        spec.env = variables.clone();
    }
}
