//! Compares who gets through the HTTPS proxy in two states.
//!
//! Routes overlap: without `a.test/admin`, its requests go to `a.test`, perhaps of another service. So the comparison
//! is not made route by route. It follows sample requests, and compares the routes that serve each.

use std::collections::BTreeSet;

use model::{
    Intent,
    https::{RouteKey, moves::Claim, table::RouteTable},
};

use crate::guards::{Guard, LostGuard, allow_list};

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

        // The loss belongs to the route that has given the guard, which may lie above `old`.
        let lost = |source: &Claim<'_>, guard| LostGuard {
            successor: (source.service != new.service).then(|| new.service.clone()),
            is_partial: new.key != source.key && after.claims.iter().any(|claim| claim.key == source.key),
            ..LostGuard::of_service(source.service, guard)
        };

        let new_secret = after.find_password(&new.key).map(|(_, secret)| secret);
        if let Some((source, secret)) = before.find_password(&old.key)
            && Some(secret) != new_secret
        {
            let guard = Guard::Password {
                route: source.key.clone(),
                secret: secret.clone(),
                is_replaced: new.route.password.is_some(),
            };
            losses.push(lost(source, guard));
        }

        let new_list = after.find_allow_list(&new.key).map(|(_, list)| list.clone());
        if let Some((source, list)) = before.find_allow_list(&old.key)
            && source.service != new.service
            && allow_list::is_widened(list, &new_list.unwrap_or_default())
        {
            let (route, list) = (source.key.clone(), list.clone());
            losses.push(lost(source, Guard::RouteAllowList { route, list }));
        }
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
