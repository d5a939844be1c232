//! Reads the routes that a service's labels define, and keeps its stored routes in step with them.
//!
//! [`LABEL`] lists the routes to the service's ports. Each option has a label `netd.https.OPTION` for all routes
//! that it suits, and `netd.https.OPTION.ROUTE` for one.

use std::collections::BTreeMap;

use crate::{ApiError, Code, ServiceSpec, spec::HttpsRouteSpec, text::unquoted};

use super::{
    RouteSpecs,
    key::{RouteKey, invalid_text, parse_route},
    options::{Redirect, check_route, parse_challenge, parse_header, parse_upstream},
    remove_route, routes_of, set_route,
};

/// Holds `NAME[/PATH]=PORT`, or several with commas between them. With `none`, no label defines a route.
pub const LABEL: &str = "netd.https";

/// The label of one option of routes.
pub struct OptionLabel {
    /// The label without a route, such as `netd.https.password`.
    pub key: &'static str,
    /// Whether the label without a route applies to this route.
    suits: fn(&RouteKey, &HttpsRouteSpec) -> bool,
    /// Parses the label's value into a route.
    set: fn(&mut HttpsRouteSpec, &str) -> Result<(), ApiError>,
}

/// A label of this option defines its route, which then needs no entry in [`LABEL`].
const REDIRECT_LABEL: &str = "netd.https.redirect";
const PASSWORD_LABEL: &str = "netd.https.password";
const STRIP_PREFIX_LABEL: &str = "netd.https.strip-prefix";
/// A label of these options with a bare name applies to all paths of that name, since they share one certificate.
const LABELS_OF_NAMES: [&str; 2] = ["netd.https.certificate", "netd.https.challenge"];

/// The options, in the order in which they are applied. A later row's `suits` may depend on an earlier row.
pub const OPTION_LABELS: &[OptionLabel] = &[
    OptionLabel {
        key: REDIRECT_LABEL,
        suits: |_, route| route.port.is_none() && route.redirect.is_none(),
        set: |route, value| {
            route.redirect = Some(Redirect::parse(value)?.to_string());
            Ok(())
        },
    },
    OptionLabel {
        key: "netd.https.certificate",
        suits: |_, _| true,
        set: |route, value| {
            route.certificate = Some(unquoted(value).to_owned());
            Ok(())
        },
    },
    OptionLabel {
        key: "netd.https.challenge",
        suits: |_, route| route.certificate.is_none(),
        set: |route, value| {
            route.challenge = Some(parse_challenge(value)?);
            Ok(())
        },
    },
    OptionLabel {
        key: STRIP_PREFIX_LABEL,
        suits: |key, route| !key.path.is_empty() && route.redirect.is_none(),
        set: |route, value| {
            route.strip_prefix = parse_boolean(value)?;
            Ok(())
        },
    },
    OptionLabel {
        key: PASSWORD_LABEL,
        suits: |_, _| true,
        set: |route, value| {
            // An empty value is most likely a variable that was not set. It must not leave the site open.
            route.password = match unquoted(value) {
                "" => {
                    let hint = "name a secret, or write none for a route that everybody may use";
                    return Err(ApiError::new(Code::Invalid, "its value is empty", hint));
                }
                "none" => None,
                secret => Some(secret.to_owned()),
            };
            Ok(())
        },
    },
    OptionLabel {
        key: "netd.https.headers",
        suits: |_, _| true,
        set: |route, value| {
            for line in value.lines().filter(|line| !line.trim().is_empty()) {
                let (name, value) = parse_header(unquoted(line))?;
                route.headers.insert(name, value);
            }
            Ok(())
        },
    },
    OptionLabel {
        key: "netd.https.upstream",
        suits: |_, route| route.redirect.is_none(),
        set: |route, value| {
            route.upstream = Some(parse_upstream(value)?);
            Ok(())
        },
    },
];

