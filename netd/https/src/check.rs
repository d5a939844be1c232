//! Validates a new or changed service, and refuses it if one of its HTTPS routes could not be served.
//!
//! A *route* leads from a public host name to a port of a service. The leader runs these checks against the
//! [`Intent`], the cluster's desired state, before it stores the change.

use model::{
    ApiError, Code, Intent, Name, PortRange, ServiceSpec,
    https::{PROXY, parse_name},
    spec::{HttpsRoute, PortList},
};

use crate::{
    Secrets,
    proxy::{self, MAX_NETWORKS, OWNER_ANNOTATION},
    routes::{format_time, read_user_certificate},
};

/// The limit for a whole cluster. The certificates of all routes must fit into the files of one proxy task.
const MAX_ROUTES: usize = 250;

fn invalid(message: String, hint: impl Into<String>) -> Result<(), ApiError> {
    Err(ApiError::new(Code::Invalid, message, hint))
}

/// Returns the routes that `spec` adds or changes. Only these are checked, so that an expired certificate
/// blocks no other change.
fn new_routes<'a>(intent: &Intent, service: &Name, spec: &'a ServiceSpec) -> Vec<(&'a String, &'a HttpsRoute)> {
    let stored_route = |name: &str| intent.services.get(service)?.spec.fields.https.get(name);
    spec.fields
        .https
        .iter()
        .filter(|(name, route)| stored_route(name) != Some(route))
        .collect()
}

/// Checks a new or changed service against the others and the settings.
pub fn validate_service(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    if name.as_str() == PROXY {
        return check_proxy_change(intent, spec);
    }
    if spec.fields.https.is_empty() {
        return Ok(());
    }

    let others = intent.services.iter().filter(|(other, _)| *other != name);
    let services = Vec::from_iter(
        others
            .map(|(other, service)| (other, &service.spec))
            .chain([(name, spec)]),
    );
    let count: usize = services.iter().map(|(_, spec)| spec.fields.https.len()).sum();
    if count > MAX_ROUTES {
        return invalid(
            format!("the cluster would have {count} names for HTTPS, more than {MAX_ROUTES}"),
            "use a wildcard with a certificate of your own",
        );
    }

    for (host, route) in new_routes(intent, name, spec) {
        check_route(intent, host, route)?;
        check_host_is_free(&services, name, host)?;
    }

    if spec.job.is_some() {
        return invalid(
            format!("{name} is a job, whose tasks end"),
            "give the name to a lasting service",
        );
    }
    let has_overlay = spec.networks.is_empty() || !proxy::overlay_networks(intent, spec).is_empty();
    if spec.run().host_network || spec.fields.joins.network.is_some() || !has_overlay {
        return invalid(
            format!("the proxy cannot reach {name}, which has no address of its own on an overlay network"),
            "give the name to a service that has one",
        );
    }

    if proxy::networks(intent, services.iter().map(|(_, spec)| *spec)).len() > MAX_NETWORKS {
        return invalid(
            format!("the proxy would have to join more than {MAX_NETWORKS} networks"),
            format!("put {name} on the network {PROXY} too"),
        );
    }
    if proxy::find(intent).is_none() {
        check_room_for_proxy(&services)?;
    }
    Ok(())
}

/// Fails if a service other than `claimant` has a route for `host`.
fn check_host_is_free(services: &[(&Name, &ServiceSpec)], claimant: &Name, host: &str) -> Result<(), ApiError> {
    let conflict = services
        .iter()
        .find(|(name, spec)| *name != claimant && spec.fields.https.contains_key(host));
    let Some((owner, spec)) = conflict else {
        return Ok(());
    };

    let hint = match model::https::routes_from_labels(spec) {
        Ok(labelled) if labelled.contains_key(host) => format!("first take it out of the label netd.https of {owner}"),
        _ => format!("netctl service unpublish {owner} https://{host}"),
    };
    let message = format!("https://{host} leads to the service {owner}");
    Err(ApiError::new(Code::Conflict, message, hint)
        .because("in_use")
        .about("service", owner))
}

/// Checks that a route is well-formed, and that it has a certificate or netd can order one.
fn check_route(intent: &Intent, name: &str, route: &HttpsRoute) -> Result<(), ApiError> {
    let normalized = parse_name(name)?;
    if normalized != name || route.port == 0 {
        invalid(
            format!("{name:?} with port {} is not a route", route.port),
            format!("write {normalized}, and a port from 1"),
        )
    } else if route.certificate.is_some() {
        Ok(())
    } else if name.starts_with('*') {
        invalid(
            format!("netd cannot order a certificate for the wildcard {name}"),
            "give it a certificate of your own, with --certificate SECRET",
        )
    } else if intent.fields.cluster.acme_email.is_none() {
        invalid(
            format!("a certificate for {name} needs your mail address, with which you accept the terms of the CA"),
            "netctl cluster update acme-email=ADDRESS",
        )
    } else {
        Ok(())
    }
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
    if spec.fields.https.is_empty() && proxy::find(intent).is_none_or(|proxy| same_managed_fields(&proxy.spec, spec)) {
        return Ok(());
    }
    invalid(
        format!("netd itself sets the networks, constraints, secrets and names of {PROXY}"),
        "netctl cluster update https-constraints=EXPR",
    )
}

/// Checks the user's own certificates. `now` is in seconds since 1970.
pub fn validate_certificates(
    intent: &Intent,
    secrets: &dyn Secrets,
    service: &Name,
    spec: &ServiceSpec,
    now: u64,
) -> Result<(), ApiError> {
    for (name, route) in new_routes(intent, service, spec) {
        let Some(secret) = &route.certificate else { continue };
        let why = match read_user_certificate(secrets, secret, name) {
            Ok(certificate) if (certificate.issued_at..certificate.expires_at).contains(&now) => continue,
            Ok(certificate) => format!(
                "the certificate in the secret {secret} is valid from {} to {}",
                format_time(certificate.issued_at),
                format_time(certificate.expires_at)
            ),
            Err(why) => why,
        };
        return invalid(
            why,
            "put the chain and its key into one secret: cat fullchain.pem privkey.pem | netctl secret create NAME -",
        );
    }
    Ok(())
}

/// Each secret that holds a certificate, with a service that uses it.
pub fn used_secrets(intent: &Intent) -> impl Iterator<Item = (&str, &Name)> {
    intent.services.iter().flat_map(|(name, service)| {
        let routes = service.spec.fields.https.values();
        routes.filter_map(move |route| Some((route.certificate.as_deref()?, name)))
    })
}
