//! How a task's connections leave the cluster.

use std::net::SocketAddr;

use ipnet::IpNet;

use super::connections::ranges_of;
use super::machines::METADATA;
use super::policy::{End, Flow};
use super::{Egress, Family, Model, NetworkId, Protocol, ServiceId, TaskId};

/// The rule for a connection that reaches its gateway, and ends there.
pub const GATEWAY_IS_CLOSED: &str = "the gateway's own way out is closed";

/// An open way out.
pub(super) struct WayOut {
    pub(super) rule: &'static str,
    /// The source address that a server outside sees.
    pub(super) sources: Vec<IpNet>,
}

impl Model {
    /// The network that has a task's default route for `family`: its first one that is not internal.
    ///
    /// A gateway can answer only on its own networks. If the service's gateway is not on that network, the route
    /// moves to the first one that both share, which may be internal.
    pub fn default_network(&self, service: ServiceId, family: Family) -> Option<NetworkId> {
        let service = self.service(service);
        let networks = service.networks.iter().copied();
        let mut networks = networks.filter(|network| self.carries(network, family));
        let usual = networks.clone().find(|network| !self.is_internal(network));

        let Egress::Gateway(gateway) = service.egress else {
            return usual;
        };
        let has_gateway = |network: &NetworkId| self.service(gateway).networks.contains(network);
        usual.filter(has_gateway).or(networks.find(has_gateway)).or(usual)
    }

    /// Follows a connection of `task` to the outside address `to`. Fails with the rule that blocks it.
    pub(super) fn way_out(&self, task: TaskId, to: SocketAddr, protocol: Protocol) -> Result<WayOut, &'static str> {
        let network = self.leave_networks(task, to, protocol)?;
        if METADATA.contains(to.ip()) {
            return self.way_to_metadata(task, network, Family::of(to.ip()));
        }
        self.way_out_after_policy(task, to, protocol)
    }

    /// Returns the network of the task's default route, unless there is none or `--policy-out` denies the connection.
    pub(super) fn leave_networks(
        &self,
        task: TaskId,
        to: SocketAddr,
        protocol: Protocol,
    ) -> Result<NetworkId, &'static str> {
        let network = self.default_network(task.service, Family::of(to.ip()));
        let network = network.ok_or("a task needs a network with that family that is not internal")?;

        let flow = Flow {
            client: End::Member(task.service, network),
            server: self.external_end(task, to.ip()),
            protocol,
            port: to.port(),
        };
        if !METADATA.contains(to.ip()) && !self.may_leave(task.service, flow) {
            return Err("policy-out needs a rule for the outside address");
        }
        Ok(network)
    }

    /// An opened address needs no rule of policy, and `--egress` does not apply to it. `network` has the task's
    /// default route.
    fn way_to_metadata(&self, task: TaskId, network: NetworkId, family: Family) -> Result<WayOut, &'static str> {
        let (closed, opened) = match family {
            Family::V4 => (
                "link-local addresses are closed",
                "--allow-link-local opens a link-local address",
            ),
            Family::V6 => (
                "the metadata service is closed over IPv6",
                "--allow-link-local opens the metadata service over IPv6",
            ),
        };
        if !self.service(task.service).opens_metadata {
            return Err(closed);
        }
        if self.is_internal(network) {
            return Err("a default route on an internal network leads to no link-local address");
        }
        Ok(WayOut {
            rule: opened,
            sources: ranges_of(self.task(task).node.addresses(family)),
        })
    }

    /// The part of [`Model::way_out`] that follows the task's own `--policy-out`.
    pub(super) fn way_out_after_policy(
        &self,
        task: TaskId,
        to: SocketAddr,
        protocol: Protocol,
    ) -> Result<WayOut, &'static str> {
        let family = Family::of(to.ip());
        match self.service(task.service).egress {
            Egress::Node => Ok(WayOut {
                rule: "a task leaves from its node",
                sources: ranges_of(self.task(task).node.addresses(family)),
            }),
            Egress::Addresses(addresses) => {
                let address = addresses
                    .get(family)
                    .ok_or("a family without an egress address is closed")?;
                Ok(WayOut {
                    rule: "a task leaves from its service's egress address",
                    sources: ranges_of([address]),
                })
            }
            Egress::Gateway(gateway) => self.way_out_by_gateway(task, gateway, to, protocol),
        }
    }

    fn way_out_by_gateway(
        &self,
        task: TaskId,
        gateway: ServiceId,
        to: SocketAddr,
        protocol: Protocol,
    ) -> Result<WayOut, &'static str> {
        // The gateway's program masquerades, so from here on the connection is the gateway's own.
        let way = self.way_out(self.enter_gateway(task, gateway, to, protocol)?, to, protocol);
        Ok(WayOut {
            rule: "a task leaves through its gateway's task with the lowest slot",
            sources: way.map_err(|_| GATEWAY_IS_CLOSED)?.sources,
        })
    }

    /// Returns the task of `gateway` that forwards the connection.
    pub(super) fn enter_gateway(
        &self,
        task: TaskId,
        gateway: ServiceId,
        to: SocketAddr,
        protocol: Protocol,
    ) -> Result<TaskId, &'static str> {
        let network = self.default_network(task.service, Family::of(to.ip()));
        let network = network.filter(|network| self.service(gateway).networks.contains(network));
        let network = network.ok_or("a task shares no network of that family with its gateway")?;

        // A forwarded connection needs the same rule as one to that port of the gateway.
        let flow = Flow {
            client: End::Member(task.service, network),
            server: End::Member(gateway, network),
            protocol,
            port: to.port(),
        };
        if !self.may_enter(gateway, network, flow) {
            return Err("the gateway's policy-in needs a rule for the client");
        }

        let lowest_slot = self.placement.tasks_of(gateway).next();
        let (forwarder, _) = lowest_slot.ok_or("a gateway without a task is closed")?;
        Ok(forwarder)
    }
}