impl OptionLabel {
    /// If `label`, in lower case, belongs to this option, returns its route. That is empty for all routes.
    pub fn route_of<'a>(&self, label: &'a str) -> Option<&'a str> {
        match label.strip_prefix(self.key)? {
            "" => Some(""),
            suffix => suffix.strip_prefix('.').filter(|route| !route.is_empty()),
        }
    }
}

fn parse_boolean(text: &str) -> Result<bool, ApiError> {
    match unquoted(text).to_ascii_lowercase().as_str() {
        "true" | "yes" | "on" | "1" => Ok(true),
        "false" | "no" | "off" | "0" => Ok(false),
        _ => Err(invalid_text(text, "is not true or false", "write true or false")),
    }
}

fn in_label(label: &str) -> impl Fn(ApiError) -> ApiError {
    move |error| ApiError {
        message: format!("label {label:.300}: {}", error.message),
        ..error
    }
}

/// Returns a service's labels of HTTPS, with their keys in lower case.
///
/// Those of the containers count too, since Compose's `labels` go there. Those of the service take precedence.
fn labels_of_https(spec: &ServiceSpec) -> BTreeMap<String, &str> {
    let mut labels = BTreeMap::new();
    for (key, value) in spec.labels.iter().chain(&spec.run().container_labels) {
        let key = key.to_lowercase();
        if key == LABEL || key.starts_with("netd.https.") {
            labels.entry(key).or_insert(value.as_str());
        }
    }
    labels
}

/// Reads the value of [`LABEL`]. A route without a port must get a redirect from another label.
fn parse_route_list(text: &str) -> Result<RouteSpecs, ApiError> {
    let mut routes = RouteSpecs::new();
    let entries = unquoted(text).split([',', '\n']);
    for entry in entries.filter(|entry| !entry.trim().is_empty()) {
        let (key, port) = parse_route(entry)?;
        let route = HttpsRouteSpec {
            port,
            ..HttpsRouteSpec::default()
        };
        if routes
            .insert(key.clone(), route)
            .is_some_and(|other| other.port != port)
        {
            let message = format!("{key} has two ports");
            return Err(ApiError::new(Code::Invalid, message, "name it once"));
        }
    }
    Ok(routes)
}

/// The routes that the labels define, and the labels that had no effect on any of them.
#[derive(Default)]
struct Labelled {
    routes: RouteSpecs,
    unused_labels: Vec<String>,
}

fn read_labels(spec: &ServiceSpec) -> Result<Labelled, ApiError> {
    let mut labels = labels_of_https(spec);
    let list = labels.remove(LABEL).unwrap_or_default();
    if unquoted(list).eq_ignore_ascii_case("none") {
        return Ok(Labelled::default());
    }
    let mut routes = parse_route_list(list).map_err(in_label(LABEL))?;

    let mut used_labels = Vec::new();
    for option in OPTION_LABELS {
        // The keys are sorted, so the label for all routes comes first, and those for single routes override it.
        for (label, value) in &labels {
            let Some(target) = option.route_of(label) else { continue };
            if apply_label(option, target, value, &mut routes).map_err(in_label(label))? {
                used_labels.push(label);
            }
        }
    }

    for (key, route) in &routes {
        check_route(key, route).map_err(in_label(LABEL))?;
    }
    let unused_labels = labels.keys().filter(|label| !used_labels.contains(label));
    Ok(Labelled {
        routes,
        unused_labels: unused_labels.cloned().collect(),
    })
}

/// Sets an option in the route `target`, or in all that it suits if `target` is empty. Returns whether there was one.
fn apply_label(option: &OptionLabel, target: &str, value: &str, routes: &mut RouteSpecs) -> Result<bool, ApiError> {
    let target = match target {
        "" => None,
        text => Some(RouteKey::parse(text)?),
    };
    if let Some(target) = &target
        && option.key == REDIRECT_LABEL
    {
        routes.entry(target.clone()).or_default();
    }

    // A template may switch the option off for all routes, also where none of them has a path.
    let mut is_used = option.key == STRIP_PREFIX_LABEL && target.is_none() && !parse_boolean(value)?;
    for (key, route) in routes {
        let applies = match &target {
            None => (option.suits)(key, route),
            Some(target) if target.path.is_empty() && LABELS_OF_NAMES.contains(&option.key) => target.name == key.name,
            Some(target) => target == key,
        };
        if applies {
            (option.set)(route, value)?;
            is_used = true;
        }
    }
    Ok(is_used)
}

