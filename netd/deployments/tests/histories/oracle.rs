//! Says who gets in, by trying every client at every entrance. It shares no code with the package's comparison.

use std::{collections::BTreeMap, net::IpAddr};

use model::{
    Intent, Name, PublishAddress, ServiceSpec,
    https::{self, RouteKey, moves::ranked_claims},
    spec::PolicyMode,
};

pub(crate) const PORTS: [u16; 2] = [8080, 8081];
pub(crate) const ROUTES: [&str; 3] = ["a.test", "a.test/admin", "b.test"];
pub(crate) const PASSWORDS: [Option<&str>; 3] = [None, Some("staff"), Some("board")];
const CLIENTS: [[u8; 4]; 3] = [[192, 0, 2, 1], [192, 0, 2, 129], [198, 51, 100, 1]];

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Attempt {
    /// An outside client calls a node's public address.
    Port(u16, IpAddr),
    /// It sends a request, with the password in this secret.
    Request(&'static str, IpAddr, Option<&'static str>),
    /// A service is called by this neighbour.
    Call(Name, &'static str),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Obstacle {
    Address,
    List,
    Password,
    Policy,
    /// A password or a list of the route above.
    Inherited,
}

/// Where an attempt arrives. It gets in if there is no obstacle.
#[derive(Debug)]
pub(crate) struct Arrival {
    pub(crate) service: Name,
    pub(crate) route: Option<RouteKey>,
    pub(crate) obstacles: Vec<Obstacle>,
}

impl Arrival {
    fn new(service: &Name, route: Option<&RouteKey>, checks: &[(Obstacle, bool)]) -> Arrival {
        let failed = checks.iter().filter(|(_, passes)| !passes);
        Arrival {
            service: service.clone(),
            route: route.cloned(),
            obstacles: failed.map(|(obstacle, _)| *obstacle).collect(),
        }
    }

    /// Whether a label of `spec`, the service's specification, has put this obstacle there.
    pub(crate) fn is_labelled(&self, obstacle: Obstacle, spec: &ServiceSpec) -> bool {
        match obstacle {
            Obstacle::Address => spec.labels.contains_key("netd.publish.address"),
            Obstacle::List => {
                let list = Vec::from_iter(spec.allow_from.iter().map(ToString::to_string)).join(",");
                spec.labels.get("netd.allow-from") == Some(&list)
            }
            Obstacle::Password => https::routes_from_labels(spec)
                .unwrap()
                .contains_key(self.route.as_ref().unwrap()),
            Obstacle::Policy => spec.policy_in.is_none(),
            Obstacle::Inherited => false,
        }
    }
}

/// Makes all attempts. Those at a port or a route that nobody serves are left out.
pub(crate) fn try_everything(intent: &Intent) -> BTreeMap<Attempt, Arrival> {
    let mut arrivals = BTreeMap::new();
    for client in CLIENTS.map(IpAddr::from) {
        try_ports(intent, client, &mut arrivals);
        try_routes(intent, client, &mut arrivals);
    }

    for (name, service) in &intent.services {
        let enforces = policy::modes::of_service(&service.spec).policy_in == Some(PolicyMode::Enforce);
        for neighbour in ["app", "backup"] {
            let has_rule = service
                .spec
                .labels
                .get("netd.allow.from")
                .is_some_and(|rules| rules.contains(neighbour));
            let arrival = Arrival::new(name, None, &[(Obstacle::Policy, !enforces || has_rule)]);
            arrivals.insert(Attempt::Call(name.clone(), neighbour), arrival);
        }
    }
    arrivals
}

fn is_listed(spec: &ServiceSpec, client: IpAddr) -> bool {
    let list = &spec.allow_from;
    list.is_empty() || list.iter().any(|prefix| prefix.contains(&client))
}

fn try_ports(intent: &Intent, client: IpAddr, arrivals: &mut BTreeMap<Attempt, Arrival>) {
    for (name, service) in &intent.services {
        for port in &service.spec.publish {
            let checks = [
                (Obstacle::Address, port.on == PublishAddress::All),
                (Obstacle::List, is_listed(&service.spec, client)),
            ];
            arrivals.insert(Attempt::Port(port.published, client), Arrival::new(name, None, &checks));
        }
    }
}

fn try_routes(intent: &Intent, client: IpAddr, arrivals: &mut BTreeMap<Attempt, Arrival>) {
    let claims = ranked_claims(intent);
    for url in ROUTES {
        let matching = claims.iter().filter(|claim| url.starts_with(&claim.key.to_string()));
        let Some(claim) = matching.min_by_key(|claim| std::cmp::Reverse(claim.key.path.len())) else {
            continue;
        };

        let spec = &intent.services[claim.service].spec;
        let inherits = !claim.key.path.is_empty();
        let above = claims
            .iter()
            .find(|above| inherits && above.key.to_string() == claim.key.name);

        for password in PASSWORDS {
            let passes_above = above.is_none_or(|above| {
                let asked = above
                    .route
                    .password
                    .as_deref()
                    .filter(|_| claim.route.password.is_none());
                let has_own_list = !spec.allow_from.is_empty();
                (asked.is_none() || asked == password)
                    && (has_own_list || is_listed(&intent.services[above.service].spec, client))
            });
            let checks = [
                (Obstacle::Inherited, passes_above),
                (
                    Obstacle::Password,
                    claim.route.password.is_none() || claim.route.password.as_deref() == password,
                ),
                (Obstacle::List, is_listed(spec, client)),
            ];
            let arrival = Arrival::new(claim.service, Some(&claim.key), &checks);
            arrivals.insert(Attempt::Request(url, client, password), arrival);
        }
    }
}
