//! Collects the cluster's HTTPS routes with their certificates, and reports the status of each to users.
//!
//! A *route* leads from a public host name to a port of a service. Its certificate is either supplied by the
//! user in a secret, or ordered by netd from an ACME CA. [`Routes`] is a snapshot, which the leader reads
//! from the cluster's desired state ([`Intent`]) and secrets.

use std::collections::BTreeMap;

use model::{Intent, Name, api::HttpsView, hint, spec::HttpsRoute};

use crate::{Authority, Certificate, OrderRecord, acme::AccountKey};

/// Read access to the secrets that the managers replicate.
pub trait Secrets {
    /// Looks up one of netd's internal secrets, which no task can mount.
    fn of_managers(&self, name: &str) -> Option<&[u8]>;
    /// Looks up a secret that a user has created.
    fn of_users(&self, name: &str) -> Option<&[u8]>;
}

pub fn has_routes(intent: &Intent) -> bool {
    intent
        .services
        .values()
        .any(|service| !service.spec.fields.https.is_empty())
}

#[derive(Clone)]
pub struct Route {
    pub service: Name,
    pub spec: HttpsRoute,
    pub certificate: Option<Certificate>,
    pub record: OrderRecord,
    /// An unusable secret or a duplicate name. [`crate::check`] refuses both, but changes can race with it.
    config_error: Option<String>,
}

#[derive(Clone, Default)]
pub struct Routes {
    pub by_name: BTreeMap<String, Route>,
    /// `None` until the user has set `acme-email`.
    pub authority: Option<Authority>,
    pub account: Option<AccountKey>,
}

/// Reads the certificate for the host `name` that the user has supplied in `secret`.
pub(crate) fn read_user_certificate(secrets: &dyn Secrets, secret: &str, name: &str) -> Result<Certificate, String> {
    let bytes = secrets
        .of_users(secret)
        .ok_or_else(|| format!("there is no secret {secret:.80}"))?;
    Certificate::parse(bytes, name).map_err(|why| format!("the secret {secret} {why}"))
}

impl Route {
    fn read(secrets: &dyn Secrets, name: &str, service: &Name, spec: &HttpsRoute) -> Route {
        let record = secrets.of_managers(&format!("{}{name}", OrderRecord::SECRET_PREFIX));
        let record = record.map(OrderRecord::decode).unwrap_or_default();

        let (certificate, config_error) = match spec
            .certificate
            .as_ref()
            .map(|secret| read_user_certificate(secrets, secret, name))
        {
            Some(Ok(own)) => (Some(own), None),
            Some(Err(why)) => (None, Some(hint::inline(&why, "netctl secret ls"))),
            None => (record.certificate(name), None),
        };

        Route {
            service: service.clone(),
            spec: spec.clone(),
            certificate,
            record,
            config_error,
        }
    }
}

impl Routes {
    /// Reads all routes. If two services claim one name, the one with the lower index gets it.
    pub fn read(intent: &Intent, secrets: &dyn Secrets) -> Routes {
        let mut by_name = BTreeMap::<String, Route>::new();
        let mut services = Vec::from_iter(
            intent
                .services
                .iter()
                .filter(|(_, service)| !service.spec.fields.https.is_empty()),
        );
        services.sort_by_key(|(_, service)| service.index);

        for (service, stored) in services {
            for (name, spec) in &stored.spec.fields.https {
                match by_name.get_mut(name) {
                    Some(first) => {
                        first.config_error = Some(format!(
                            "{service} has this name too; try: netctl service unpublish {service} https://{name}"
                        ))
                    }
                    None => {
                        by_name.insert(name.clone(), Route::read(secrets, name, service, spec));
                    }
                }
            }
        }

        let account = secrets.of_managers(AccountKey::SECRET).and_then(AccountKey::from_pkcs8);
        let authority = Authority::of(
            &intent.fields.cluster,
            account.as_ref().map_or("", |key| &key.thumbprint),
        );
        Routes {
            by_name,
            authority,
            account,
        }
    }