/// Returns the routes that a service's labels define.
pub fn routes_from_labels(spec: &ServiceSpec) -> Result<RouteSpecs, ApiError> {
    Ok(read_labels(spec)?.routes)
}

/// Returns the routes to which a label gives the password `none`.
pub(super) fn routes_declining_password(spec: &ServiceSpec) -> Vec<RouteKey> {
    let labels = labels_of_https(spec);
    let named = Vec::from_iter(labels.keys().filter_map(|label| route_in_label(label, PASSWORD_LABEL)));
    let mut routes = routes_from_labels(spec).unwrap_or_default();
    routes
        .retain(|key, route| route.password.is_none() && (labels.contains_key(PASSWORD_LABEL) || named.contains(key)));
    routes.into_keys().collect()
}

/// Like [`routes_from_labels`], but also refuses a label that applies to none of the routes.
///
/// If a misspelt label were ignored, a site would lack its password, or a public CA would learn a private name.
pub fn check_labels(spec: &ServiceSpec) -> Result<RouteSpecs, ApiError> {
    let Labelled { routes, unused_labels } = read_labels(spec)?;
    let Some(label) = unused_labels.first() else {
        return Ok(routes);
    };

    let message = format!(
        "the label {:.300} applies to no name in the label {LABEL}",
        label.escape_debug().to_string()
    );
    let hint = match OPTION_LABELS.iter().find(|option| option.route_of(label).is_some()) {
        Some(option) => format!("remove it, or write {}.ROUTE with a route of {LABEL}", option.key),
        None => {
            let known = Vec::from_iter(OPTION_LABELS.iter().map(|option| option.key));
            format!("remove it, or write one of {}", known.join(", "))
        }
    };
    Err(ApiError::new(Code::Invalid, message, hint))
}

/// Updates the stored routes from the labels, for a service whose specification was `previous`.
///
/// Routes that came from no label are kept, so a deployment does not remove those that netctl has added.
pub fn follow_labels(spec: &mut ServiceSpec, previous: &ServiceSpec) -> Result<(), ApiError> {
    let routes = match check_labels(spec) {
        Err(_) if has_dormant_labels(spec, previous) => return Ok(()),
        routes => routes?,
    };

    let sent = routes_of(spec);
    let labelled_before = routes_from_labels(previous).unwrap_or_default();
    for key in labelled_before.keys() {
        remove_route(spec, key);
    }

    let stored_before = routes_of(previous);
    for (key, mut route) in routes {
        // A rollback can restore a route's label beside a password that netctl has set since. That password stays.
        let stored_password = stored_before.get(&key).and_then(|stored| stored.password.as_ref());
        let is_label_unchanged = labelled_before
            .get(&key)
            .is_some_and(|before| before.password == route.password);
        let is_sent_back = sent
            .get(&key)
            .is_some_and(|sent| sent.password.as_ref() == stored_password);
        if stored_password.is_some() && is_label_unchanged && is_sent_back {
            route.password = stored_password.cloned();
        }

        // A label that takes over a route of netctl replaces all its options. It must not drop a password unnoticed.
        if stored_password.is_some() && route.password.is_none() && !labelled_before.contains_key(&key) {
            return Err(ApiError::new(
                Code::Conflict,
                format!("https://{key} has a password, which the label {LABEL} would remove"),
                format!("add the label netd.https.password.{key}, or first unpublish the route"),
            ));
        }
        set_route(spec, &key, route);
    }
    Ok(())
}

