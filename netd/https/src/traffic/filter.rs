//! Selects the requests that `netctl https logs` shows.

use model::{
    ApiError,
    api::{AccessLogRequest, AccessRecord},
    https::RouteKey,
};

/// The conditions of an [`AccessLogRequest`].
#[derive(Debug, Clone, Default)]
pub struct AccessFilter {
    key: Option<RouteKey>,
    errors: bool,
    since_ms: u64,
}

impl AccessFilter {
    /// Fails if the request's `name` is neither a name nor a name with a path.
    pub fn new(request: &AccessLogRequest) -> Result<AccessFilter, ApiError> {
        Ok(AccessFilter {
            key: request.name.as_deref().map(RouteKey::parse).transpose()?,
            errors: request.errors,
            since_ms: request.since_ms.unwrap_or_default(),
        })
    }

    /// Whether the filter selects any of the requests for the name of `route`.
    pub fn concerns(&self, route: &str) -> bool {
        let of_route = RouteKey {
            path: String::new(),
            ..RouteKey::from_stored(route)
        };
        self.key
            .as_ref()
            .is_none_or(|key| of_route.covers(&key.name, "") || key.covers(&of_route.name, &key.path))
    }

    pub fn matches(&self, record: &AccessRecord) -> bool {
        let is_wanted_status = !self.errors || record.status >= 500;
        is_wanted_status && record.at_ms >= self.since_ms && self.key.as_ref().is_none_or(|key| is_for(key, record))
    }
}

/// Whether the request belongs to the route `key`, or asks for a URL below it.
fn is_for(key: &RouteKey, record: &AccessRecord) -> bool {
    // The proxy decodes and cleans a path before it matches, so the path as sent may not show the route.
    if record.route.as_deref().map(RouteKey::from_stored).as_ref() == Some(key) {
        return true;
    }
    let host = record.host.split(':').next().unwrap_or_default();
    key.covers(&host.to_ascii_lowercase(), &record.path.to_lowercase())
}