    /// Returns the CA to order from, or `None` if none is configured or the user supplies the certificate.
    fn authority_for(&self, route: &Route) -> Option<&Authority> {
        match route.spec.certificate {
            Some(_) => None,
            None => self.authority.as_ref(),
        }
    }

    /// Returns when to order a certificate, or `None` if netd orders none for this route. 0 means at once.
    pub fn due_at(&self, route: &Route) -> Option<u64> {
        let authority = self.authority_for(route)?;
        Some(route.record.due_at(authority, route.certificate.as_ref()))
    }

    /// Returns each route's status for the API. `is_loaded` says whether the proxy has the route's current state.
    pub fn views(&self, now: u64, is_loaded: impl Fn(&str, &Route) -> bool) -> Vec<HttpsView> {
        let view = |(name, route): (&String, &Route)| {
            let certificate = route.certificate.as_ref();
            HttpsView {
                name: name.clone(),
                service: route.service.clone(),
                port: route.spec.port,
                certificate: route.spec.certificate.clone(),
                served: certificate.is_some_and(|certificate| now < certificate.expires_at) && is_loaded(name, route),
                issued_at: certificate.map(|certificate| certificate.issued_at),
                expires_at: certificate.map(|certificate| certificate.expires_at),
                next_order_at: self.due_at(route).map(|at| if at == 0 { now } else { at }),
                order_failed: self.failure(route).is_some(),
                problem: self.problem(name, route, now),
            }
        };
        self.by_name.iter().map(view).collect()
    }

    fn failure<'a>(&self, route: &'a Route) -> Option<&'a str> {
        route.record.failure(self.authority_for(route)?)
    }

    /// Describes what needs the user's attention: a near expiry, then its cause or remedy.
    fn problem(&self, name: &str, route: &Route, now: u64) -> Option<String> {
        let expiry = expiry_warning(route, now);
        let cause = if route.config_error.is_some() {
            route.config_error.clone()
        } else if route.spec.certificate.is_none() {
            self.order_problem(route)
        } else if expiry.is_some() {
            Some(format!(
                "try: netctl service publish {} https://{name} --certificate SECRET",
                route.service
            ))
        } else {
            None
        };

        match (expiry, cause) {
            (Some(expiry), Some(cause)) => Some(format!("{expiry}; {cause}")),
            (expiry, cause) => expiry.or(cause),
        }
    }

    /// Describes why netd cannot get a certificate for a route that needs one from the CA.
    fn order_problem(&self, route: &Route) -> Option<String> {
        let Some(due_at) = self.due_at(route) else {
            return Some(
                "netd orders and renews nothing without acme-email; try: netctl cluster update acme-email=ADDRESS"
                    .into(),
            );
        };

        let (why, advice) = hint::split(self.failure(route)?);
        let message = format!(
            "the order failed: {why}; the next attempt is at {}",
            format_time(due_at)
        );
        Some(hint::inline(&message, advice))
    }
}

fn expiry_warning(route: &Route, now: u64) -> Option<String> {
    let certificate = route.certificate.as_ref()?;
    if !certificate.is_near_expiry(now) {
        return None;
    }

    let verb = if now < certificate.expires_at {
        "expires"
    } else {
        "expired"
    };
    Some(format!(
        "its certificate {verb} at {}",
        format_time(certificate.expires_at)
    ))
}

/// Formats seconds since 1970 as RFC 3339, or as a plain number if they are out of range.
pub(crate) fn format_time(at: u64) -> String {
    let time = i64::try_from(at)
        .ok()
        .and_then(|at| time::OffsetDateTime::from_unix_timestamp(at).ok());
    let text = time.and_then(|time| time.format(&time::format_description::well_known::Rfc3339).ok());
    text.unwrap_or_else(|| at.to_string())
}