/// Whether the service's HTTPS labels are unchanged, and have never taken effect.
///
/// A stored service may have labels that were never checked, and it must remain updatable.
pub fn has_dormant_labels(spec: &ServiceSpec, previous: &ServiceSpec) -> bool {
    let stored = routes_of(previous);
    let are_in_effect = check_labels(previous).is_ok_and(|routes| routes.keys().all(|key| stored.contains_key(key)));
    !are_in_effect && labels_of_https(spec) == labels_of_https(previous)
}

/// Rewrites the labels after some of their routes were removed, or got another password. Otherwise the next update
/// would undo that, through [`follow_labels`].
///
/// New values go to the service's labels, since a change of the containers' labels replaces the tasks.
pub fn narrow_labels_to_routes(spec: &mut ServiceSpec) {
    let stored = routes_of(spec);
    let labelled = routes_from_labels(spec).unwrap_or_default();
    let (kept, removed): (RouteSpecs, RouteSpecs) = labelled.into_iter().partition(|(key, _)| stored.contains_key(key));
    if !removed.is_empty() && kept.is_empty() {
        override_label(spec, LABEL, "none");
    } else if !removed.is_empty() {
        let entries = kept.iter().map(|(key, route)| match route.port {
            Some(port) => format!("{key}={port}"),
            None => key.to_string(),
        });
        override_label(spec, LABEL, &Vec::from_iter(entries).join(","));

        remove_labels(spec, |label| {
            route_in_label(label, REDIRECT_LABEL).is_some_and(|key| removed.contains_key(&key))
        });
        let unused = read_labels(spec).unwrap_or_default().unused_labels;
        remove_labels(spec, |label| unused.iter().any(|unused| unused == label));
    }

    // The label for all routes is preferred. Otherwise a later change of that label would have no effect.
    for secret in stored.values().filter_map(|route| route.password.as_ref()) {
        let mut general = spec.clone();
        override_label(&mut general, PASSWORD_LABEL, secret);
        if !has_labelled_passwords(spec) && has_labelled_passwords(&general) {
            *spec = general;
        }
    }

    for (key, route) in &routes_from_labels(spec).unwrap_or_default() {
        let password = stored.get(key).and_then(|stored| stored.password.as_ref());
        if let Some(secret) = password.filter(|_| password != route.password.as_ref()) {
            let own_label = format!("{PASSWORD_LABEL}.{key}");
            // Another spelling of the route would compete with the new label.
            remove_labels(spec, |label| {
                label != own_label && route_in_label(label, PASSWORD_LABEL).as_ref() == Some(key)
            });
            override_label(spec, &own_label, secret);
        }
    }
}

/// Whether each route of the labels is stored with the password that they give it.
fn has_labelled_passwords(spec: &ServiceSpec) -> bool {
    let stored = routes_of(spec);
    let labelled = routes_from_labels(spec).unwrap_or_default();
    labelled
        .iter()
        .all(|(key, route)| stored.get(key).is_some_and(|stored| stored.password == route.password))
}

/// Returns the route of a label that has the form `OPTION.ROUTE`.
fn route_in_label(label: &str, option: &str) -> Option<RouteKey> {
    RouteKey::parse(label.strip_prefix(option)?.strip_prefix('.')?).ok()
}

fn override_label(spec: &mut ServiceSpec, key: &str, value: &str) {
    spec.labels.retain(|label, _| label.to_lowercase() != key);
    spec.labels.insert(key.to_owned(), value.to_owned());
}

/// Removes labels of the service and of its containers. `is_removed` gets each key in lower case.
fn remove_labels(spec: &mut ServiceSpec, is_removed: impl Fn(&str) -> bool) {
    spec.labels.retain(|label, _| !is_removed(&label.to_lowercase()));
    if let Some(run) = &mut spec.run {
        run.container_labels
            .retain(|label, _| !is_removed(&label.to_lowercase()));
    }
}
