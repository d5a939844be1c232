//! What netd was free to choose: nodes, addresses and holders. The rig reads it from netd's API.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use super::{Addresses, Family, NetworkId, Node, ServiceId};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Placement {
    pub tasks: BTreeMap<TaskId, Task>,
    pub vips: BTreeMap<(ServiceId, NetworkId), Addresses>,
    /// The node that has each floating address.
    pub holders: BTreeMap<IpAddr, Node>,
}

impl Placement {
    /// The tasks of a service, in the order of their slots.
    pub fn tasks_of(&self, service: ServiceId) -> impl Iterator<Item = (TaskId, &Task)> {
        let slots = TaskId { service, slot: 0 }..=TaskId {
            service,
            slot: u32::MAX,
        };
        self.tasks.range(slots).map(|(id, task)| (*id, task))
    }

    /// The node that has `address`, as one of its own or as a floating one.
    pub fn node_at(&self, address: IpAddr) -> Option<Node> {
        let has_address = |node: &Node| node.addresses(Family::of(address)).any(|own| own == address);
        let owner = Node::ALL.into_iter().find(has_address);
        owner.or_else(|| self.holders.get(&address).copied())
    }

    pub fn task_at(&self, address: IpAddr) -> Option<TaskId> {
        let has_address = |task: &Task| task.addresses.values().any(|own| own.contains(address));
        self.tasks.iter().find(|(_, task)| has_address(task)).map(|(id, _)| *id)
    }

    /// The service that has `address` as a VIP.
    pub fn service_at(&self, address: IpAddr) -> Option<ServiceId> {
        let vip = self.vips.iter().find(|(_, vip)| vip.contains(address));
        vip.map(|((service, _), _)| *service)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct TaskId {
    pub service: ServiceId,
    pub slot: u32,
}

impl fmt::Display for TaskId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.service, self.slot)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Task {
    pub node: Node,
    pub addresses: BTreeMap<NetworkId, Addresses>,
}

impl Task {
    pub fn address(&self, network: NetworkId, family: Family) -> Option<IpAddr> {
        self.addresses.get(network)?.get(family)
    }
}
