//! The certificate of one public host name, and what is wrong with it.
//!
//! All routes of a name share its certificate. The user supplies it in a secret, or netd orders it from an ACME CA.

use model::{
    ApiError, Code, Intent, Name, hint,
    https::RouteKey,
    spec::{AcmeChallenge, HttpsRouteSpec},
};

use crate::{Authority, Certificate, OrderRecord, Routes, Secrets};

/// A host name that has one route or more.
#[derive(Clone)]
pub struct Site {
    /// The secret with the user's own certificate, or `None` if netd orders one.
    pub secret: Option<String>,
    /// How an order proves control of the name.
    pub challenge: AcmeChallenge,
    pub certificate: Option<Certificate>,
    pub record: OrderRecord,
    /// Why `secret` is unusable. [`crate::check`] refuses such a secret, but its removal can race with that.
    secret_error: Option<String>,
}

/// Reads the certificate for the host `name` that the user has supplied in `secret`.
pub(crate) fn read_user_certificate(secrets: &dyn Secrets, secret: &str, name: &str) -> Result<Certificate, String> {
    let bytes = secrets
        .of_users(secret)
        .ok_or_else(|| format!("there is no secret {secret:.80}"))?;
    Certificate::parse(bytes, name).map_err(|why| format!("the secret {secret} {why}"))
}

fn challenge_for(name: &str, routes: &[&HttpsRouteSpec]) -> AcmeChallenge {
    let asks_for_dns = routes.iter().any(|route| route.challenge == Some(AcmeChallenge::Dns));
    if asks_for_dns || name.starts_with('*') {
        AcmeChallenge::Dns
    } else {
        AcmeChallenge::Http
    }
}

/// Checks that `name`, which is to have these `routes`, has a certificate of the user's, or that netd can order one.
pub(crate) fn check_certificate_source(
    intent: &Intent,
    name: &str,
    routes: &[&HttpsRouteSpec],
) -> Result<(), ApiError> {
    let (message, hint) = if routes.iter().any(|route| route.certificate.is_some()) {
        return Ok(());
    } else if challenge_for(name, routes) == AcmeChallenge::Dns {
        (
            format!("netd cannot order a certificate for the wildcard or private name {name}"),
            "give it a certificate of your own, with --certificate SECRET",
        )
    } else if intent.fields.cluster.acme_email.is_none() {
        (
            format!("a certificate for {name} needs your mail address, with which you accept the terms of the CA"),
            "netctl cluster update acme-email=ADDRESS",
        )
    } else {
        return Ok(());
    };
    Err(ApiError::new(Code::Invalid, message, hint))
}

impl Site {
    /// Reads the certificate of `name`, which has these `routes`.
    ///
    /// If the routes name several secrets, the certificate that lasts longest counts. So a user can renew the certificate
    /// of a name that several services share, one service at a time.
    pub(crate) fn read(secrets: &dyn Secrets, name: &str, routes: &[&HttpsRouteSpec]) -> Site {
        let record = secrets.of_managers(&format!("{}{name}", OrderRecord::SECRET_PREFIX));
        let record = record.map(OrderRecord::decode).unwrap_or_default();

        let own = routes
            .iter()
            .filter_map(|route| route.certificate.as_ref())
            .map(|secret| (secret, read_user_certificate(secrets, secret, name)))
            .max_by_key(|(_, read)| read.as_ref().ok().map(|certificate| certificate.expires_at));
        let secret = own.as_ref().map(|(secret, _)| (*secret).clone());
        let (certificate, secret_error) = match own {
            Some((_, Ok(own))) => (Some(own), None),
            Some((_, Err(why))) => (None, Some(hint::inline(&why, "netctl secret ls"))),
            None => (record.certificate(name), None),
        };

        Site {
            secret,
            challenge: challenge_for(name, routes),
            certificate,
            record,
            secret_error,
        }
    }
}

impl Routes {
    /// Returns the CA to order from, or `None` if none is configured or the user supplies the certificate.
    fn authority_for(&self, site: &Site) -> Option<&Authority> {
        match site.secret {
            Some(_) => None,
            None => self.authority.as_ref(),
        }
    }

    /// Returns when to order a certificate, or `None` if netd orders none for this name. 0 means at once.
    pub fn due_at(&self, site: &Site) -> Option<u64> {
        let authority = self.authority_for(site)?;
        Some(site.record.due_at(authority, site.certificate.as_ref()))
    }

    pub(crate) fn order_failure<'a>(&self, site: &'a Site) -> Option<&'a str> {
        site.record.failure(self.authority_for(site)?)
    }

    /// Describes what the certificate of a route of `service` needs: a near expiry, then its cause or remedy.
    pub(crate) fn certificate_problem(&self, key: &RouteKey, service: &Name, now: u64) -> Option<String> {
        let site = self.by_name.get(&key.name)?;
        let expiry = expiry_warning(site, now);
        let cause = if site.secret_error.is_some() {
            site.secret_error.clone()
        } else if site.secret.is_none() {
            self.order_problem(site)
        } else if expiry.is_some() {
            Some(format!(
                "try: netctl service publish {service} https://{key} --certificate SECRET"
            ))
        } else {
            None
        };

        match (expiry, cause) {
            (Some(expiry), Some(cause)) => Some(format!("{expiry}; {cause}")),
            (expiry, cause) => expiry.or(cause),
        }
    }

    /// Describes why netd cannot get a certificate for a name that needs one from the CA.
    fn order_problem(&self, site: &Site) -> Option<String> {
        let Some(due_at) = self.due_at(site) else {
            return Some(
                "netd orders and renews nothing without acme-email; try: netctl cluster update acme-email=ADDRESS"
                    .into(),
            );
        };

        let (why, advice) = hint::split(self.order_failure(site)?);
        let message = format!(
            "the order failed: {why}; the next attempt is at {}",
            format_time(due_at)
        );
        Some(hint::inline(&message, advice))
    }
}

fn expiry_warning(site: &Site, now: u64) -> Option<String> {
    let certificate = site.certificate.as_ref()?;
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
