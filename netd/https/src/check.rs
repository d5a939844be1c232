//! Validates a new or changed service, and refuses it if one of its HTTPS routes could not be served.
//!
//! A *route* leads from a public host name, or a path below it, to a service. The leader runs these checks against the
//! [`Intent`], the cluster's desired state, before it stores the change.

use std::collections::BTreeSet;

use model::{
    ApiError, Code, Intent, Name, PortRange, STACK_LABEL, ServiceSpec,
    https::{
        PROXY, RouteKey, RouteSpecs, has_routes, options::check_route, routed_ports, routes_from_labels, routes_of,
    },
    limits::{MAX_HTTPS_NAMES, MAX_HTTPS_ROUTES, MAX_PROXY_NETWORKS},
    spec::PortList,
};

use crate::{
    Secrets,
    moves::Claim,
    password,
    proxy::{self, OWNER_ANNOTATION},
    redirects,
    routes::check_punycode,
    site::{check_certificate_source, format_time, read_user_certificate},
};

/// What to do about a route that another service has already.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TakenRoutes {
    Refuse,
    /// Accept it, because the client removes it from the other service next. So the route is served throughout.
    Share,
}

fn invalid(message: String, hint: impl Into<String>) -> Result<(), ApiError> {
    Err(ApiError::new(Code::Invalid, message, hint))
}

/// Returns the routes that `spec` adds or changes. Only these are checked, so that an expired certificate
/// blocks no other change.
fn new_routes(intent: &Intent, service: &Name, spec: &ServiceSpec) -> RouteSpecs {
    let stored = intent.services.get(service).map(|stored| routes_of(&stored.spec));
    let stored = stored.unwrap_or_default();
    let mut routes = routes_of(spec);
    routes.retain(|key, route| stored.get(key) != Some(route));
    routes
}

/// Checks a new or changed service against the others and the settings.
pub fn validate_service(intent: &Intent, name: &Name, spec: &ServiceSpec, taken: TakenRoutes) -> Result<(), ApiError> {
    if name.as_str() == PROXY {
        return check_proxy_change(intent, spec);
    }
    if !has_routes(spec) {
        return Ok(());
    }
    check_stored_form(spec)?;

    // The service itself comes first, so that its claim counts if it shares a route.
    let others = intent.services.iter().filter(|(other, _)| *other != name);
    let mut services = vec![(name, spec)];
    services.extend(others.map(|(other, service)| (other, &service.spec)));
    let mut claims = Vec::new();
    for (service, spec) in &services {
        claims.extend(
            routes_of(spec)
                .into_iter()
                .map(|(key, route)| Claim { service, key, route }),
        );
    }
    check_limits(&claims)?;

    for (key, route) in new_routes(intent, name, spec) {
        check_punycode(&key.name)?;
        check_route(&key, &route)?;
        if taken == TakenRoutes::Refuse {
            check_route_is_free(intent, &claims, name, &key)?;
        }
        let of_name = claims.iter().filter(|claim| claim.key.name == key.name);
        check_certificate_source(intent, &key.name, &Vec::from_iter(of_name.map(|claim| &claim.route)))?;
        check_redirects_end(&claims, &key)?;
    }

    if spec.job.is_some() {
        return invalid(
            format!("{name} is a job, whose tasks end"),
            "give the name to a lasting service",
        );
    }
    let has_overlay = spec.networks.is_empty() || !proxy::overlay_networks(intent, spec).is_empty();
    let lacks_address = spec.run().host_network || spec.joins.network.is_some() || !has_overlay;
    if lacks_address && !routed_ports(spec).is_empty() {
        return invalid(
            format!("the proxy cannot reach {name}, which has no address of its own on an overlay network"),
            "give the name to a service that has one",
        );
    }

    if proxy::networks(intent, services.iter().map(|(_, spec)| *spec)).len() > MAX_PROXY_NETWORKS {
        return invalid(
            format!("the proxy would have to join more than {MAX_PROXY_NETWORKS} networks"),
            format!("put {name} on the network {PROXY} too"),
        );
    }
    if proxy::find(intent).is_none() {
        check_room_for_proxy(&services)?;
    }
    Ok(())
}

