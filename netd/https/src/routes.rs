//! All routes of a cluster with their certificates, and what users are told about each.

use std::collections::BTreeMap;

use model::{Intent, Name, api::HttpsView, hint, spec::HttpsRoute};

use crate::{Authority, Certificate, OrderRecord, acme::AccountKey};

/// The secrets in a manager's log.
pub trait Secrets {
    fn of_managers(&self, name: &str) -> Option<&[u8]>;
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
    /// A change that overtook the checks may have left one.
    flaw: Option<String>,
}

#[derive(Clone, Default)]
pub struct Routes {
    pub by_name: BTreeMap<String, Route>,
    pub authority: Option<Authority>,
    pub account: Option<AccountKey>,
}

pub(crate) fn own_certificate(secrets: &dyn Secrets, secret: &str, name: &str) -> Result<Certificate, String> {
    let bytes = secrets
        .of_users(secret)
        .ok_or_else(|| format!("there is no secret {secret:.80}"))?;
    Certificate::parse(bytes, name).map_err(|why| format!("the secret {secret} {why}"))
}

impl Route {
    fn read(secrets: &dyn Secrets, name: &str, service: &Name, spec: &HttpsRoute) -> Route {
        let record = secrets.of_managers(&format!("{}{name}", OrderRecord::SECRET));
        let record = record.map(OrderRecord::decode).unwrap_or_default();
        let (certificate, flaw) = match spec
            .certificate
            .as_ref()
            .map(|secret| own_certificate(secrets, secret, name))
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
            flaw,
        }
    }
}

impl Routes {
    pub fn read(intent: &Intent, secrets: &dyn Secrets) -> Routes {
        let mut by_name = BTreeMap::<String, Route>::new();
        let mut services = Vec::from_iter(intent.services.iter().filter(|(_, s)| !s.spec.fields.https.is_empty()));
        services.sort_by_key(|(_, service)| service.index);
        for (service, stored) in services {
            for (name, spec) in &stored.spec.fields.https {
                match by_name.get_mut(name) {
                    Some(first) => {
                        first.flaw = Some(format!(
                            "{service} has this name too; try: netctl service unpublish {service} https://{name}"
                        ))
                    }
                    None => drop(by_name.insert(name.clone(), Route::read(secrets, name, service, spec))),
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

    /// When to order; `None` if netd orders nothing for this route.
    pub fn due_at(&self, route: &Route) -> Option<u64> {
        let authority = self.authority.as_ref().filter(|_| route.spec.certificate.is_none())?;
        Some(route.record.due_at(authority, route.certificate.as_ref()))
    }

    /// `is_loaded` tells whether the proxy has a route as it is now.
    pub fn views(&self, now: u64, is_loaded: impl Fn(&str, &Route) -> bool) -> Vec<HttpsView> {
        let view = |(name, route): (&String, &Route)| {
            let certificate = route.certificate.as_ref();
            HttpsView {
                name: name.clone(),
                service: route.service.clone(),
                port: route.spec.port,
                certificate: route.spec.certificate.clone(),
                served: certificate.is_some_and(|c| now < c.expires_at) && is_loaded(name, route),
                issued_at: certificate.map(|c| c.issued_at),
                expires_at: certificate.map(|c| c.expires_at),
                next_order_at: self.due_at(route).map(|at| if at == 0 { now } else { at }),
                order_failed: self.failure(route).is_some(),
                problem: self.problem(name, route, now),
            }
        };
        self.by_name.iter().map(view).collect()
    }

    fn failure<'a>(&self, route: &'a Route) -> Option<&'a str> {
        route
            .record
            .failure(self.authority.as_ref()?)
            .filter(|_| route.spec.certificate.is_none())
    }

    fn problem(&self, name: &str, route: &Route, now: u64) -> Option<String> {
        let expiry = route.certificate.as_ref().filter(|c| c.is_near_expiry(now)).map(|c| {
            let verb = if now < c.expires_at { "expires" } else { "expired" };
            format!("its certificate {verb} at {}", show_time(c.expires_at))
        });
        let cause = if route.flaw.is_some() {
            route.flaw.clone()
        } else if route.spec.certificate.is_some() {
            expiry.as_ref().map(|_| {
                format!(
                    "try: netctl service publish {} https://{name} --certificate SECRET",
                    route.service
                )
            })
        } else if let Some(due_at) = self.due_at(route) {
            self.failure(route).map(hint::split).map(|(why, advice)| {
                hint::inline(
                    &format!("the order failed: {why}; the next attempt is at {}", show_time(due_at)),
                    advice,
                )
            })
        } else {
            Some(
                "netd orders and renews nothing without acme-email; try: netctl cluster update acme-email=ADDRESS"
                    .into(),
            )
        };
        expiry.into_iter().chain(cause).reduce(|a, b| format!("{a}; {b}"))
    }
}

pub(crate) fn show_time(at: u64) -> String {
    let time = i64::try_from(at)
        .ok()
        .and_then(|at| time::OffsetDateTime::from_unix_timestamp(at).ok());
    let text = time.and_then(|time| time.format(&time::format_description::well_known::Rfc3339).ok());
    text.unwrap_or_else(|| at.to_string())
}
