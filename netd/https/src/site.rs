//! The certificate of one public host name.
//!
//! All routes of a name share its certificate. The user supplies it in a secret, or netd orders it from an ACME CA.
//! A name directly below a wildcard that netd orders uses the wildcard's certificate, and needs no order of its own.

use model::{
    ApiError, Code, Intent, hint,
    problem::Problem,
    spec::{AcmeChallenge, HttpsRouteSpec},
};

use crate::{Certificate, OrderRecord, Secrets, certificate::CertificateError, lego};

/// A host name that has one route or more.
#[derive(Clone)]
pub struct Site {
    /// The secret with the user's own certificate, or `None` if netd orders one.
    pub secret: Option<String>,
    /// How an order proves control of the name.
    pub challenge: AcmeChallenge,
    /// The certificate that the proxy serves.
    pub certificate: Option<Certificate>,
    /// The certificate in `record`. It differs from the served one if a wildcard has a newer certificate.
    pub(crate) ordered: Option<Certificate>,
    pub record: OrderRecord,
    /// Why `secret` is unusable. [`crate::check`] refuses such a secret, but its removal can race with that.
    pub(crate) secret_error: Option<Problem>,
}

/// Why a user's secret yields no certificate. The first field is the secret's name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SecretError {
    #[error("there is no secret {0:.80}")]
    Missing(String),
    #[error("the secret {0} {1}")]
    Unusable(String, CertificateError),
}

/// Reads the certificate for the host `name` that the user has supplied in `secret`.
pub(crate) fn read_user_certificate(
    secrets: &dyn Secrets,
    secret: &str,
    name: &str,
) -> Result<Certificate, SecretError> {
    let bytes = secrets
        .of_users(secret)
        .ok_or_else(|| SecretError::Missing(secret.to_owned()))?;
    Certificate::parse(bytes, name).map_err(|why| SecretError::Unusable(secret.to_owned(), why))
}

fn read_record(secrets: &dyn Secrets, name: &str) -> OrderRecord {
    let json = secrets.of_managers(&format!("{}{name}", OrderRecord::SECRET_PREFIX));
    json.map(OrderRecord::decode).unwrap_or_default()
}

/// Returns the wildcard that stands for `name`, such as `*.example.com` for `shop.example.com`.
pub(crate) fn wildcard_above(name: &str) -> Option<String> {
    let (label, parent) = name.split_once('.')?;
    (label != "*").then(|| format!("*.{parent}"))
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
    if routes.iter().any(|route| route.certificate.is_some()) {
        return Ok(());
    }

    let settings = &intent.fields.cluster;
    if challenge_for(name, routes) == AcmeChallenge::Dns && settings.acme_dns_provider.is_none() {
        return Err(lego::missing_provider(name));
    }
    if settings.acme_email.is_none() {
        return Err(ApiError::new(
            Code::Invalid,
            format!("a certificate for {name} needs your mail address, with which you accept the terms of the CA"),
            "netctl cluster update acme-email=ADDRESS",
        ));
    }
    Ok(())
}

impl Site {
    /// Reads the certificate of `name`, which has these `routes`.
    ///
    /// If the routes name several secrets, the certificate that lasts longest counts. So a user can renew the certificate
    /// of a name that several services share, one service at a time.
    pub(crate) fn read(secrets: &dyn Secrets, name: &str, routes: &[&HttpsRouteSpec]) -> Site {
        let record = read_record(secrets, name);
        let ordered = record.certificate(name);

        let own = routes
            .iter()
            .filter_map(|route| route.certificate.as_ref())
            .map(|secret| (secret, read_user_certificate(secrets, secret, name)))
            .max_by_key(|(_, read)| read.as_ref().ok().map(|certificate| certificate.expires_at));
        let secret = own.as_ref().map(|(secret, _)| (*secret).clone());
        let (certificate, secret_error) = match own {
            Some((_, Ok(own))) => (Some(own), None),
            Some((_, Err(why))) => (None, Some(Problem::new(why.to_string(), "netctl secret ls"))),
            None => {
                // The wildcard's record outlives its route, which bridges the time until this name has its own order.
                let shared =
                    wildcard_above(name).and_then(|wildcard| read_record(secrets, &wildcard).certificate(name));
                let candidates = shared.into_iter().chain(ordered.clone());
                (candidates.max_by_key(|certificate| certificate.issued_at), None)
            }
        };

        Site {
            secret,
            challenge: challenge_for(name, routes),
            certificate,
            ordered,
            record,
            secret_error,
        }
    }

    /// Describes a fault of the user's own certificate that only some clients mind.
    pub(crate) fn warning(&self) -> Option<String> {
        let secret = self.secret.as_ref()?;
        let issuer = self.certificate.as_ref()?.missing_issuer.as_ref()?;
        let message = format!(
            "the secret {secret} lacks the certificate of {issuer}, so clients that do not know this issuer refuse the site"
        );
        Some(hint::inline(
            &message,
            "add the intermediate certificates, as in fullchain.pem",
        ))
    }
}

/// Formats seconds since 1970 as RFC 3339, or as a plain number if they are out of range.
pub(crate) fn format_time(at: u64) -> String {
    let time = i64::try_from(at)
        .ok()
        .and_then(|at| time::OffsetDateTime::from_unix_timestamp(at).ok());
    let text = time.and_then(|time| time.format(&time::format_description::well_known::Rfc3339).ok());
    text.unwrap_or_else(|| at.to_string())
}