/// Checks that each key is normalized and stands in the right field. Only a client of the API can get that wrong.
fn check_stored_form(spec: &ServiceSpec) -> Result<(), ApiError> {
    for text in spec.https.keys().chain(spec.https_routes.keys()) {
        let normalized = RouteKey::parse(text)?.to_string();
        if normalized != *text {
            return invalid(format!("{text:?} is not a route"), format!("write {normalized}"));
        }
    }

    for text in spec.https.keys() {
        if text.contains('/') {
            return invalid(
                format!("the field https takes whole names, but {text} has a path"),
                "put the route into https_routes",
            );
        }
        if spec.https_routes.contains_key(text) {
            return invalid(
                format!("https://{text} has options in the field https_routes, and cannot also stand in https"),
                "change it in https_routes, or with netctl",
            );
        }
    }
    Ok(())
}

fn check_limits(claims: &[Claim<'_>]) -> Result<(), ApiError> {
    let names = BTreeSet::from_iter(claims.iter().map(|claim| &claim.key.name)).len();
    if names > MAX_HTTPS_NAMES {
        return invalid(
            format!("the cluster would have {names} names for HTTPS, more than {MAX_HTTPS_NAMES}"),
            "use a wildcard, such as *.example.com",
        );
    }

    let routes = BTreeSet::from_iter(claims.iter().map(|claim| &claim.key)).len();
    if routes > MAX_HTTPS_ROUTES {
        return invalid(
            format!("the cluster would have {routes} routes for HTTPS, more than {MAX_HTTPS_ROUTES}"),
            "route a shorter path to a proxy of your own",
        );
    }
    Ok(())
}

/// Fails if a service other than `claimant` has the route `key`.
fn check_route_is_free(intent: &Intent, claims: &[Claim<'_>], claimant: &Name, key: &RouteKey) -> Result<(), ApiError> {
    let conflict = claims
        .iter()
        .find(|claim| claim.service != claimant && claim.key == *key);
    let Some(Claim { service: owner, .. }) = conflict else {
        return Ok(());
    };

    let labelled = intent.services.get(*owner).map(|owner| routes_from_labels(&owner.spec));
    let hint = match labelled {
        Some(Ok(labelled)) if labelled.contains_key(key) => {
            format!("first take it out of the label netd.https of {owner}")
        }
        // The hint names no whole command, which would lack the user's options, such as a password.
        _ => "repeat netctl service publish with --move".to_owned(),
    };
    let message = format!("https://{key} leads to the service {owner}");
    Err(ApiError::new(Code::Conflict, message, hint)
        .because("in_use")
        .about("service", owner))
}

fn check_redirects_end(claims: &[Claim<'_>], start: &RouteKey) -> Result<(), ApiError> {
    let routes = claims.iter().map(|claim| (&claim.key, &claim.route));
    if redirects::is_endless(&routes, start) {
        return invalid(
            format!("https://{start} would redirect in a circle"),
            "first give the redirect's target a route to a service",
        );
    }
    Ok(())
}

/// Checks that the proxy can be created: no service may have its name or publish one of its ports.
fn check_room_for_proxy(services: &[(&Name, &ServiceSpec)]) -> Result<(), ApiError> {
    let ports = proxy::initial_spec()?.publish;
    for (name, spec) in services {
        if name.as_str() == PROXY {
            return Err(ApiError::new(
                Code::Conflict,
                format!("HTTPS needs the name {PROXY}, which one of your services has"),
                "create that service under another name",
            ));
        }

        let published = PortList::of(spec);
        if let Some(port) = ports
            .iter()
            .find(|port| published.places().any(|place| place.clashes(&PortRange::of(port))))
        {
            let port = port.published;
            let message = format!("HTTPS needs port {port}, which the service {name} publishes");
            return Err(ApiError::new(
                Code::Conflict,
                message,
                format!("netctl service unpublish {name} {port}"),
            )
            .because("port_held")
            .about("service", name));
        }
    }
    Ok(())
}

/// Whether two specifications of the proxy agree in the fields that the leader sets.
fn same_managed_fields(old: &ServiceSpec, new: &ServiceSpec) -> bool {
    old.networks == new.networks
        && old.placement.constraints == new.placement.constraints
        && old.annotations.get(OWNER_ANNOTATION) == new.annotations.get(OWNER_ANNOTATION)
        && old.run().secrets == new.run().secrets
}

/// Refuses a change to the proxy's own service that the leader would undo at once.
fn check_proxy_change(intent: &Intent, spec: &ServiceSpec) -> Result<(), ApiError> {
    if !has_routes(spec) && proxy::find(intent).is_none_or(|proxy| same_managed_fields(&proxy.spec, spec)) {
        return Ok(());
    }
    invalid(
        format!("netd itself sets the networks, constraints, secrets and names of {PROXY}"),
        "netctl cluster update https-constraints=EXPR",
    )
}

/// Checks the secrets with the user's own certificates and passwords. `now` is in seconds since 1970.
pub fn validate_secrets(
    intent: &Intent,
    secrets: &dyn Secrets,
    service: &Name,
    spec: &ServiceSpec,
    now: u64,
) -> Result<(), ApiError> {
    for (key, route) in new_routes(intent, service, spec) {
        for secret in route.password.iter().chain(&route.certificate) {
            check_stack_prefix(secrets, spec, &key, secret)?;
        }
        if let Some(secret) = &route.password {
            password::read_users(secrets, secret).map_err(|error| ApiError {
                message: format!("https://{key}: {}", error.message),
                ..error
            })?;
        }

        let Some(secret) = &route.certificate else { continue };
        let why = match read_user_certificate(secrets, secret, &key.name) {
            Ok(certificate) if (certificate.issued_at..certificate.expires_at).contains(&now) => continue,
            Ok(certificate) => format!(
                "the certificate in the secret {secret} is valid from {} to {}",
                format_time(certificate.issued_at),
                format_time(certificate.expires_at)
            ),
            Err(why) => why.to_string(),
        };
        return invalid(
            why,
            "put the chain and its key into one secret: cat fullchain.pem privkey.pem | netctl secret create NAME -",
        );
    }
    Ok(())
}

/// Returns a warning for each doubtful secret with passwords that a new or changed route of `spec` names.
pub fn password_warnings(intent: &Intent, secrets: &dyn Secrets, service: &Name, spec: &ServiceSpec) -> Vec<String> {
    let routes = new_routes(intent, service, spec).into_values();
    let names = BTreeSet::from_iter(routes.filter_map(|route| route.password));
    names
        .iter()
        .filter_map(|secret| password::find_warning(secrets, secret))
        .collect()
}

/// Fails if `secret` is the name that a stack file gives a secret, which exists only with the stack's name before it.
fn check_stack_prefix(secrets: &dyn Secrets, spec: &ServiceSpec, key: &RouteKey, secret: &str) -> Result<(), ApiError> {
    let Some(stack) = spec.labels.get(STACK_LABEL) else {
        return Ok(());
    };
    let full_name = format!("{stack}_{secret}");
    if secrets.of_users(secret).is_none() && secrets.of_users(&full_name).is_some() {
        return invalid(
            format!("https://{key}: there is no secret {secret}, but the stack has {full_name}"),
            format!("use the name {full_name}"),
        );
    }
    Ok(())
}

/// Each secret that holds a certificate or passwords, with a service that uses it.
pub fn used_secrets(intent: &Intent) -> impl Iterator<Item = (&str, &Name)> {
    intent.services.iter().flat_map(|(name, service)| {
        let of_plain_routes = service.spec.https.values().map(|route| &route.certificate);
        let of_others = service.spec.https_routes.values();
        let of_others = of_others.flat_map(|route| [&route.certificate, &route.password]);
        let secrets = of_plain_routes.chain(of_others).flatten();
        secrets.map(move |secret| (secret.as_str(), name))
    })
}
