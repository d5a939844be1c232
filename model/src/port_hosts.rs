//! Where published ports answer. `cluster::view::port_hosts` finds that out, and policy judges tasks' calls by it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;

use crate::{Name, NodeId, PortRange, PublishAddress, PublishMode};

/// The known addresses of the nodes, and the nodes that have each service's ports of mode `host`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PortHosts {
    /// The nodes that may have each address or prefix.
    pub addresses: BTreeMap<IpNet, BTreeSet<NodeId>>,
    /// The nodes with a task, for each service that has a port of mode `host`.
    pub task_nodes: BTreeMap<Name, BTreeSet<NodeId>>,
}

impl PortHosts {
    /// Records addresses or prefixes of `node`. A task cannot call those on its loopback.
    pub fn add(&mut self, node: NodeId, prefixes: impl IntoIterator<Item = IpNet>) {
        for prefix in prefixes.into_iter().filter(|prefix| !prefix.addr().is_loopback()) {
            self.addresses.entry(prefix.trunc()).or_default().insert(node);
        }
    }

    /// The nodes that may receive a packet for an address in `prefix`.
    pub fn nodes_at(&self, prefix: IpNet) -> BTreeSet<NodeId> {
        let enclosing = std::iter::successors(Some(prefix), IpNet::supernet);
        enclosing
            .filter_map(|wider| self.addresses.get(&wider))
            .flatten()
            .copied()
            .collect()
    }

    /// Whether these ports of `service` may answer at `address`, which `nodes` have. `None` stands for a prefix.
    ///
    /// Nodes do not know each other's devices, so a port that is bound to a device counts at every address.
    pub fn answers(
        &self,
        service: &Name,
        ports: &PortRange,
        address: Option<IpAddr>,
        nodes: &BTreeSet<NodeId>,
    ) -> bool {
        if matches!(ports.on, PublishAddress::Address(bound) if address != Some(bound)) {
            return false;
        }
        if ports.mode == PublishMode::Host {
            return self
                .task_nodes
                .get(service)
                .is_some_and(|with_task| !with_task.is_disjoint(nodes));
        }
        !nodes.is_empty()
    }
}
