//! Chooses the HTTPS routes of a rollback. It restores a route only for requests that the service still gets.

use model::{
    Intent, Name, ServiceSpec,
    https::{self, RouteKey, RouteSpecs, moves, remove_route, routes_of, set_route, table::RouteTable},
    spec::HttpsRouteSpec,
};

use super::WouldLoosen;
use crate::guards::{routes::find_losses, with_service};

/// Narrows the routes of `restored`. Returns a description of each route that stays with another service.
pub(super) fn keep_guards(
    intent: &Intent,
    name: &Name,
    restored: &mut ServiceSpec,
    failed: &ServiceSpec,
) -> Result<Vec<String>, WouldLoosen> {
    let previous = routes_of(restored);
    let mut newer = routes_of(failed);

    let table = RouteTable::new(intent);
    let mut moved = Vec::new();
    for (key, route) in &previous {
        let server = table.find_server(key);
        let own_wider_route = server.filter(|claim| claim.service == name).map(|claim| &claim.route);
        if let Some(current) = newer.get(key).or(own_wider_route) {
            let mut route = route.clone();
            route.password = current.password.clone().or(route.password);
            set_route(restored, key, route);
        } else {
            remove_route(restored, key);
            moved.extend(server.map(|claim| format!("the move of https://{key} to {}", claim.service)));
        }
    }

    // If the update has narrowed a route to one of its paths, both specifications serve that path.
    newer.retain(|key, _| !previous.contains_key(key));
    for (key, route) in &newer {
        if find_covering(&previous, key).is_some_and(|(wider, _)| !routes_of(restored).contains_key(wider)) {
            set_route(restored, key, adapt_to_previous_tasks(&previous, key, route));
        }
    }

    // Any other new route goes, unless a wider route would then serve its requests without its guards.
    loop {
        moves::note_taken_routes(intent, name, restored);
        let losses = find_losses(intent, &with_service(intent, name, restored));
        if losses.is_empty() {
            break;
        }
        let Some((key, route)) = losses.iter().find_map(|loss| newer.remove_entry(loss.guard.route()?)) else {
            return Err(WouldLoosen(losses.iter().map(ToString::to_string).collect()));
        };
        set_route(restored, &key, adapt_to_previous_tasks(&previous, &key, &route));
    }

    // Even the previous specification may disagree with its labels, if netctl has changed a route during the update.
    if !https::has_dormant_labels(restored, failed) {
        https::narrow_labels_to_routes(restored);
    }
    Ok(moved)
}

fn find_covering<'a>(routes: &'a RouteSpecs, request: &RouteKey) -> Option<(&'a RouteKey, &'a HttpsRouteSpec)> {
    let covering = routes
        .iter()
        .filter(|(key, _)| key.covers(&request.name, &request.path));
    covering.min_by_key(|(key, _)| key.precedence())
}

/// Lets a route of the failed update lead to the port on which the previous tasks have served its requests.
fn adapt_to_previous_tasks(previous: &RouteSpecs, key: &RouteKey, route: &HttpsRouteSpec) -> HttpsRouteSpec {
    let mut route = route.clone();
    if let Some((_, wider)) = find_covering(previous, key) {
        route.password = route.password.or_else(|| wider.password.clone());
        if route.port.is_some() && wider.port.is_some() {
            route.port = wider.port;
            route.upstream = wider.upstream;
        }
    }
    route
}
