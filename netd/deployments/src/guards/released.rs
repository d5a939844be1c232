//! Lets the leader remember guards between the requests of a deployment.
//!
//! A deployment first removes a service or takes a port from it, and then stores the successor. It may also fail in
//! between, and be repeated by another client. So the leader keeps a record of a stack's service that has *released*
//! its guarded ports and routes, and gives the successor the guards that the stack's file does not have.
//!
//! A port or a route has the guards of its last holder. So it leaves the record when another service holds it.
//!
//! The record is JSON in the managers' secret `released-guards.SERVICE.REVISION`. It applies for a week.

mod unreadable;

use std::collections::BTreeMap;

use model::{
    ApiError, Intent, Name, STACK_LABEL, ServiceSpec, Vni,
    egress::is_in_stack_of,
    handover::departed_siblings,
    https::{follow_labels, remove_route, routes_from_labels, routes_of},
    intent::Service,
    text::unquoted,
};
use serde::{Deserialize, Serialize};
pub use unreadable::UnreadableRecord;

use crate::guards::{
    admission, intent_of,
    labels::{ALLOW_FROM, label_value},
    port_addresses, ports, renames,
};

/// The annotation that names the guards which a service has inherited. `docker stack deploy` shows no warning of a new
/// service, so `netctl status` reads them there.
pub const INHERITED_GUARDS: &str = "netd.stack.inherited-guards";

/// How long a failed deployment may take to be repeated: a week.
const LIFETIME_SECS: u64 = 7 * 24 * 3600;
/// How long a service counts as the successor merely because it runs the same program.
const SAME_PROGRAM_SECS: u64 = 15 * 60;

/// The request of a deployment that stores a service.
#[derive(Debug, Clone, Copy)]
pub struct DeployRequest {
    /// In seconds since 1970.
    pub now: u64,
    /// Whether its client drops the addresses of the file's ports, as `docker stack deploy` does.
    pub omits_addresses: bool,
}

/// A service as it was before it released a port or a route. The managers store this as JSON.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReleaseRecord {
    service: Name,
    /// The revision of `spec`.
    revision: u64,
    /// It has only the released ports and routes that no service has held since.
    spec: ServiceSpec,
    /// Whether the service was removed, and none has replaced it. One with its name or program may then do so.
    awaits_successor: bool,
    /// Its stack's own networks, or else all of its networks. When they are gone, the stack has been removed, and its
    /// guards with it.
    networks: Vec<Vni>,
    /// In seconds since 1970.
    released_at: u64,
}

/// The records, by the name and the revision of their services.
pub type ReleaseRecords = BTreeMap<String, ReleaseRecord>;

/// Brings `records` up to date, before the service `name` gets the specification `next`, or is removed for `None`.
pub fn record_change(records: &mut ReleaseRecords, intent: &Intent, name: &Name, next: Option<&ServiceSpec>, now: u64) {
    let Some(service) = intent.services.get(name) else {
        return;
    };

    for record in records.values_mut() {
        record.yield_to(name, &service.spec);
    }
    if let Some(record) = ReleaseRecord::for_change(intent, name, service, next, now) {
        records.insert(format!("{name}.{}", record.revision), record);
    }
    records.retain(|_, record| record.is_valid(intent, now));
}

impl ReleaseRecord {
    /// Returns the record for a change of `service`. Most changes need none.
    fn for_change(
        intent: &Intent,
        name: &Name,
        service: &Service,
        next: Option<&ServiceSpec>,
        now: u64,
    ) -> Option<ReleaseRecord> {
        if !service.spec.labels.contains_key(STACK_LABEL) {
            return None;
        }

        // These two can be large, and have no guards.
        let mut spec = service.spec.clone();
        spec.annotations.clear();
        spec.env.clear();
        if let Some(next) = next {
            remove_ports_and_routes(&mut spec, next);
        }

        has_guard_beyond_file(&spec).then(|| ReleaseRecord {
            service: name.clone(),
            revision: service.changed,
            awaits_successor: next.is_none(),
            networks: networks_of_stack(intent, &spec),
            released_at: now,
            spec,
        })
    }

    /// Whether the record still counts.
    fn is_valid(&self, intent: &Intent, now: u64) -> bool {
        let exists = |vni: &Vni| {
            intent
                .network_by_vni(*vni)
                .is_some_and(|(name, _)| !intent.fields.is_removed(name))
        };
        let has_ports_or_routes = !ports::places_of(&self.spec).is_empty() || !routes_of(&self.spec).is_empty();
        (self.awaits_successor || has_ports_or_routes)
            && now < self.released_at.saturating_add(LIFETIME_SECS)
            && (self.networks.is_empty() || self.networks.iter().any(exists))
    }

