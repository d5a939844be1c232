//! Refuses changes after which a route could not be served.

use model::{
    ApiError, Code, Intent, Name, PortRange, ServiceSpec,
    https::{PROXY, parse_name},
    spec::{HttpsRoute, PortList},
};

use crate::{
    Secrets,
    proxy::{self, MARK, MAX_NETWORKS},
    routes::{own_certificate, show_time},
};

/// In a cluster. Their certificates must fit into the files of one task.
const MAX_ROUTES: usize = 250;

fn invalid(message: String, hint: impl Into<String>) -> Result<(), ApiError> {
    Err(ApiError::new(Code::Invalid, message, hint))
}

/// Only these are checked, so that an expired certificate blocks no other change.
fn new_routes<'a>(intent: &Intent, service: &Name, spec: &'a ServiceSpec) -> Vec<(&'a String, &'a HttpsRoute)> {
    let had = |name: &str| intent.services.get(service)?.spec.fields.https.get(name);
    spec.fields
        .https
        .iter()
        .filter(|(name, route)| had(name) != Some(route))
        .collect()
}

/// Checks a new or changed service against the others and the settings.
pub fn service(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    if name.as_str() == PROXY {
        return change_of_proxy(intent, spec);
    }
    if spec.fields.https.is_empty() {
        return Ok(());
    }
    let others = intent.services.iter().filter(|(other, _)| *other != name);
    let all = Vec::from_iter(
        others
            .map(|(other, service)| (other, &service.spec))
            .chain([(name, spec)]),
    );
    let count: usize = all.iter().map(|(_, spec)| spec.fields.https.len()).sum();
    if count > MAX_ROUTES {
        return invalid(
            format!("the cluster would have {count} names for HTTPS, more than {MAX_ROUTES}"),
            "use a wildcard with a certificate of your own",
        );
    }
    for (host, route) in new_routes(intent, name, spec) {
        check_route(intent, host, route)?;
        if let Some((other, holder)) = all
            .iter()
            .find(|(other, spec)| *other != name && spec.fields.https.contains_key(host))
        {
            let hint = match model::https::labelled(holder) {
                Ok(labelled) if labelled.contains_key(host) => {
                    format!("first take it out of the label netd.https of {other}")
                }
                _ => format!("netctl service unpublish {other} https://{host}"),
            };
            return Err(ApiError::new(
                Code::Conflict,
                format!("https://{host} leads to the service {other}"),
                hint,
            )
            .because("in_use")
            .about("service", other));
        }
    }
    if spec.job.is_some() {
        return invalid(
            format!("{name} is a job, whose tasks end"),
            "give the name to a lasting service",
        );
    }
    let has_overlay = spec.networks.is_empty() || !proxy::ways_to(intent, spec).is_empty();
    if spec.run().host_network || spec.fields.joins.network.is_some() || !has_overlay {
        return invalid(
            format!("the proxy cannot reach {name}, which has no address of its own on an overlay network"),
            "give the name to a service that has one",
        );
    }
    if proxy::networks(intent, all.iter().map(|(_, spec)| *spec)).len() > MAX_NETWORKS {
        return invalid(
            format!("the proxy would have to join more than {MAX_NETWORKS} networks"),
            format!("put {name} on the network {PROXY} too"),
        );
    }
    if proxy::find(intent).is_none() {
        room_for_proxy(&all)?;
    }
    Ok(())
}

fn check_route(intent: &Intent, name: &str, route: &HttpsRoute) -> Result<(), ApiError> {
    let plain = parse_name(name)?;
    if plain != name || route.port == 0 {
        invalid(
            format!("{name:?} with port {} is not a route", route.port),
            format!("write {plain}, and a port from 1"),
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

fn room_for_proxy(all: &[(&Name, &ServiceSpec)]) -> Result<(), ApiError> {
    let ports = proxy::first_spec()?.publish;
    for (name, spec) in all {
        if name.as_str() == PROXY {
            return Err(ApiError::new(
                Code::Conflict,
                format!("HTTPS needs the name {PROXY}, which one of your services has"),
                "create that service under another name",
            ));
        }
        let held = PortList::of(spec);
        if let Some(port) = ports
            .iter()
            .find(|port| held.places().any(|place| place.clashes(&PortRange::of(port))))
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

/// The leader would undo such a change at once.
fn change_of_proxy(intent: &Intent, spec: &ServiceSpec) -> Result<(), ApiError> {
    let owned = |spec: &ServiceSpec| {
        let run = spec.run();
        (
            spec.networks.clone(),
            spec.placement.constraints.clone(),
            spec.annotations.get(MARK).cloned(),
            run.secrets.clone(),
        )
    };
    if spec.fields.https.is_empty() && proxy::find(intent).is_none_or(|proxy| owned(&proxy.spec) == owned(spec)) {
        return Ok(());
    }
    invalid(
        format!("netd itself sets the networks, constraints, secrets and names of {PROXY}"),
        "netctl cluster update https-constraints=EXPR",
    )
}

/// Checks the user's own certificates. `now` is in seconds since 1970.
pub fn certificates(
    intent: &Intent,
    secrets: &dyn Secrets,
    service: &Name,
    spec: &ServiceSpec,
    now: u64,
) -> Result<(), ApiError> {
    for (name, route) in new_routes(intent, service, spec) {
        let Some(secret) = &route.certificate else { continue };
        let why = match own_certificate(secrets, secret, name) {
            Ok(own) if (own.issued_at..own.expires_at).contains(&now) => continue,
            Ok(own) => format!(
                "the certificate in the secret {secret} is valid from {} to {}",
                show_time(own.issued_at),
                show_time(own.expires_at)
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
