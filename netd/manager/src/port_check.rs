//! Asks all living nodes whether a port is free before the leader publishes it.
//!
//! The state machine knows only the ports that netd has published. Whether another program on some host listens on a
//! port, only that node can say.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use cluster::{
    placement::nodes_within_constraints,
    state::{
        Command,
        own_ports::{own_port_held, own_port_holder},
    },
};
use model::{
    ApiError, Code, Name, NodeId, PortRange, PortSpec, PublishAddress, PublishMode, ServiceSpec, reasons::hints,
};
use netd_rpc::message::{NodeAnswer, NodeQuery};

use crate::{Manager, own_node::OwnNode};

/// How long the leader waits for a tunnel's new port to become free. After a change of the setting, each node keeps
/// the former port until its next pass has removed the device, and the kernel names no owner for a device's socket.
const TUNNEL_RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
const TUNNEL_RELEASE_POLL: Duration = Duration::from_millis(200);

/// What a user wants to publish.
#[derive(Clone, Copy)]
enum Requested {
    Port(PortSpec),
    Range(PortRange),
}

impl Requested {
    fn range(self) -> PortRange {
        match self {
            Requested::Port(port) => PortRange::of(&port),
            Requested::Range(range) => range,
        }
    }
}

impl Manager {
    /// Refuses a service's port that is in use on a live node, or an address that no node has. For an automatic port,
    /// records the hosts' used ports in the log instead. A process named in `programs` may hold the port.
    pub async fn check_port_free(
        &self,
        name: &Name,
        spec: &ServiceSpec,
        port: PortSpec,
        programs: &[&str],
    ) -> Result<(), ApiError> {
        if port.is_auto() {
            self.record_used_ports().await?;
            // The state machine chooses the number. Only a particular address or device remains to be checked.
            if port.on == PublishAddress::All {
                return Ok(());
            }
        } else if self.store.with(|state| state.is_published(&port)) {
            // The state machine handles conflicts with ports that are already published.
            return Ok(());
        }
        self.check_on_nodes(name, spec, Requested::Port(port), programs).await
    }

    /// Like [`Manager::check_port_free`], for the parts of a service's ranges that are not published yet.
    pub async fn check_ranges_free(&self, name: &Name, spec: &ServiceSpec, programs: &[&str]) -> Result<(), ApiError> {
        let ranges = &spec.port_ranges;
        if ranges.is_empty() {
            return Ok(());
        }

        self.store.with(|state| state.check_ranges(name, spec))?;
        let parts = self
            .store
            .with(|state| Vec::from_iter(ranges.iter().flat_map(|range| state.unpublished_parts(*range))));
        for range in parts {
            self.check_on_nodes(name, spec, Requested::Range(range), programs)
                .await?;
        }
        Ok(())
    }

    /// Refuses the ports of `spec` that `old_spec` lacks, if any is in use.
    pub async fn check_new_ports_free(
        &self,
        name: &Name,
        spec: &ServiceSpec,
        old_spec: &ServiceSpec,
    ) -> Result<(), ApiError> {
        for port in spec.publish.iter().filter(|port| !old_spec.publish.contains(port)) {
            self.check_port_free(name, spec, *port, &[]).await?;
        }
        self.check_ranges_free(name, spec, &[]).await
    }

    /// Refuses a command that would move a tunnel to a port in use. A node that cannot say reports the conflict later.
    pub async fn check_tunnel_ports_free(&self, command: &Command) -> Result<(), ApiError> {
        for (setting, range) in self.store.with(|state| state.gained_ports(command))? {
            let deadline = Instant::now() + TUNNEL_RELEASE_TIMEOUT;
            loop {
                // A silent node can delay a round beyond the deadline, while the other answers in it are older.
                let is_last_round = Instant::now() >= deadline;
                let Some(holder) = self.find_tunnel_port_holder(setting, range).await else {
                    break;
                };
                if is_last_round {
                    return Err(own_port_held(setting, &range, &holder));
                }
                tokio::time::sleep(TUNNEL_RELEASE_POLL).await;
            }
        }
        Ok(())
    }

    /// Describes what holds the port that `setting` is to get, on the first node where something does.
    async fn find_tunnel_port_holder(&self, setting: &str, range: PortRange) -> Option<String> {
        // netd's own WireGuard process may still hold the port from an earlier setting.
        let except = vec!["wireguard-go".to_owned()];
        let answers = self.ask_all(NodeQuery::RangeFree { range, except }).await;
        answers.into_iter().find_map(|(node, answer)| {
            let owner = other_holder(answer.ok()?, setting)?;
            Some(format!("{owner} on node {node} ({})", hostname_of(&self.node, node)))
        })
    }

