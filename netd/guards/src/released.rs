//! Lets the leader remember guards between the requests of a deployment.
//!
//! A deployment first removes a service or takes a port from it, and then stores the successor. It may also fail in
//! between, and be repeated by another client. So the leader keeps a record of a stack's service that has *released*
//! its guarded ports and routes, and gives the successor the guards that the stack's file does not have.

use model::{
    ApiError, Intent, Name, STACK_LABEL, ServiceSpec, Vni,
    https::{follow_labels, remove_route, routes_from_labels, routes_of},
    text::unquoted,
};
use serde::{Deserialize, Serialize};

use crate::{
    admission, intent_of,
    labels::{ALLOW_FROM, label_value},
    port_addresses, ports, renames,
};

/// The annotation that names the guards which a service has inherited, until its next deployment. `docker stack deploy`
/// shows no warning of a new service, so `netctl status` reads them there.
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
#[derive(Debug, Serialize, Deserialize)]
pub struct ReleaseRecord {
    service: Name,
    /// The revision of `spec`.
    revision: u64,
    spec: ServiceSpec,
    /// Its networks. When all are gone, the stack has been removed, and its guards with it.
    networks: Vec<Vni>,
    /// In seconds since 1970.
    released_at: u64,
}

impl ReleaseRecord {
    /// Returns the record to store before the service `name` gets the specification `next`, or is removed for `None`.
    /// Most changes need none.
    pub fn for_change(intent: &Intent, name: &Name, next: Option<&ServiceSpec>, now: u64) -> Option<ReleaseRecord> {
        let service = intent.services.get(name)?;
        let stored = &service.spec;
        if !stored.labels.contains_key(STACK_LABEL) || next.is_some_and(|next| !releases_any(stored, next)) {
            return None;
        }

        let mut spec = stored.clone();
        spec.annotations.clear();
        spec.env.clear();

        let networks = stored
            .networks
            .iter()
            .filter_map(|network| intent.networks.get(network));
        has_guard_beyond_file(&spec).then(|| ReleaseRecord {
            service: name.clone(),
            revision: service.changed,
            spec,
            networks: networks.map(|network| network.vni).collect(),
            released_at: now,
        })
    }

    /// Whether the record still counts.
    pub fn is_valid(&self, intent: &Intent, now: u64) -> bool {
        let exists = |vni: &Vni| {
            intent
                .network_by_vni(*vni)
                .is_some_and(|(name, _)| !intent.fields.is_removed(name))
        };
        now < self.released_at.saturating_add(LIFETIME_SECS)
            && (self.networks.is_empty() || self.networks.iter().any(exists))
    }

    /// Whether the service `name` with `spec` is the recorded one, or has taken over from it. Its guards are then the
    /// newer ones.
    pub fn is_superseded_by(&self, name: &Name, spec: &ServiceSpec) -> bool {
        self.is_of_stack(spec) && (self.service == *name || renames::takes_over(&self.spec, spec))
    }

    fn is_of_stack(&self, spec: &ServiceSpec) -> bool {
        self.spec.labels.get(STACK_LABEL) == spec.labels.get(STACK_LABEL)
    }

    fn applies_to(&self, intent: &Intent, name: &Name, spec: &ServiceSpec, now: u64) -> bool {
        if !self.is_of_stack(spec) || self.spec.job.is_some() != spec.job.is_some() {
            return false;
        }
        if intent.services.contains_key(&self.service) {
            return self.service != *name && renames::takes_over(&self.spec, spec);
        }
        let is_recent = now < self.released_at.saturating_add(SAME_PROGRAM_SECS);
        self.is_superseded_by(name, spec) || (is_recent && renames::is_successor(&self.spec, spec))
    }

    /// Returns the recorded specification, with the guards that can pass to `successor`.
    fn predecessor_of(&self, intent: &Intent, successor: &ServiceSpec, request: DeployRequest) -> ServiceSpec {
        let mut old = self.spec.clone();
        // A service that lives on keeps the guards that belong to no port and no route.
        if intent.services.contains_key(&self.service) {
            old.fields.policy_in = None;
            old.fields.policy_out = None;
            old.fields.egress = None;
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
        // The successor may have a route already. It must not look as if the record still served that.
        for key in stored.map(routes_of).unwrap_or_default().keys() {
            remove_route(&mut old, key);
        }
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

/// Applies the valid `records` to a service that a deployment stores. Returns a warning if it inherits a guard.
///
/// An existing service inherits nothing, and none inherits a password. Such a request is refused instead.
pub fn protect_successor(
    intent: &Intent,
    mut records: Vec<ReleaseRecord>,
    name: &Name,
    spec: &mut ServiceSpec,
    request: DeployRequest,
) -> Result<Option<String>, ApiError> {
    spec.annotations.remove(INHERITED_GUARDS);
    records.retain(|record| record.applies_to(intent, name, spec, request.now));
    // The same program says least about who the predecessor is.
    if records.iter().any(|record| record.is_superseded_by(name, spec)) {
        records.retain(|record| record.is_superseded_by(name, spec));
    }
    // A later record replaces the list and the way out of an earlier one.
    records.sort_by_key(|record| record.revision);

    let mut inherited = Vec::new();
    for record in records {
        let old = record.predecessor_of(intent, spec, request);
        if !intent.services.contains_key(name) {
            inherited.push(renames::describe_guards(
                &record.service,
                renames::inherit_guards(&old, spec),
            ));
        }
        record.check_takeover(intent, old, name, spec)?;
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

fn releases_any(stored: &ServiceSpec, next: &ServiceSpec) -> bool {
    let kept_routes = routes_of(next);
    !ports::places_beyond(stored, next).is_empty() || routes_of(stored).keys().any(|key| !kept_routes.contains_key(key))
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
        || !renames::inherit_guards(spec, &mut ServiceSpec::default()).is_empty()
}

/// Removes from `old` each kind of guard on which the file of `new` has an opinion, be it "none".
fn drop_guards_that_labels_replace(old: &mut ServiceSpec, new: &ServiceSpec) {
    if renames::has_new_label(old, new, ALLOW_FROM) {
        old.traffic.allow_from.clear();
    }
    if renames::declines_addresses(old, new) {
        let single = old.publish.iter_mut().map(|port| &mut port.on);
        let ranges = old.fields.port_ranges.iter_mut().map(|range| &mut range.on);
        single
            .chain(ranges)
            .for_each(|address| *address = model::PublishAddress::All);
    }

    for (key, route) in &mut old.fields.https_routes {
        let label = label_value(new, &format!("netd.https.password.{key}")).or(label_value(new, "netd.https.password"));
        if label.map(unquoted) == Some("none") {
            route.password = None;
        }
    }
}
