//! Compares who gets through the HTTPS proxy in two states.
//!
//! Routes overlap: without `a.test/admin`, its requests go to `a.test`, perhaps of another service. So the comparison
//! is not made route by route. It follows sample requests, and compares the routes that serve each.

use std::collections::BTreeSet;

use model::{
    Intent, Name,
    https::{
        RouteKey,
        moves::{Claim, ranked_claims},
    },
};

use crate::{
    Guard, LostGuard,
    allow_list::{self, AllowList},
};

/// The routes of all services in one state.
pub(crate) struct RouteTable<'a> {
    intent: &'a Intent,
    /// In the order in which the proxy tries them.
    claims: Vec<Claim<'a>>,
}

impl<'a> RouteTable<'a> {
    pub(crate) fn new(intent: &'a Intent) -> Self {
        let mut claims = ranked_claims(intent);
        // The sort is stable, so it keeps the ranks among the claims to one route.
        claims.sort_by_key(|claim| claim.key.precedence());
        RouteTable { intent, claims }
    }

    /// Returns the route that serves a request for this name and path.
    pub(crate) fn find_server(&self, request: &RouteKey) -> Option<&Claim<'a>> {
        let mut claims = self.claims.iter();
        claims.find(|claim| claim.key.covers(&request.name, &request.path))
    }

    fn allow_list_of(&self, service: &Name) -> AllowList {
        let service = self.intent.services.get(service);
        service
            .map(|service| service.spec.traffic.allow_from.clone())
            .unwrap_or_default()
    }
}

/// Lists the guards of routes that `after` lacks. It leaves out the allow list of a service that keeps its route.
pub(crate) fn find_losses(before: &Intent, after: &Intent) -> Vec<LostGuard> {
    let before = RouteTable::new(before);
    let after = RouteTable::new(after);

    let mut losses = Vec::new();
    for request in sample_requests(&before, &after) {
        let Some(new) = after.find_server(&request) else {
            continue;
        };
        let Some(old) = before.find_server(&request) else {
            losses.push(LostGuard::of_service(new.service, Guard::ClosedRoute(new.key.clone())));
            continue;
        };

        let mut guards = Vec::new();
        if let Some(secret) = &old.route.password
            && old.route.password != new.route.password
        {
            guards.push(Guard::Password {
                route: old.key.clone(),
                secret: secret.clone(),
                is_replaced: new.route.password.is_some(),
            });
        }

        let successor = (old.service != new.service).then(|| new.service.clone());
        if let Some(successor) = &successor {
            let list = before.allow_list_of(old.service);
            if allow_list::is_widened(&list, &after.allow_list_of(successor)) {
                let route = old.key.clone();
                guards.push(Guard::RouteAllowList { route, list });
            }
        }

        losses.extend(guards.into_iter().map(|guard| LostGuard {
            successor: successor.clone(),
            is_partial: new.key != old.key && after.claims.iter().any(|claim| claim.key == old.key),
            ..LostGuard::of_service(old.service, guard)
        }));
    }
    losses
}

/// Returns a request for each pair of routes, one of each table, that serve the same request.
fn sample_requests(before: &RouteTable<'_>, after: &RouteTable<'_>) -> BTreeSet<RouteKey> {
    let keys = BTreeSet::from_iter(before.claims.iter().chain(&after.claims).map(|claim| claim.key.clone()));

    // `shop.a.test` takes `shop.a.test/admin` from `*.a.test/admin`, although neither route has that key.
    let mut requests = keys.clone();
    for wildcard in keys.iter().filter(|key| key.name.starts_with('*')) {
        let names = keys.iter().filter(|key| wildcard.covers(&key.name, &wildcard.path));
        requests.extend(names.map(|key| RouteKey {
            name: key.name.clone(),
            path: wildcard.path.clone(),
        }));
    }
    requests
}