    /// Gives up what the stored service `name` has taken over, since the guards of its `spec` are the newer ones.
    fn yield_to(&mut self, name: &Name, spec: &ServiceSpec) {
        let has_same_name = self.service == *name;
        if !self.is_of_stack(spec) || !(has_same_name || renames::takes_over(&self.spec, spec)) {
            return;
        }

        if has_same_name || renames::runs_program_of(&self.spec, spec) {
            self.awaits_successor = false;
        }
        remove_ports_and_routes(&mut self.spec, spec);
    }

    fn is_of_stack(&self, spec: &ServiceSpec) -> bool {
        self.spec.labels.get(STACK_LABEL) == spec.labels.get(STACK_LABEL)
    }

    fn applies_to(&self, intent: &Intent, name: &Name, spec: &ServiceSpec, now: u64) -> bool {
        if !self.is_of_stack(spec) || self.spec.job.is_some() != spec.job.is_some() {
            return false;
        }
        // A request speaks for the guards of the service that it changes.
        if self.service == *name && intent.services.contains_key(name) {
            return false;
        }

        let is_recent = now < self.released_at.saturating_add(SAME_PROGRAM_SECS);
        self.is_taken_over_by(name, spec)
            || (self.awaits_successor && is_recent && renames::runs_program_of(&self.spec, spec))
    }

    /// Whether a service takes the name, a port or a route of this record.
    fn is_taken_over_by(&self, name: &Name, spec: &ServiceSpec) -> bool {
        (self.awaits_successor && self.service == *name) || renames::takes_over(&self.spec, spec)
    }

    /// Returns the recorded specification, with the guards that can pass to `successor`.
    fn predecessor_of(&self, intent: &Intent, successor: &ServiceSpec, request: DeployRequest) -> ServiceSpec {
        let mut old = self.spec.clone();
        // A service that lives on keeps the guards that belong to no port and no route.
        if intent.services.contains_key(&self.service) {
            old.policy_in = None;
            old.policy_out = None;
            old.egress = None;
        }
        // The label may stand for addresses that the file still has.
        if request.omits_addresses && !successor.labels.contains_key(port_addresses::LABEL) {
            old.labels.remove(port_addresses::LABEL);
        }
        old
    }

    /// Refuses `spec` if it takes a port or a route of `old` without its guards.
    fn check_takeover(
        &self,
        intent: &Intent,
        mut old: ServiceSpec,
        name: &Name,
        spec: &ServiceSpec,
    ) -> Result<(), ApiError> {
        let stored = intent.services.get(name).map(|stored| &stored.spec);
        drop_guards_that_labels_replace(&mut old, spec);
        let mut routed = spec.clone();
        follow_labels(&mut routed, &stored.cloned().unwrap_or_default())?;

        let before = intent_of(
            [(&self.service, &old)]
                .into_iter()
                .chain(stored.map(|stored| (name, stored))),
        );
        admission::admit_deployment(&before, &[(name, &routed)], [&self.service]).map_err(|refusal| ApiError {
            hint: format!(
                "set that guard with a label of {name}, or decline it with {ALLOW_FROM}=all, {}=\"\" or \
                 netd.https.password=none",
                port_addresses::LABEL
            ),
            ..refusal
        })
    }
}

