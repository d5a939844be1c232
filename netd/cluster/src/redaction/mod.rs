//! Hides from a confined worker the values of the services of which it holds no slot, its *foreign* services.
//!
//! A manager's [`Redactor`] makes one copy of the intent in which every service is redacted. All confined workers share
//! that copy and its increments. Each also gets its [`OwnServices`] in full, and its [`Merger`] puts the two together.
//!
//! `allow_list` says what a redacted service keeps. The rules for data compare commands, entry points, variables and
//! users, so each of these becomes a keyed digest. The worker puts back those that equal a value of its own. So two
//! such values are equal on a worker exactly if they are equal on the leader.

mod allow_list;
mod merger;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use model::{Intent, Name, NodeId, ServiceSpec, format, intent::Service};
use ring::hmac;
use serde::{Deserialize, Serialize};

pub use self::{
    allow_list::keep_known_labels,
    merger::{Merger, edition_of},
};

/// The label of a redacted specification. Its value changes with the hidden parts.
pub const LABEL: &str = "netd.redacted";

/// Whether `node` gets a redacted intent.
pub fn applies_to(intent: &Intent, node: NodeId) -> bool {
    format::is_finished(&intent.fields.cluster) && intent.is_confined(node)
}

/// Whether a slot of the service is placed on `node`, or is leaving it.
pub fn is_own(intent: &Intent, service: &Name, node: NodeId) -> bool {
    let both = [&intent.placements, &intent.leaving];
    both.iter()
        .any(|all| all.get(service).is_some_and(|placed| placed.contains_key(&node)))
}

pub fn is_redacted(spec: &ServiceSpec) -> bool {
    spec.labels.contains_key(LABEL)
}

/// Replaces a message about a foreign task. It may quote a command, the options of a mount, or a health check's output.
pub fn hide_message(message: &mut String) {
    if !message.is_empty() {
        "only a manager shows the details".clone_into(message);
    }
}

/// Identifies a way to redact. An increment applies only to an intent of its own edition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Edition(u64);

/// The values that a worker needs for the redacted intent of `revision`, and does not have yet.
#[derive(Debug, Serialize, Deserialize)]
pub struct OwnServices {
    pub edition: Edition,
    pub revision: u64,
    pub services: BTreeMap<Name, Service>,
}

/// An intent, and its copy for confined workers.
#[derive(Debug, Clone)]
pub struct Redacted {
    pub edition: Edition,
    pub shared: Intent,
    whole: Intent,
}

impl Redacted {
    /// The services that differ from those of the redacted intent `from`, or whose slots do.
    pub fn changed_since(&self, from: &Intent) -> BTreeSet<Name> {
        let to = &self.shared;
        let changed = from.services.diff(&to.services).map(|(name, ..)| name);
        let moved = from
            .placements
            .diff(&to.placements)
            .chain(from.leaving.diff(&to.leaving));
        changed.chain(moved.map(|(name, ..)| name)).cloned().collect()
    }

    /// Returns what `node` lacks if it has its values for `from`. `changed` is the result of [`Self::changed_since`].
    pub fn own_services(&self, from: &Intent, changed: &BTreeSet<Name>, node: NodeId) -> OwnServices {
        let own = changed.iter().filter(|name| is_own(&self.shared, name, node));
        let services = own.filter_map(|name| {
            let redacted = self.shared.services.get(name)?;
            if is_own(from, name, node) && from.services.get(name) == Some(redacted) {
                return None;
            }
            // No task runs from the previous specification, which may have run on other nodes only.
            let service = Service {
                previous: None,
                ..self.whole.services.get(name)?.clone()
            };
            Some((name.clone(), service))
        });
        OwnServices {
            edition: self.edition,
            revision: self.shared.revision,
            services: services.collect(),
        }
    }
}

/// Redacts the versions of a manager's intent. Their copies share what is equal, as the versions do.
#[derive(Debug, Default)]
pub struct Redactor {
    last: Option<Redacted>,
    /// The keys of the labels by which a rule of policy selects services, in lower case. None is ever dropped, because
    /// the rules of a removed service last until its tasks have stopped.
    selectors: BTreeSet<String>,
}

impl Redactor {
    /// `secret` keys the digests. All managers must use the same one, and no worker may have it.
    pub fn redact(&mut self, whole: &Intent, secret: &[u8]) -> Redacted {
        self.add_selectors(whole);
        let mask = allow_list::Mask {
            key: hmac::Key::new(hmac::HMAC_SHA256, secret),
            selectors: &self.selectors,
        };
        let edition = Edition(mask.digest("edition", &self.selectors));
        let last = self.last.take().filter(|last| last.edition == edition);
        let (before, last_shared) = last.map(|last| (last.whole, last.shared)).unwrap_or_default();

        let mut shared = whole.clone();
        shared.services = last_shared.services;
        for (name, _, service) in before.services.diff(&whole.services) {
            match service {
                Some(service) => shared.services.insert(name.clone(), mask.service(service)),
                None => shared.services.remove(name),
            };
        }

        // The writers of a volume have digests without a key. Only the leader compares those.
        let mut volumes = last_shared.fields.cluster.register.volumes.clone();
        for (name, _, record) in before.register().volumes.diff(&whole.register().volumes) {
            let Some(mut record) = record.cloned() else {
                volumes.remove(name);
                continue;
            };
            let copies = record.copies.values_mut();
            for writer in copies.flat_map(|copy| copy.writers.iter_mut().flatten()) {
                writer.program.clear();
                writer.variables.clear();
            }
            volumes.insert(name.clone(), record);
        }
        if before.fields.cluster.same(&whole.fields.cluster) {
            shared.fields.cluster = last_shared.fields.cluster;
        } else {
            shared.fields.cluster.register.volumes = volumes;
        }

        let whole = whole.clone();
        self.last.insert(Redacted { edition, shared, whole }).clone()
    }

    /// Finds the keys in `label:KEY=VALUE`, in the cluster's rules and in those of the changed services.
    fn add_selectors(&mut self, whole: &Intent) {
        let known = self.last.as_ref().map(|last| last.whole.services.clone());
        let known = known.unwrap_or_default();
        let changed = known.diff(&whole.services).filter_map(|(_, _, service)| service);
        let labels = changed
            .flat_map(crate::volumes::templates)
            .flat_map(|spec| spec.labels.iter().chain(&spec.run().container_labels));
        let rules = labels.filter_map(|(key, rules)| key.starts_with("netd.allow.").then_some(rules));

        for text in rules.chain(&whole.fields.cluster.policy_rules) {
            let text = text.to_lowercase();
            let ends = text.match_indices("label:").map(|(at, word)| &text[at + word.len()..]);
            self.selectors
                .extend(ends.filter_map(|end| Some(end.split_once('=')?.0.to_owned())));
        }
    }
}