    /// Asks the living nodes about `requested`, which only the `tolerated` programs may hold. A port in host mode
    /// concerns only the nodes that can get a task.
    ///
    /// Fails if it is taken on one node, if one cannot say, or if none has the address to publish on.
    async fn check_on_nodes(
        &self,
        name: &Name,
        spec: &ServiceSpec,
        requested: Requested,
        tolerated: &[&str],
    ) -> Result<(), ApiError> {
        let query = match requested {
            Requested::Port(port) => NodeQuery::PortFree(port),
            Requested::Range(range) => NodeQuery::RangeFree {
                range,
                except: Vec::from_iter(tolerated.iter().map(ToString::to_string)),
            },
        };

        let mut nodes = self.living_nodes();
        if requested.range().mode == PublishMode::Host && spec.has_tasks() {
            let eligible = BTreeSet::from_iter(nodes_within_constraints(&self.node.intent(), name, spec));
            nodes.retain(|node| eligible.contains(node));
        }

        let mut asked = 0;
        let mut usable_on = 0;
        for (node, answer) in self.ask_each(nodes, query).await {
            asked += 1;
            match answer {
                Ok(NodeAnswer::Free) => usable_on += 1,
                Ok(NodeAnswer::NotHere) => {}
                Ok(NodeAnswer::Taken { owner, program, .. }) => match requested {
                    // The query for a single port carries no exceptions, so the leader applies them.
                    Requested::Port(_) if program.as_deref().is_some_and(|name| tolerated.contains(&name)) => {
                        usable_on += 1;
                    }
                    Requested::Port(port) => return Err(port_taken_error(&self.node, node, port, &owner)),
                    Requested::Range(range) => return Err(range_taken_error(&self.node, node, range, &owner)),
                },
                Err(why) => {
                    let port = requested.range().key();
                    let message = format!("{node} cannot say whether port {port} is free: {why}");
                    return Err(ApiError::new(Code::Unavailable, message, "netctl node ls"));
                }
                Ok(_) => return Err(ApiError::internal("port", format!("{node} sent an unexpected answer"))),
            }
        }

        if asked > 0 && usable_on == 0 {
            self.check_address_may_be_absent(requested, asked)?;
        }
        Ok(())
    }

    /// Decides about a port whose address or device none of the `asked` nodes has.
    fn check_address_may_be_absent(&self, requested: Requested, asked: usize) -> Result<(), ApiError> {
        let missing = match requested.range().on {
            PublishAddress::All => return Ok(()),
            // A floating address moves between nodes, and may be between two holders.
            PublishAddress::Address(address) if self.node.intent().fields.cluster.addresses.contains_key(&address) => {
                return Ok(());
            }
            PublishAddress::Address(address) => format!("the address {address}"),
            PublishAddress::Device(device) => format!("a device {device} with an address"),
        };
        let ports = match requested {
            Requested::Port(port) => port.to_string(),
            Requested::Range(range) => range.key(),
        };
        Err(ApiError::new(
            Code::NotFound,
            format!("none of {asked} living nodes has {missing}: {ports} would answer nowhere"),
            "publish on all addresses, or look on the nodes: ip address show",
        ))
    }

    /// Writes the ports that are in use on any host to the log, so that none becomes an automatic port.
    async fn record_used_ports(&self) -> Result<(), ApiError> {
        let mut in_use = BTreeSet::new();
        for (node, answer) in self.ask_all(NodeQuery::PortsInUse).await {
            match answer {
                Ok(NodeAnswer::Ports { ports }) => in_use.extend(ports),
                Err(why) => {
                    return Err(ApiError::new(
                        Code::Unavailable,
                        format!("{node} cannot say which ports are in use there: {why}"),
                        "netctl node ls",
                    ));
                }
                Ok(_) => return Err(ApiError::internal("ports", format!("{node} sent an unexpected answer"))),
            }
        }

        // The commands of a client's request get consecutive ids, which must be the same in each try. A repeat of
        // the request skips this command, so it gets an id of its own.
        self.propose_as(None, Command::SeePorts(in_use.into_iter().collect()))
            .await?;
        Ok(())
    }
}

/// Returns what holds the port that `setting` is to get, according to a node's answer.
///
/// The setting itself does not count. A node that has not heard of its last change still reserves the former port.
/// That node does not look at its sockets, and reports a program that holds the port only later, as a problem.
fn other_holder(answer: NodeAnswer, setting: &str) -> Option<String> {
    match answer {
        NodeAnswer::Taken { owner, .. } if owner != own_port_holder(setting) => Some(owner),
        _ => None,
    }
}

fn port_taken_error(own_node: &OwnNode, node: NodeId, port: PortSpec, owner: &str) -> ApiError {
    let hostname = hostname_of(own_node, node);
    // Suggest the customary alternative, such as 8080 for 80.
    let suggestion = PortSpec {
        published: port.published.checked_add(8000).unwrap_or(8080),
        ..port
    };
    ApiError::new(
        Code::Conflict,
        format!(
            "port {} is already listened on by {owner} on node {node} ({})",
            port.key(),
            hostname
        ),
        hints::encode_substitution(&suggestion, &port),
    )
    .because("port_held")
    .about("port", port.key())
}

fn range_taken_error(own_node: &OwnNode, node: NodeId, range: PortRange, owner: &str) -> ApiError {
    let hostname = hostname_of(own_node, node);
    let message = format!(
        "a port of {} is already listened on by {owner} on node {node} ({hostname})",
        range.key()
    );
    ApiError::new(
        Code::Conflict,
        message,
        "publish the ranges below and above that port, or move that program",
    )
    .because("port_held")
    .about("port", range.key())
}

fn hostname_of(own_node: &OwnNode, id: NodeId) -> String {
    let intent = own_node.intent();
    intent
        .nodes
        .get(&id)
        .map(|node| node.hostname.clone())
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_may_take_only_its_own_former_port() {
        for (owner, is_conflict) in [
            ("netd (encryption-port)", false),
            ("netd (data-path-port)", true),
            ("the endpoint vpn", true),
        ] {
            let answer = NodeAnswer::Taken {
                owner: owner.to_owned(),
                program: None,
                by_neighbour: None,
            };
            assert_eq!(
                other_holder(answer, "encryption-port").is_some(),
                is_conflict,
                "{owner}"
            );
        }
    }
}