/// Applies `records` to a service that a deployment stores. Returns a warning if it inherits a guard.
///
/// An existing service inherits nothing, and none inherits a password. Such a request is refused instead.
pub fn protect_successor(
    intent: &Intent,
    records: ReleaseRecords,
    name: &Name,
    spec: &mut ServiceSpec,
    request: DeployRequest,
) -> Result<Option<String>, ApiError> {
    let mut records = Vec::from_iter(records.into_values());
    records.retain(|record| record.is_valid(intent, request.now) && record.applies_to(intent, name, spec, request.now));
    // A stored record yields to a service only at that service's next change.
    records.retain_mut(|record| {
        for (holder, service) in &intent.services {
            record.yield_to(holder, &service.spec);
        }
        record.applies_to(intent, name, spec, request.now)
    });
    // The same program says least about who the predecessor is.
    if records.iter().any(|record| record.is_taken_over_by(name, spec)) {
        records.retain(|record| record.is_taken_over_by(name, spec));
    }
    // Of several ways out, the newest holds.
    records.sort_by_key(|record| record.revision);

    let mut inherited = Vec::new();
    if !intent.services.contains_key(name) {
        // Without `--prune`, a renamed service lives on beside its successor, and has released nothing.
        for sibling in departed_siblings(spec) {
            let old = intent.services.get(&sibling).map(|service| &service.spec);
            if let Some(old) = old.filter(|old| renames::runs_program_of(old, spec)) {
                inherited.push(renames::describe_guards(&sibling, renames::inherit_guards(old, spec)));
            }
        }
        for record in &records {
            let old = record.predecessor_of(intent, spec, request);
            inherited.push(renames::describe_guards(
                &record.service,
                renames::inherit_guards(&old, spec),
            ));
        }
    }
    for record in &records {
        record.check_takeover(intent, record.predecessor_of(intent, spec, request), name, spec)?;
    }

    inherited.retain(|guards| !guards.is_empty());
    if inherited.is_empty() {
        return Ok(None);
    }

    let inherited = inherited.join(", and ");
    let warning = format!("{name} inherits {inherited}");
    spec.annotations.insert(INHERITED_GUARDS.to_owned(), inherited);
    Ok(Some(warning))
}

/// Adds what a service inherits to its refusal, since the cause may be a guard that the client has not sent.
pub fn mention_inheritance(mut refusal: ApiError, inheritance: Option<&str>) -> ApiError {
    if let Some(inheritance) = inheritance {
        refusal.message = format!("{}; {inheritance}, unless a label replaces that", refusal.message);
    }
    refusal
}

/// Removes [`INHERITED_GUARDS`] from `spec` if it changes a guard that no label names in `stored`, or labels one.
pub fn drop_outdated_note(spec: &mut ServiceSpec, stored: &ServiceSpec) {
    let keeps_guards = |spec: &ServiceSpec| {
        renames::options_without_label(spec) == renames::options_without_label(stored)
            && port_addresses::bound_without_label(spec) == port_addresses::bound_without_label(stored)
    };
    if spec.annotations.contains_key(INHERITED_GUARDS) && !keeps_guards(spec) {
        spec.annotations.remove(INHERITED_GUARDS);
    }
}

/// Removes from `spec` the ports and routes that `holder` has.
fn remove_ports_and_routes(spec: &mut ServiceSpec, holder: &ServiceSpec) {
    ports::subtract(spec, holder).store(spec);
    for key in routes_of(holder).keys() {
        remove_route(spec, key);
    }
}

/// Computes [`ReleaseRecord::networks`]. An external network outlives the stack.
fn networks_of_stack(intent: &Intent, spec: &ServiceSpec) -> Vec<Vni> {
    let has_own = spec.networks.iter().any(|name| is_in_stack_of(name, spec));
    let names = spec
        .networks
        .iter()
        .filter(|name| !has_own || is_in_stack_of(name, spec));
    names.filter_map(|name| Some(intent.networks.get(name)?.vni)).collect()
}

/// Whether the service has a guard that a deployment of its file might not set again.
fn has_guard_beyond_file(spec: &ServiceSpec) -> bool {
    let labelled = routes_from_labels(spec).unwrap_or_default();
    let has_password = routes_of(spec)
        .iter()
        .any(|(key, route)| route.password.is_some() && labelled.get(key) != Some(route));
    has_password
        || ports::places_of(spec)
            .iter()
            .any(|place| place.range.on != model::PublishAddress::All)
        || !renames::options_without_label(spec).is_empty()
}

/// Removes from `old` each kind of guard on which the file of `new` has an opinion, be it "none".
fn drop_guards_that_labels_replace(old: &mut ServiceSpec, new: &ServiceSpec) {
    if renames::has_new_label(old, new, ALLOW_FROM) {
        old.allow_from.clear();
    }
    if renames::declines_addresses(old, new) {
        let single = old.publish.iter_mut().map(|port| &mut port.on);
        let ranges = old.port_ranges.iter_mut().map(|range| &mut range.on);
        single
            .chain(ranges)
            .for_each(|address| *address = model::PublishAddress::All);
    }

    for (key, route) in &mut old.https_routes {
        let label = label_value(new, &format!("netd.https.password.{key}")).or(label_value(new, "netd.https.password"));
        if label.map(unquoted) == Some("none") {
            route.password = None;
        }
    }
}
