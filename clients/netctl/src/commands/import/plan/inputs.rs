//! The input of an import plan: the swarm, the netd cluster, and the user's choices.
//!
//! Both clusters may run on the same hosts. The swarm's objects are in Docker's JSON.

use std::time::Duration;

use clap::Args;
use model::api::{FileView, NetworkView, NodeView, ServiceView};
use serde_json::Value;

use crate::{
    commands::import::source::{Swarm, json_str},
    context::parse_duration,
};

#[derive(Debug, Default, Args)]
pub(crate) struct Choices {
    /// Stacks or services to import; default: all. A job is imported, and runs again, only if you name it.
    #[arg(value_name = "NAME")]
    pub(crate) names: Vec<String>,
    /// Also take the published ports, and stop the services in the swarm. No other flag changes the swarm.
    #[arg(long)]
    pub(crate) hand_over: bool,
    /// How long the swarm keeps its open connections after netd has taken the ports. Connections that last longer end
    /// with the swarm's tasks.
    #[arg(long, default_value = "30s", value_parser = parse_duration, value_name = "TIME", requires = "hand_over")]
    pub(crate) drain: Duration,
    /// Never run this service in both clusters at once; may be repeated. Default: those that write to a volume. Use it
    /// for schedulers, and for consumers of outside queues.
    #[arg(long, value_name = "NAME")]
    pub(crate) stop_first: Vec<String>,
    /// Run this service in both clusters although it writes to a volume; may be repeated.
    #[arg(long, value_name = "NAME")]
    pub(crate) run_both: Vec<String>,
}

/// The objects that exist in the netd cluster already.
#[derive(Default)]
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<NodeView>,
    pub(crate) networks: Vec<NetworkView>,
    pub(crate) services: Vec<ServiceView>,
    pub(crate) secrets: Vec<FileView>,
    pub(crate) configs: Vec<FileView>,
    /// The hosts' firewall rules that netd's published ports bypass.
    pub(crate) bypassed: Vec<model::api::BypassedRules>,
}

#[derive(Clone, Copy)]
pub(super) struct Inputs<'a> {
    pub(super) swarm: &'a Swarm,
    pub(super) cluster: &'a Cluster,
    pub(super) choices: &'a Choices,
}

impl<'a> Inputs<'a> {
    /// Finds netd's node on the same host as a node of the swarm, by address or else by host name.
    pub(super) fn netd_node_for(self, node: &Value) -> Option<&'a NodeView> {
        let nodes = || self.cluster.nodes.iter();
        let by_address = nodes().find(|candidate| candidate.addr.as_deref() == Some(json_str(&node["Status"]["Addr"])));
        by_address.or_else(|| nodes().find(|candidate| candidate.hostname.eq_ignore_ascii_case(hostname(node))))
    }

    /// Whether any host is in both clusters, so that they compete for its ports.
    pub(super) fn shares_hosts(self) -> bool {
        self.swarm.nodes.iter().any(|node| self.netd_node_for(node).is_some())
    }

    /// Returns the swarm's node with this id or host name, or JSON's null if there is none.
    pub(super) fn node(self, id_or_hostname: &str) -> &'a Value {
        let mut nodes = self.swarm.nodes.iter();
        nodes
            .find(|node| node["ID"] == id_or_hostname || hostname(node) == id_or_hostname)
            .unwrap_or(&Value::Null)
    }
}

pub(super) fn hostname(node: &Value) -> &str {
    json_str(&node["Description"]["Hostname"])
}
