//! Decides which service serves a route that two services have.
//!
//! A route moves in two steps: the new service takes it, and then the old one gives it up. In between, the old one
//! serves it, because the new one may not be ready, unless the new one adds a password or an allow list. A stored
//! state may also have a route that two services share after the automatic rollback of a former holder.

use std::collections::BTreeMap;

use crate::{Intent, Name, ServiceSpec, spec::HttpsRouteSpec};

use super::{RouteKey, routes_of};

/// The annotation `netd.route-taken-at.ROUTE` holds the revision of the log at which a service took that route from
/// another.
const TAKEN_AT: &str = "netd.route-taken-at";

/// A route as one service has it.
pub struct Claim<'a> {
    pub service: &'a Name,
    pub key: RouteKey,
    pub route: HttpsRouteSpec,
}

/// The claim with the lowest rank serves a route.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    // The guards come first. Otherwise the rollback of a former holder would open a route that was closed as it moved.
    lacks_password: bool,
    lacks_allow_list: bool,
    /// `None` if the service had the route before any other.
    taken_at: Option<u64>,
    service_index: u32,
}

/// Returns the routes of all services. Of several claims to one route, the one that serves it comes first.
pub fn ranked_claims(intent: &Intent) -> Vec<Claim<'_>> {
    let mut ranked = Vec::new();
    for (name, service) in &intent.services {
        for (key, route) in routes_of(&service.spec) {
            let taken_at = service.spec.annotations.get(&annotation_for(&key));
            let rank = Rank {
                lacks_password: route.password.is_none(),
                lacks_allow_list: service.spec.allow_from.is_empty(),
                taken_at: taken_at.and_then(|revision| revision.parse().ok()),
                service_index: service.index,
            };
            ranked.push((
                rank,
                Claim {
                    service: name,
                    key,
                    route,
                },
            ));
        }
    }

    ranked.sort_by(|(left, _), (right, _)| left.cmp(right));
    ranked.into_iter().map(|(_, claim)| claim).collect()
}

/// Notes in `spec` when its service took each route that another still had.
///
/// A route that the service has already keeps its stored note, so that an update hands it to no service that is not ready
/// for it. Notes that a client sends are dropped, since they may count the revisions of another cluster.
pub fn note_taken_routes(intent: &Intent, name: &Name, spec: &mut ServiceSpec) {
    spec.annotations.retain(|key, _| !key.starts_with(TAKEN_AT));

    let stored = intent.services.get(name).map(|stored| &stored.spec);
    let stored_routes = stored.map(routes_of).unwrap_or_default();
    let mut added = BTreeMap::new();
    for key in routes_of(spec).into_keys() {
        let annotation = annotation_for(&key);
        if !stored_routes.contains_key(&key) {
            added.insert(key, annotation);
        } else if let Some(revision) = stored.and_then(|stored| stored.annotations.get(&annotation)) {
            spec.annotations.insert(annotation, revision.clone());
        }
    }
    if added.is_empty() {
        return;
    }

    let held = intent
        .services
        .values()
        .flat_map(|other| routes_of(&other.spec).into_keys());
    for annotation in held.filter_map(|key| added.remove(&key)) {
        spec.annotations.insert(annotation, intent.revision.to_string());
    }
}

fn annotation_for(key: &RouteKey) -> String {
    format!("{TAKEN_AT}.{key}")
}

#[cfg(test)]
mod tests {
    use crate::intent::Service;
    use serde_json::{Value, json};

    use super::*;

    fn spec_with(routes: &[&str]) -> ServiceSpec {
        let routes = Value::from_iter(routes.iter().map(|route| (*route, json!({"port": 80}))));
        serde_json::from_value(json!({"https_routes": routes})).unwrap()
    }

    /// Stores a specification as it is, like an automatic rollback. `blue` is the oldest service.
    fn store(intent: &mut Intent, name: &str, spec: ServiceSpec) {
        intent.revision += 1;
        let service = Service {
            index: if name == "blue" { 1 } else { 2 },
            spec,
            ..Service::default()
        };
        intent.services.insert(name.parse().unwrap(), service);
    }

    /// Stores a specification like the API.
    fn update(intent: &mut Intent, name: &str, mut spec: ServiceSpec) {
        note_taken_routes(intent, &name.parse().unwrap(), &mut spec);
        store(intent, name, spec);
    }

    fn server_of<'a>(intent: &'a Intent, name: &str) -> Option<&'a str> {
        let first = ranked_claims(intent).into_iter().find(|claim| claim.key.name == name);
        first.map(|claim| claim.service.as_str())
    }

    #[test]
    fn the_holder_serves_a_route_until_it_gives_it_up() {
        let mut intent = Intent::default();
        for (name, has_route, server) in [
            ("blue", false, None),
            ("green", true, Some("green")),
            // The older service takes the route, and then each of them is updated.
            ("blue", true, Some("green")),
            ("green", true, Some("green")),
            ("blue", true, Some("green")),
            ("green", false, Some("blue")),
            // The same on the way back.
            ("green", true, Some("blue")),
            ("blue", true, Some("blue")),
            ("blue", false, Some("green")),
        ] {
            update(&mut intent, name, spec_with(if has_route { &["a.test"] } else { &[] }));
            assert_eq!(server_of(&intent, "a.test"), server, "at revision {}", intent.revision);
        }
    }

    #[test]
    fn two_services_can_swap_their_routes() {
        let mut intent = Intent::default();
        update(&mut intent, "blue", spec_with(&["a.test"]));
        update(&mut intent, "green", spec_with(&["b.test"]));

        update(&mut intent, "green", spec_with(&["a.test", "b.test"]));
        update(&mut intent, "blue", spec_with(&["a.test", "b.test"]));
        assert_eq!(server_of(&intent, "a.test"), Some("blue"));
        assert_eq!(server_of(&intent, "b.test"), Some("green"));
    }

    #[test]
    fn the_rollback_of_a_former_holder_opens_no_route() {
        let open = spec_with(&["a.test"]);
        let mut with_password = open.clone();
        with_password.https_routes.get_mut("a.test").unwrap().password = Some("staff".into());
        let mut with_allow_list = open.clone();
        with_allow_list.allow_from.insert("192.0.2.0/24".parse().unwrap());

        for guarded in [with_password, with_allow_list] {
            let mut intent = Intent::default();
            update(&mut intent, "blue", open.clone());
            update(&mut intent, "green", guarded);
            update(&mut intent, "blue", spec_with(&[]));

            store(&mut intent, "blue", open.clone());
            assert_eq!(server_of(&intent, "a.test"), Some("green"));
        }
    }

    #[test]
    fn a_note_from_a_client_does_not_count() {
        let mut copied = spec_with(&["a.test"]);
        copied.annotations.insert(format!("{TAKEN_AT}.a.test"), "90000".into());

        let mut intent = Intent::default();
        update(&mut intent, "green", copied);
        update(&mut intent, "blue", spec_with(&["a.test"]));
        assert_eq!(server_of(&intent, "a.test"), Some("green"));
    }
}
