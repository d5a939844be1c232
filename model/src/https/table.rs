//! Finds the route that serves a request, and the routes whose guards apply to it.
//!
//! A path without a password has that of the route above it, which is the route that would otherwise get its requests.
//! The same holds for an allow list. Until the upgrade is finished, no path inherits.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;

use super::{
    RouteKey,
    labels::routes_declining_password,
    moves::{Claim, ranked_claims},
};
use crate::{Intent, Name, ServiceSpec};

/// Returns the routes of a service for which its user has chosen to have no password.
pub fn routes_without_password(spec: &ServiceSpec) -> BTreeSet<RouteKey> {
    let by_flag = spec.https_without_password.iter().map(|key| RouteKey::from_stored(key));
    by_flag.chain(routes_declining_password(spec)).collect()
}

/// The routes of all services in one state.
pub struct RouteTable<'a> {
    intent: &'a Intent,
    /// The claims that serve their routes, in the order in which the proxy tries them.
    pub claims: Vec<Claim<'a>>,
    without_password: BTreeMap<&'a Name, BTreeSet<RouteKey>>,
}

impl<'a> RouteTable<'a> {
    pub fn new(intent: &'a Intent) -> Self {
        let mut claims = ranked_claims(intent);
        let mut served = BTreeSet::new();
        claims.retain(|claim| served.insert(claim.key.clone()));
        claims.sort_by_key(|claim| claim.key.precedence());

        let mut without_password = BTreeMap::new();
        for &Claim { service, .. } in &claims {
            let spec = &intent.services[service].spec;
            without_password
                .entry(service)
                .or_insert_with(|| routes_without_password(spec));
        }
        RouteTable {
            intent,
            claims,
            without_password,
        }
    }

    /// Returns the route that serves a request for this name and path.
    pub fn find_server(&self, request: &RouteKey) -> Option<&Claim<'a>> {
        let mut claims = self.claims.iter();
        claims.find(|claim| claim.key.covers(&request.name, &request.path))
    }

    /// Returns the route whose password guards the route `key`, and the secret of that password.
    pub fn find_password(&self, key: &RouteKey) -> Option<(&Claim<'a>, &String)> {
        let exempt = &self.intent.fields.cluster.paths_without_password;
        for claim in self.lineage(key, exempt) {
            if let Some(secret) = &claim.route.password {
                return Some((claim, secret));
            }
            if self.without_password[claim.service].contains(&claim.key) {
                break;
            }
        }
        None
    }

    /// Returns the route whose service's allow list guards the route `key`, and that list.
    pub fn find_allow_list(&self, key: &RouteKey) -> Option<(&Claim<'a>, &'a BTreeSet<IpNet>)> {
        let lineage = self.lineage(key, &self.intent.fields.cluster.paths_without_allow_list);
        let mut lists = lineage
            .into_iter()
            .map(|claim| (claim, &self.intent.services[claim.service].spec.allow_from));
        lists.find(|(_, list)| !list.is_empty())
    }

    /// Returns the route `key` and those above it, up to the first that does not inherit.
    fn lineage(&self, key: &RouteKey, exempt: &BTreeMap<String, u32>) -> Vec<&Claim<'a>> {
        let mut lineage = Vec::new();
        let from_key = self.claims.iter().skip_while(|claim| claim.key != *key);
        for claim in from_key.filter(|claim| claim.key.covers(&key.name, &key.path)) {
            lineage.push(claim);
            let is_exempt = exempt.get(&claim.key.to_string()) == Some(&self.intent.services[claim.service].index);
            if is_exempt || claim.key.path.is_empty() || !crate::format::is_finished(&self.intent.fields.cluster) {
                break;
            }
        }
        lineage
    }
}

/// Exempts the paths of `intent`, whose upgrade has just been finished, from the guards that they would gain.
pub fn exempt_present_paths(intent: &mut Intent) {
    let before = intent.clone();
    let table = RouteTable::new(&before);
    let fields = &mut intent.fields.cluster;
    for Claim { service, key, .. } in &table.claims {
        let index = before.services[*service].index;
        if table.find_password(key).is_some_and(|(source, _)| source.key != *key) {
            fields.paths_without_password.insert(key.to_string(), index);
        }
        if table.find_allow_list(key).is_some_and(|(source, _)| source.key != *key) {
            fields.paths_without_allow_list.insert(key.to_string(), index);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Gives each route a service of its own. A route is written as `ROUTE KIND`.
    fn cluster(routes: &[&str]) -> Intent {
        let mut intent = Intent::default();
        intent.fields.cluster.format = Some(crate::format::CURRENT);
        for (index, text) in routes.iter().enumerate() {
            let (key, kind) = text.split_once(' ').unwrap();
            let password = (kind == "password").then_some("staff");
            let mut spec = json!({"https_routes": {key: {"port": 80, "password": password}}});
            match kind {
                "list" => spec["allow_from"] = json!(["192.0.2.0/24"]),
                "flag-none" => spec["https_without_password"] = json!([key]),
                "label-none" => {
                    spec["labels"] = json!({"netd.https": format!("{key}=80"), "netd.https.password": "none"})
                }
                _ => {}
            }
            intent.services.or_default(format!("s{index}").parse().unwrap()).spec =
                serde_json::from_value(spec).unwrap();
        }
        intent
    }

    /// Returns the routes that give `route` its password and its allow list.
    fn sources(intent: &Intent, route: &str) -> [String; 2] {
        let (table, key) = (RouteTable::new(intent), RouteKey::from_stored(route));
        let password = table.find_password(&key).map(|(source, _)| source.key.to_string());
        let list = table.find_allow_list(&key).map(|(source, _)| source.key.to_string());
        [password, list].map(Option::unwrap_or_default)
    }

    #[test]
    fn a_path_has_the_nearest_guard_of_each_kind_unless_it_lifts_it() {
        for (routes, expected) in [
            (&["a.test password", "a.test/api open"][..], ["a.test", ""]),
            (
                &["a.test list", "a.test/api password", "a.test/api/v1 open"],
                ["a.test/api", "a.test"],
            ),
            (&["a.test password", "a.test/api list"], ["a.test", "a.test/api"]),
            (
                &["a.test password", "a.test/api flag-none", "a.test/api/v1 open"],
                ["", ""],
            ),
            (&["a.test password", "a.test/api label-none"], ["", ""]),
            (&["a.test list", "a.test/api label-none"], ["", "a.test"]),
            (&["*.a.test password", "b.a.test/api open"], ["*.a.test", ""]),
            (&["*.a.test password", "b.a.test open", "b.a.test/api open"], ["", ""]),
            (&["a.test/api password", "a.test/apiary open"], ["", ""]),
        ] {
            let (last, _) = routes.last().unwrap().split_once(' ').unwrap();
            assert_eq!(sources(&cluster(routes), last), expected, "{routes:?}");
        }
    }

    #[test]
    fn an_upgrade_closes_no_path_until_its_service_is_replaced() {
        let mut intent = cluster(&["a.test list", "a.test/api password", "a.test/api/hook open"]);
        intent.fields.cluster.format = Some(crate::format::PREVIOUS);
        assert_eq!(sources(&intent, "a.test/api/hook"), ["", ""]);

        intent.fields.cluster.format = Some(crate::format::CURRENT);
        exempt_present_paths(&mut intent);
        assert_eq!(sources(&intent, "a.test/api/hook"), ["", ""]);

        intent.services.or_default("s2".parse().unwrap()).index += 1;
        assert_eq!(sources(&intent, "a.test/api/hook"), ["a.test/api", ""]);
    }
}
