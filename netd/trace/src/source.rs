//! Resolves the client of a trace from what the user has typed, and provides lookups in the cluster's state.

use std::net::IpAddr;

use cluster::view;
use model::{
    ApiError, Code, EndpointId, Intent, Name, NodeId, Vni, proxy_port::ProxyPort, proxy_reach, reasons::hints,
};
use netd_gossip::facts::{self, EndpointFact, Facts};

use crate::step::Nodes;

/// Who sends the probe.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Source {
    Task(NodeId, EndpointId),
    Host(NodeId),
    /// Another node's host stands in for a client outside. It is chosen once the destination is known.
    Outside(Option<NodeId>),
    /// A real client, for which the trace waits.
    Client(IpAddr),
}

impl Source {
    /// The node that sends the probe.
    pub(crate) fn node(&self) -> Option<NodeId> {
        match self {
            Source::Task(node, _) | Source::Host(node) => Some(*node),
            Source::Outside(node) => *node,
            Source::Client(_) => None,
        }
    }

    pub(crate) fn task(&self) -> Option<EndpointId> {
        match self {
            Source::Task(_, id) => Some(id.clone()),
            _ => None,
        }
    }
}

/// The cluster as the coordinating node sees it: its configuration (`intent`) and what nodes gossip (`facts`).
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    pub me: NodeId,
    pub intent: &'a Intent,
    pub facts: &'a Facts,
}

impl<'a> View<'a> {
    /// The node's host name, or its id if it is unknown.
    pub(crate) fn hostname(self, node: NodeId) -> String {
        self.intent
            .nodes
            .get(&node)
            .map_or_else(|| node.to_string(), |node| node.hostname.clone())
    }

    pub(crate) fn endpoints(self) -> impl Iterator<Item = EndpointFact<'a>> {
        view::endpoints(self.intent, self.facts)
    }

    /// Returns the endpoint `id`, and those of the same task on further networks, whose ids are `ID.NETWORK`.
    pub(crate) fn task_endpoints(self, node: NodeId, id: &EndpointId) -> Vec<EndpointFact<'a>> {
        self.endpoints()
            .filter(|endpoint| endpoint.node == node && (endpoint.id == id || self.is_further_endpoint(endpoint, id)))
            .collect()
    }

    fn is_further_endpoint(self, endpoint: &EndpointFact<'_>, task: &EndpointId) -> bool {
        let suffix = endpoint
            .id
            .as_str()
            .strip_prefix(task.as_str())
            .and_then(|rest| rest.strip_prefix('.'));
        let Some(suffix) = suffix else { return false };
        let mut networks = self.intent.networks.iter();
        networks.any(|(name, network)| name.as_str() == suffix && network.vni == endpoint.row.vni)
    }

    /// The networks of a client that is a task. Other clients have none.
    pub(crate) fn networks_of(self, source: &Source) -> Vec<Vni> {
        match source {
            Source::Task(node, id) => self
                .task_endpoints(*node, id)
                .iter()
                .map(|endpoint| endpoint.row.vni)
                .collect(),
            _ => Vec::new(),
        }
    }

    /// The ports of `service` on other networks that the client may reach because it is the HTTPS proxy.
    pub(crate) fn proxy_ports(self, source: &Source, service: &Name) -> Vec<ProxyPort> {
        let Source::Task(node, id) = source else {
            return Vec::new();
        };
        let is_proxy = self.task_endpoints(*node, id).iter().any(|endpoint| {
            let network = self.intent.network_by_vni(endpoint.row.vni);
            network.is_some_and(|(name, _)| proxy_reach::is_proxy_endpoint(endpoint.row.service.as_ref(), name))
        });
        if !is_proxy {
            return Vec::new();
        }
        proxy_reach::open_ports(self.intent, service).collect()
    }

    /// Finds `TASK`, `NODE/TASK` or `NODE`. Fails if the text has several meanings.
    pub(crate) fn task_or_host(self, nodes: &impl Nodes, text: &str) -> Result<Option<Source>, ApiError> {
        let (named_node, id) = match text.split_once('/') {
            Some((node, id)) => (Some(nodes.find(node)?), id),
            None => (None, text),
        };

        // Each match comes with an unambiguous name, for the error below.
        let mut found = Vec::new();
        for endpoint in self.endpoints().filter(|endpoint| endpoint.id.as_str() == id) {
            let node_matches = match named_node {
                Some(node) => node == endpoint.node,
                None => facts::is_forwarding(self.facts, endpoint.node),
            };
            if node_matches {
                let full_name = format!("{}/{id}", self.hostname(endpoint.node));
                found.push((Source::Task(endpoint.node, endpoint.id.clone()), full_name));
            }
        }
        match nodes.find(text) {
            Ok(node) => found.push((Source::Host(node), node.to_string())),
            Err(e) if e.code == Code::NotFound => {}
            Err(e) => return Err(e),
        }

        if found.len() > 1 {
            let hints: Vec<_> = found
                .iter()
                .map(|(_, name)| hints::encode_substitution(&name, &text))
                .collect();
            let message = format!("{text} means {} tasks or nodes", found.len());
            return Err(ApiError::new(Code::Ambiguous, message, hints.join("\n")));
        }
        Ok(found.pop().map(|(source, _)| source))
    }

    /// Resolves a client: the word `outside`, an address, a task, a node, or a service, which stands for its first task
    /// on a live node.
    pub(crate) fn resolve_source(self, nodes: &impl Nodes, text: &str) -> Result<Source, ApiError> {
        if text == "outside" {
            return Ok(Source::Outside(None));
        }

        let task = |endpoint: EndpointFact<'_>| Source::Task(endpoint.node, endpoint.id.clone());
        if let Ok(address) = text.parse::<IpAddr>().map(|address| address.to_canonical()) {
            let owner = self
                .endpoints()
                .find(|endpoint| address_of(endpoint, address.is_ipv6()) == Some(address));
            return Ok(owner.map_or(Source::Client(address), task));
        }
        if let Some(source) = self.task_or_host(nodes, text)? {
            return Ok(source);
        }

        let first_of_service = self
            .endpoints()
            .filter(|endpoint| endpoint.row.service.as_ref().is_some_and(|name| name.as_str() == text))
            .filter(|endpoint| facts::is_forwarding(self.facts, endpoint.node))
            .min_by_key(|endpoint| endpoint.id);
        first_of_service.map(task).ok_or_else(|| {
            let message = format!("{text:?} is no running task, no node and no address, nor the word outside");
            ApiError::new(Code::NotFound, message, "netctl task ls\nnetctl node ls")
        })
    }
}

pub(crate) fn address_of(endpoint: &EndpointFact<'_>, ipv6: bool) -> Option<IpAddr> {
    if ipv6 {
        endpoint.row.v6.map(IpAddr::V6)
    } else {
        endpoint.row.v4.map(IpAddr::V4)
    }
}
