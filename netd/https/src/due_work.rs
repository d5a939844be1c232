//! Decides for which names the leader must order a certificate, or ask the CA when to renew one.

use model::spec::AcmeChallenge;

use crate::{Authority, Certificate, Routes, Site, site::wildcard_above};

/// What the leader must do with the CA for one name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateWork {
    Order(AcmeChallenge),
    AskForRenewalInfo,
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
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::{OrderRecord, Secrets};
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
