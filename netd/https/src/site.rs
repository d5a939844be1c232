//! The certificate of one public host name, and what is wrong with it.
//!
//! All routes of a name share its certificate. The user supplies it in a secret, or netd orders it from an ACME CA.
//! A name directly below a wildcard that netd orders uses the wildcard's certificate, and needs no order of its own.

use model::{
    ApiError, Code, Intent, Name, hint,
    https::RouteKey,
    spec::{AcmeChallenge, HttpsRouteSpec},
};

use crate::{Authority, Certificate, OrderRecord, Routes, Secrets, lego};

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
    ordered: Option<Certificate>,
    pub record: OrderRecord,
    /// Why `secret` is unusable. [`crate::check`] refuses such a secret, but its removal can race with that.
    secret_error: Option<String>,
}

/// What the leader must do with the CA for one name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateWork {
    Order(AcmeChallenge),
    AskForRenewalInfo,
}

/// Reads the certificate for the host `name` that the user has supplied in `secret`.
pub(crate) fn read_user_certificate(secrets: &dyn Secrets, secret: &str, name: &str) -> Result<Certificate, String> {
    let bytes = secrets
        .of_users(secret)
        .ok_or_else(|| format!("there is no secret {secret:.80}"))?;
    Certificate::parse(bytes, name).map_err(|why| format!("the secret {secret} {why}"))
}

fn read_record(secrets: &dyn Secrets, name: &str) -> OrderRecord {
    let json = secrets.of_managers(&format!("{}{name}", OrderRecord::SECRET_PREFIX));
    json.map(OrderRecord::decode).unwrap_or_default()
}

