//! Finds the client of a trace.

use std::net::IpAddr;

use cluster::{
    rows::Facts,
    view::{self, EndpointFact},
};
use model::{ApiError, Code, EndpointId, Intent, NodeId, Vni};

use crate::step::Nodes;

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

/// The cluster as the leading node sees it.
#[derive(Clone, Copy)]
pub(crate) struct View<'a> {
    pub me: NodeId,
    pub intent: &'a Intent,
    pub facts: &'a Facts,
}

impl<'a> View<'a> {
    pub(crate) fn name(self, node: NodeId) -> String {
        self.intent
            .nodes
            .get(&node)
            .map_or_else(|| node.to_string(), |n| n.hostname.clone())
    }

    pub(crate) fn endpoints(self) -> impl Iterator<Item = EndpointFact<'a>> {
        view::endpoints(self.intent, self.facts)
    }

    /// An endpoint, and those of the same task on further networks.
    pub(crate) fn group(self, node: NodeId, id: &EndpointId) -> Vec<EndpointFact<'a>> {
        let further = |e: &EndpointFact<'_>| {
            let network = e.id.as_str().strip_prefix(id.as_str())?.strip_prefix('.')?;
            self.intent
                .networks
                .iter()
                .find(|(name, n)| name.as_str() == network && n.vni == e.row.vni)
        };
        self.endpoints()
            .filter(|e| e.node == node && (e.id == id || further(e).is_some()))
            .collect()
    }

    pub(crate) fn networks_of(self, source: &Source) -> Vec<Vni> {
        match source {
            Source::Task(node, id) => self.group(*node, id).iter().map(|e| e.row.vni).collect(),
            _ => Vec::new(),
        }
    }

    /// Finds `TASK`, `NODE/TASK` or `NODE`.
    pub(crate) fn task_or_host(self, nodes: &impl Nodes, text: &str) -> Result<Option<Source>, ApiError> {
        let (on, id) = match text.split_once('/') {
            Some((node, id)) => (Some(nodes.find(node)?), id),
            None => (None, text),
        };
        let there = |e: &EndpointFact<'_>| on.map_or(view::forwards(self.facts, e.node), |node| node == e.node);
        let tasks = self.endpoints().filter(|e| e.id.as_str() == id && there(e));
        let mut found: Vec<_> = tasks
            .map(|e| {
                (
                    Source::Task(e.node, e.id.clone()),
                    format!("{}/{id}", self.name(e.node)),
                )
            })
            .collect();
        match nodes.find(text) {
            Ok(node) => found.push((Source::Host(node), node.to_string())),
            Err(e) if e.code == Code::NotFound => {}
            Err(e) => return Err(e),
        }
        if found.len() > 1 {
            let hints: Vec<_> = found
                .iter()
                .map(|(_, name)| format!("{name} instead of {text}"))
                .collect();
            let message = format!("{text} means {} tasks or nodes", found.len());
            return Err(ApiError::new(Code::Ambiguous, message, hints.join("\n")));
        }
        Ok(found.pop().map(|(source, _)| source))
    }

    pub(crate) fn source(self, nodes: &impl Nodes, text: &str) -> Result<Source, ApiError> {
        if text == "outside" {
            return Ok(Source::Outside(None));
        }
        let task = |e: EndpointFact<'_>| Source::Task(e.node, e.id.clone());
        if let Ok(address) = text.parse::<IpAddr>().map(|a| a.to_canonical()) {
            let owner = self
                .endpoints()
                .find(|e| address_of(e, address.is_ipv6()) == Some(address));
            return Ok(owner.map_or(Source::Client(address), task));
        }
        let of_service = || {
            let its = self
                .endpoints()
                .filter(|e| e.row.service.as_ref().is_some_and(|s| s.as_str() == text));
            its.filter(|e| view::forwards(self.facts, e.node))
                .min_by_key(|e| e.id)
                .map(task)
        };
        self.task_or_host(nodes, text)?.or_else(of_service).ok_or_else(|| {
            let message = format!("{text:?} is no running task, no node and no address, nor the word outside");
            ApiError::new(Code::NotFound, message, "netctl task ls\nnetctl node ls")
        })
    }
}

pub(crate) fn address_of(endpoint: &EndpointFact<'_>, ipv6: bool) -> Option<IpAddr> {
    match ipv6 {
        true => endpoint.row.v6.map(IpAddr::V6),
        false => endpoint.row.v4.map(IpAddr::V4),
    }
}
