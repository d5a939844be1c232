//! The data that the page and `netctl top` show.
//!
//! An [`Overview`] is all that a browser can learn. Its fields are copied one by one from netd's responses, so that no
//! environment variable or annotation leaks into it, and no label but the stack's name.

mod address;
mod backend;
mod network;
mod node;
mod policy_graph;
mod problem;
mod route;
mod service;
mod traffic;
mod way_out;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Name,
    api::{HttpsView, NetworkView, NodeHealth, ServiceView, Status, TaskView},
    problem::{Problem, ProblemGroup, Subject},
};
use serde::Serialize;

pub(crate) use address::Address;
pub(crate) use backend::{Backend, BackendState};
pub(crate) use network::Network;
pub(crate) use node::Node;
pub(crate) use policy_graph::PolicyGraph;
pub(crate) use problem::{ProblemEntry, Remark};
use problem::{has_own_row, hostname};
pub(crate) use route::Route;
pub(crate) use service::Service;
pub(crate) use traffic::Rates;
pub(crate) use traffic::Traffic;

/// The cluster at one moment.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Overview {
    pub cluster: String,
    /// Host name of the node whose socket was read.
    pub seen_from: String,
    /// Number of nodes that have applied the newest revision and report no problem. `None`: no leader answers.
    pub agreeing: Option<usize>,
    /// Whether the rates are known. They need two readings.
    pub measured: bool,
    /// Some nodes estimate bytes from one packet in this many.
    pub sampling: u16,
    /// Reasons why the rates lack some or all traffic.
    pub gaps: Vec<String>,
    /// Sum over the cluster.
    pub rates: Rates,
    /// Drops that belong to no service.
    pub unattributed: Rates,
    /// Subnets by network.
    pub subnets: BTreeMap<Name, Vec<String>>,
    /// Each cause once. Those of a single service or route are in its entry instead.
    pub problems: Vec<ProblemEntry>,
    pub nodes: Vec<Node>,
    pub addresses: Vec<Address>,
    pub https: Vec<Route>,
    /// Set if only one of several nodes runs the proxy of those routes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub single_proxy: Option<Remark>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub policy: Option<PolicyGraph>,
    pub networks: Vec<Network>,
    pub services: Vec<Service>,
    /// Host names of the unavailable nodes that a service or a route waits for.
    #[serde(skip)]
    awaited_nodes: BTreeMap<Subject, Vec<String>>,
}

impl Overview {
    /// Builds the overview, except for `addresses`, `https` and `policy`, which the caller fills in.
    ///
    /// `tasks` need cover only the services that lack backends.
    pub(crate) fn new(status: &Status, tasks: &[TaskView], traffic: &Traffic) -> Overview {
        let groups = status.problem_groups();
        let errors = groups.iter().filter(|group| group.problem.is_error());
        let troubled: BTreeSet<_> = errors.flat_map(|group| &group.nodes).collect();
        let nodes = status.nodes.iter();
        let nodes: Vec<Node> = nodes
            .map(|view| Node::new(view, status, troubled.contains(&view.id)))
            .collect();
        let own_node = status.nodes.iter().find(|node| node.me);
        let agreeing = nodes.iter().filter(|node| is_in_sync(node)).count();

        let mut overview = Overview {
            cluster: status.cluster.clone(),
            seen_from: own_node.map(|node| node.hostname.clone()).unwrap_or_default(),
            agreeing: status.converged.is_some().then_some(agreeing),
            measured: traffic.measured,
            sampling: traffic.sampling,
            gaps: traffic.gaps.clone(),
            rates: traffic.total(),
            unattributed: traffic::sum(traffic.of(None)),
            subnets: status
                .networks
                .iter()
                .map(|view| (view.name.clone(), format_subnets(view)))
                .collect(),
            problems: groups
                .iter()
                .filter_map(|group| ProblemEntry::new(group, status))
                .collect(),
            nodes,
            addresses: Vec::new(),
            https: Vec::new(),
            single_proxy: route::find_single_proxy(status),
            policy: None,
            networks: status.networks.iter().filter_map(Network::new).collect(),
            services: status
                .services
                .iter()
                .map(|view| Service::new(view, tasks, traffic))
                .collect(),
            awaited_nodes: list_awaited_nodes(&groups, status),
        };
        overview.refer_to_awaited_nodes(&groups, &status.services);
        overview
    }

    /// Lets a service that waits for an unavailable node only name that node, whose own entry tells the rest.
    fn refer_to_awaited_nodes(&mut self, groups: &[ProblemGroup], views: &[ServiceView]) {
        for (service, view) in self.services.iter_mut().zip(views) {
            let subject = Subject::Service {
                name: service.name.clone(),
            };
            let Some(nodes) = self.awaited_nodes.get(&subject) else {
                continue;
            };

            let own = groups.iter().map(|group| &group.problem);
            let own = own.filter(|problem| problem.subject == subject && has_own_row(problem));
            let mut texts = vec![describe_wait(nodes)];
            texts.extend(service::pause_reason(view));
            texts.extend(own.map(ToString::to_string));
            service.problem = Some(texts.join("; "));
        }
    }

    /// Fills in `https`. A route that answers only 502, or fails many requests, also becomes a problem of its service.
    pub(crate) fn set_routes(&mut self, views: &[HttpsView]) {
        for view in views {
            let mut route = Route::new(view);
            let subject = Subject::Route {
                name: route.name.clone(),
            };
            if let Some(nodes) = self.awaited_nodes.get(&subject) {
                route.problem = Some(Remark::new(&describe_wait(nodes).into()));
            }

            if let Some(service) = self.services.iter_mut().find(|service| service.name == route.service) {
                service.failing_route |= route.failing;
                // A problem of the tasks is the likely cause, so it stays.
                service.problem = service.problem.take().or_else(|| describe_failures(view, &route));
            }
            self.https.push(route);
        }
    }
}

fn list_awaited_nodes(groups: &[ProblemGroup], status: &Status) -> BTreeMap<Subject, Vec<String>> {
    let mut awaited = BTreeMap::<_, Vec<String>>::new();
    for group in groups {
        // What the node has reported itself says nothing about who waits for it.
        let waits = group.consequences.iter().filter(|wait| wait.node.is_none());
        let subjects = BTreeSet::from_iter(waits.map(|wait| &wait.subject));
        for subject in subjects {
            let hostnames = group.nodes.iter().map(|node| hostname(status, *node));
            awaited.entry(subject.clone()).or_default().extend(hostnames);
        }
    }
    awaited
}

fn describe_wait(hostnames: &[String]) -> String {
    format!("waits for {}", hostnames.join(", "))
}

/// Says at the route's service that the route fails.
fn describe_failures(view: &HttpsView, route: &Route) -> Option<String> {
    let problem = if route.failing {
        Problem::new(format!("{} answers only 502", route.name), "netctl https ls")
    } else {
        view.warn_of_failed_requests()?.context(&route.name)
    };
    Some(problem.to_string())
}

fn is_in_sync(node: &Node) -> bool {
    node.health == NodeHealth::Ready && !node.behind && !node.has_problem
}

fn format_subnets(view: &NetworkView) -> Vec<String> {
    view.network.subnets().map(|subnet| subnet.to_string()).collect()
}