/// Returns the wildcard that stands for `name`, such as `*.example.com` for `shop.example.com`.
fn wildcard_above(name: &str) -> Option<String> {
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
            Some((_, Err(why))) => (None, Some(hint::inline(&why, "netctl secret ls"))),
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

impl Routes {
    /// Returns the site of `name` with the CA to order from, or `None` if netd cannot or need not order for it.
    fn orderable(&self, name: &str) -> Option<(&Site, &Authority)> {
        let site = self.by_name.get(name).filter(|site| site.secret.is_none())?;
        let authority = self.authority.as_ref()?;
        (site.challenge == AcmeChallenge::Http || authority.dns.is_some()).then_some((site, authority))
    }

    /// Returns until when `name` can rely on a wildcard that netd renews, or 0 if it cannot.
    fn covered_until(&self, name: &str) -> u64 {
        let wildcard = wildcard_above(name).and_then(|wildcard| self.orderable(&wildcard));
        let certificate = wildcard.and_then(|(site, _)| site.ordered.as_ref());
        certificate.map_or(0, Certificate::near_expiry_at)
    }

    /// Returns when to order a certificate, or `None` if netd orders none for this name. 0 means at once.
    pub fn due_at(&self, name: &str) -> Option<u64> {
        let (site, authority) = self.orderable(name)?;
        let due_at = site.record.due_at(authority, site.challenge, site.ordered.as_ref());
        Some(due_at.max(self.covered_until(name)))
    }

    /// Returns the work that is due, with the interrupted orders first.
    ///
    /// Among the others, a wildcard precedes the names below it, whose orders it may make needless.
    pub fn due_work(&self, now: u64) -> Vec<(&str, CertificateWork)> {
        let mut due = Vec::new();
        for name in self.by_name.keys() {
            let Some((site, authority)) = self.orderable(name) else {
                continue;
            };
            if self.due_at(name).is_some_and(|due_at| due_at <= now) {
                due.push((name.as_str(), CertificateWork::Order(site.challenge)));
            } else if let Some(certificate) = &site.ordered
                && self.covered_until(name) <= now
                && site.record.needs_renewal_info(authority, certificate, now)
            {
                due.push((name.as_str(), CertificateWork::AskForRenewalInfo));
            }
        }

        // The sort is stable, and `*` precedes all other characters of a name.
        due.sort_by_key(|(name, _)| !self.by_name[*name].record.is_resumable());
        due
    }

    /// Returns why the last order for `name` has failed, unless a wildcard has made that order needless.
    pub(crate) fn order_failure(&self, name: &str, now: u64) -> Option<&str> {
        let (site, authority) = self.orderable(name)?;
        let failure = site.record.failure(authority, site.challenge)?;
        (self.covered_until(name) <= now).then_some(failure)
    }

    /// Describes what the certificate of a route of `service` needs: a near expiry, then its cause or remedy.
    pub(crate) fn certificate_problem(&self, key: &RouteKey, service: &Name, now: u64) -> Option<String> {
        let site = self.by_name.get(&key.name)?;
        let expiry = expiry_warning(site, now);
        let cause = if site.secret_error.is_some() {
            site.secret_error.clone()
        } else if site.secret.is_none() {
            self.order_problem(&key.name, now)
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
    fn order_problem(&self, name: &str, now: u64) -> Option<String> {
        if self.authority.is_none() {
            let message = "netd orders and renews nothing without acme-email";
            return Some(hint::inline(message, "netctl cluster update acme-email=ADDRESS"));
        }
        let Some(due_at) = self.due_at(name) else {
            let error = lego::missing_provider(name);
            return Some(hint::inline(&error.message, &error.hint));
        };

        let (why, advice) = hint::split(self.order_failure(name, now)?);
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{authority::DnsProvider, certificate::tests::certificate};

    const DAY: u64 = 86_400;

    /// The managers' secrets, by name.
    struct Records(BTreeMap<String, Vec<u8>>);

    impl Secrets for Records {
        fn of_managers(&self, name: &str) -> Option<&[u8]> {
            self.0.get(name).map(Vec::as_slice)
        }

        fn of_users(&self, _: &str) -> Option<&[u8]> {
            None
        }
    }

    /// Returns the sites of `names` in a cluster that got a certificate for `*.a.test` on day 0.
    fn routes(names: &[&str]) -> Routes {
        let authority = Authority {
            dns: Some(DnsProvider::default()),
            ..Authority::default()
        };
        let mut record = OrderRecord::default();
        record.begin(&authority, AcmeChallenge::Dns, 0);
        record.end(&authority, Ok(certificate("*.a.test")), 0);
        let secrets = Records([("https.name.*.a.test".to_owned(), record.encode())].into());

        let sites = names
            .iter()
            .map(|name| ((*name).to_owned(), Site::read(&secrets, name, &[])));
        Routes {
            by_name: sites.collect(),
            authority: Some(authority),
            ..Routes::default()
        }
    }

    #[test]
    fn a_wildcard_covers_one_label_until_it_is_near_its_expiry() {
        let routes = routes(&["*.a.test", "a.test", "b.a.test", "c.b.a.test"]);
        for (name, has_certificate, due_at) in [
            ("*.a.test", true, 60 * DAY),
            ("b.a.test", true, 76 * DAY),
            ("a.test", false, 0),
            ("c.b.a.test", false, 0),
        ] {
            assert_eq!(routes.by_name[name].certificate.is_some(), has_certificate, "{name}");
            assert_eq!(routes.due_at(name), Some(due_at), "{name}");
        }
    }

    #[test]
    fn a_name_keeps_the_certificate_of_an_unpublished_wildcard_while_it_orders_its_own() {
        let routes = routes(&["b.a.test"]);
        assert!(routes.by_name["b.a.test"].certificate.is_some());
        assert_eq!(
            routes.due_work(DAY),
            [("b.a.test", CertificateWork::Order(AcmeChallenge::Http))]
        );
    }

    #[test]
    fn an_interrupted_order_comes_first_so_that_its_job_is_adopted() {
        let mut routes = routes(&["*.b.test", "*.c.test"]);
        let record = &mut routes.by_name.get_mut("*.c.test").unwrap().record;
        record.begin(routes.authority.as_ref().unwrap(), AcmeChallenge::Dns, 0);
        assert_eq!(routes.due_work(1)[0].0, "*.c.test");
    }
}
