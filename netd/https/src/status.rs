//! Describes each route to users: whether it is served, and what is wrong with it or with its certificate.

use model::{Name, api::HttpsView, https::RouteKey, problem::Explain, problem::Problem, reasons::problem_lines};
use netd_util::shell::Word;

use crate::{Route, Routes, Site, lego, redirects, site::format_time};

impl Routes {
    /// Returns each route's status for the API. `is_loaded` says whether the proxy has the route's current state.
    pub fn views(&self, now: u64, is_loaded: impl Fn(&RouteKey) -> bool) -> Vec<HttpsView> {
        let mut views = Vec::new();
        for (key, route) in &self.by_key {
            let site = &self.by_name[&key.name];
            let certificate = site.certificate.as_ref();
            let has_valid_certificate = certificate.is_some_and(|certificate| now < certificate.expires_at);
            let problem = self.route_problem(key, route);

            views.push(HttpsView {
                name: key.name.clone(),
                path: key.path.clone(),
                service: route.service.clone(),
                port: route.spec.port.unwrap_or(0),
                spec: route.spec.clone(),
                traffic: None,
                certificate: site.secret.clone(),
                served: has_valid_certificate && route.fault.is_none() && is_loaded(key),
                issued_at: certificate.map(|certificate| certificate.issued_at),
                expires_at: certificate.map(|certificate| certificate.expires_at),
                next_order_at: self.due_at(&key.name).map(|at| if at == 0 { now } else { at }),
                order_failed: self.order_failure(&key.name, now).is_some(),
                problem: problem.or_else(|| self.certificate_problem(key, &route.service, now)),
                warning: site.warning(),
                has_allow_list: route.allow_from.iter().map(ipnet::IpNet::prefix_len).min() > Some(0),
            });
        }
        views
    }

    /// Describes what is wrong with a route, apart from its certificate.
    fn route_problem(&self, key: &RouteKey, route: &Route) -> Option<Problem> {
        if route.fault.is_some() {
            return route.fault.clone();
        }
        if let Some(rival) = &route.rival {
            return Some(Problem::new(
                format!("{rival} has this route too, and {} serves it", route.service),
                format!("repeat the deployment or the move, or take https://{key} from one of them"),
            ));
        }

        // A new route is refused if it closes a circle, but the removal of a route can close one too.
        let all_routes = self.by_key.iter().map(|(key, route)| (key, &route.spec));
        let is_endless = route.spec.redirect.is_some() && redirects::is_endless(&all_routes, key);
        is_endless.then(|| {
            Problem::new(
                "it redirects in a circle",
                "give the redirect's target a route to a service",
            )
        })
    }

    /// Describes what the certificate of a route of `service` needs: a near expiry, then its cause or remedy.
    fn certificate_problem(&self, key: &RouteKey, service: &Name, now: u64) -> Option<Problem> {
        let site = self.by_name.get(&key.name)?;
        let cause = match &site.secret {
            Some(_) => site.secret_error.clone(),
            None => self.order_problem(&key.name, now),
        };
        let Some(expiry) = expiry_warning(site, now) else {
            return cause;
        };

        Some(match cause {
            Some(cause) => Problem {
                message: format!("{expiry}; {}", cause.message),
                ..cause
            },
            None if site.secret.is_some() => {
                let url = Word(format!("https://{key}"));
                Problem::new(
                    expiry,
                    format!("netctl service publish {service} {url} --certificate SECRET"),
                )
            }
            None => expiry.into(),
        })
    }

    /// Describes why netd cannot get a certificate for a name that needs one from the CA.
    fn order_problem(&self, name: &str, now: u64) -> Option<Problem> {
        if self.authority.is_none() {
            let message = "netd orders and renews nothing without acme-email";
            return Some(Problem::new(message, "netctl cluster update acme-email=ADDRESS"));
        }
        let Some(due_at) = self.due_at(name) else {
            let error = lego::missing_provider(name);
            return Some(error.explain());
        };

        // The order's record stores the failure as a line.
        let failure = problem_lines::decode_line(self.order_failure(name, now)?);
        let message = format!(
            "the order failed: {}; the next attempt is at {}",
            failure.message,
            format_time(due_at)
        );
        Some(Problem { message, ..failure })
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
