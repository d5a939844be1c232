//! Asks live nodes whether a port is free before publishing it.

use std::collections::BTreeSet;

use cluster::state::Command;
use model::{ApiError, Code, NodeId, PortSpec, PublishAddress};
use netd_rpc::message::{NodeAnswer, NodeQuery};

use crate::{Manager, own_node::OwnNode, request_id};

impl Manager {
    /// Refuses a port that is in use on any live node, or an address that no node has. For an automatic port, records
    /// the hosts' used ports in the log instead.
    pub async fn port_free(&self, port: PortSpec) -> Result<(), ApiError> {
        self.port_free_or_held_by(port, &[]).await
    }

    /// Like [`Manager::port_free`], but accepts a port that a process with one of these names holds.
    pub async fn port_free_or_held_by(&self, port: PortSpec, programs: &[&str]) -> Result<(), ApiError> {
        let yields = |owner: &str| {
            owner
                .split_once(" (pid ")
                .is_some_and(|(name, _)| programs.contains(&name))
        };
        if port.is_auto() {
            self.see_ports().await?;
            if port.on == PublishAddress::All {
                return Ok(());
            }
        // The state machine handles conflicts with ports that are already published.
        } else if self.store.with(|state| state.is_published(&port)) {
            return Ok(());
        }
        let (mut asked, mut here) = (0, 0);
        for (node, answer) in self.ask_all(NodeQuery::PortFree(port)).await {
            asked += 1;
            match answer {
                Ok(NodeAnswer::Free) => here += 1,
                Ok(NodeAnswer::NotHere) => {}
                Ok(NodeAnswer::Taken { owner }) if yields(&owner) => here += 1,
                Ok(NodeAnswer::Taken { owner }) => return Err(taken(&self.node, node, port, &owner)),
                Ok(NodeAnswer::Failed { why }) | Err(why) => {
                    return Err(ApiError::new(
                        Code::Unavailable,
                        format!("{node} cannot say whether port {} is free: {why}", port.key()),
                        "netctl node ls",
                    ));
                }
                Ok(_) => return Err(ApiError::internal("port", format!("{node} sent an unexpected answer"))),
            }
        }
        let what = match port.on {
            PublishAddress::All => return Ok(()),
            // A floating address may be between two holders.
            PublishAddress::Address(a) if self.node.intent().fields.cluster.addresses.contains_key(&a) => return Ok(()),
            PublishAddress::Address(a) => format!("the address {a}"),
            PublishAddress::Device(d) => format!("a device {d} with an address"),
        };
        if asked > 0 && here == 0 {
            return Err(ApiError::new(
                Code::NotFound,
                format!("none of {asked} living nodes has {what}: {port} would answer nowhere"),
                "publish on all addresses, or look on the nodes: ip address show",
            ));
        }
        Ok(())
    }

    /// Records the ports that must not be allocated. Always proposes exactly one command, so that a retried request
    /// proposes the same number.
    async fn see_ports(&self) -> Result<(), ApiError> {
        let mut seen = BTreeSet::new();
        for (node, answer) in self.ask_all(NodeQuery::PortsInUse).await {
            match answer {
                Ok(NodeAnswer::Ports { ports }) => seen.extend(ports),
                Ok(NodeAnswer::Failed { why }) | Err(why) => {
                    return Err(ApiError::new(
                        Code::Unavailable,
                        format!("{node} cannot say which ports are in use there: {why}"),
                        "netctl node ls",
                    ));
                }
                Ok(_) => return Err(ApiError::internal("ports", format!("{node} sent an unexpected answer"))),
            }
        }
        self.propose_as(
            request_id::for_preparation(),
            Command::SeePorts(seen.into_iter().collect()),
        )
        .await?;
        Ok(())
    }
}

fn taken(c: &OwnNode, node: NodeId, port: PortSpec, owner: &str) -> ApiError {
    let hostname = c.intent().nodes.get(&node).map(|n| n.hostname.clone());
    let other = PortSpec {
        published: port.published.checked_add(8000).unwrap_or(8080),
        ..port
    };
    ApiError::new(
        Code::Conflict,
        format!(
            "port {} is already listened on by {owner} on node {node} ({})",
            port.key(),
            hostname.unwrap_or_default()
        ),
        format!("{other} instead of {port}"),
    )
    .because("port_held")
    .about("port", port.key())
}
