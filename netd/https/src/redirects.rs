//! Follows a request through the cluster's redirects, as a browser would.

use model::{
    https::{RouteKey, options::Redirect},
    spec::HttpsRouteSpec,
};

/// Browsers give up after about so many redirects in a row.
const MAX_REDIRECTS: usize = 20;

/// Whether a request for `start` is redirected for ever. Of two equal keys in `routes`, the first counts.
pub(crate) fn is_endless<'a>(
    routes: &(impl Iterator<Item = (&'a RouteKey, &'a HttpsRouteSpec)> + Clone),
    start: &RouteKey,
) -> bool {
    let mut name = start.name.clone();
    let mut path = start.path.clone();
    for _ in 0..MAX_REDIRECTS {
        let matching = routes.clone().filter(|(key, _)| key.covers(&name, &path));
        let Some((key, route)) = matching.min_by_key(|(key, _)| key.precedence()) else {
            return false;
        };
        let Some(Ok(target)) = route.redirect.as_deref().map(Redirect::parse) else {
            return false;
        };
        if target.port.is_some_and(|port| port != 80 && port != 443) {
            return false;
        }

        let rest = if target.is_complete() {
            ""
        } else {
            &path[key.path.len()..]
        };
        path = format!("{}{rest}", target.path().trim_end_matches('/').to_lowercase());
        name = target.name;
    }
    true
}
