//! Asks all living nodes whether a port is free before the leader publishes it.
//!
//! The state machine knows only the ports that netd has published. Whether another program on some host listens on a
//! port, only that node can say.

use std::collections::BTreeSet;

use cluster::state::{Command, own_ports::own_port_held};
use model::{ApiError, Code, Name, NodeId, PortRange, PortSpec, PublishAddress, ServiceSpec, reasons::v0_4};
use netd_rpc::message::{NodeAnswer, NodeQuery};

use crate::{Manager, own_node::OwnNode};

impl Manager {
    /// Refuses a port that is in use on any live node, or an address that no node has. For an automatic port, records
    /// the hosts' used ports in the log instead.
    pub async fn check_port_free(&self, port: PortSpec) -> Result<(), ApiError> {
        self.port_free_or_held_by(port, &[]).await
    }

    /// Like [`Manager::check_port_free`], but accepts a port that a process with one of these names holds.
    pub async fn port_free_or_held_by(&self, port: PortSpec, programs: &[&str]) -> Result<(), ApiError> {
        if port.is_auto() {
            self.see_ports().await?;
            if port.on == PublishAddress::All {
                return Ok(());
            }
        // The state machine handles conflicts with ports that are already published.
        } else if self.store.with(|state| state.is_published(&port)) {
            return Ok(());
        }
        let refusal = |node, owner: &str, program: Option<&str>| match program {
            Some(program) if programs.contains(&program) => None,
            _ => Some(taken(&self.node, node, port, owner)),
        };
        self.free_on_nodes(
            NodeQuery::PortFree(port),
            PortRange::of(&port),
            &port.to_string(),
            refusal,
        )
        .await
    }

    /// Like [`Manager::port_free_or_held_by`], for the parts of a service's ranges that are not published yet.
    pub async fn check_ranges_free(&self, name: &Name, spec: &ServiceSpec, programs: &[&str]) -> Result<(), ApiError> {
        let ranges = &spec.fields.port_ranges;
        if ranges.is_empty() {
            return Ok(());
        }

        self.store.with(|state| state.check_ranges(name, spec))?;
        let parts = self
            .store
            .with(|state| Vec::from_iter(ranges.iter().flat_map(|range| state.unpublished_parts(*range))));
        for range in parts {
            let except = Vec::from_iter(programs.iter().map(ToString::to_string));
            let refusal = |node, owner: &str, _: Option<&str>| Some(range_taken(&self.node, node, range, owner));
            self.free_on_nodes(NodeQuery::RangeFree { range, except }, range, &range.key(), refusal)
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
            self.check_port_free(*port).await?;
        }
        self.check_ranges_free(name, spec, &[]).await
    }

    /// Refuses a command that would move a tunnel to a port in use. A node that cannot say reports the conflict later.
    pub(crate) async fn own_ports_free(&self, command: &Command) -> Result<(), ApiError> {
        for (setting, range) in self.store.with(|state| state.gained_ports(command))? {
            // netd's own WireGuard process may still hold the port from an earlier setting.
            let except = vec!["wireguard-go".to_owned()];
            for (node, answer) in self.ask_all(NodeQuery::RangeFree { range, except }).await {
                if let Ok(NodeAnswer::Taken { owner, .. }) = answer {
                    let hostname = hostname_of(&self.node, node);
                    return Err(own_port_held(
                        setting,
                        &range,
                        &format!("{owner} on node {node} ({hostname})"),
                    ));
                }
            }
        }
        Ok(())
    }

    /// Sends `query` to all living nodes. Fails if the port is taken on one, or if none has the address to publish on.
    ///
    /// `refusal` gets the description and the program of the port's holder. It returns the error, or `None` to
    /// tolerate that holder. `written` is the port as the user wrote it.
    async fn free_on_nodes(
        &self,
        query: NodeQuery,
        port: PortRange,
        written: &str,
        refusal: impl Fn(NodeId, &str, Option<&str>) -> Option<ApiError>,
    ) -> Result<(), ApiError> {
        let mut asked = 0;
        let mut usable_on = 0;
        for (node, answer) in self.ask_all(query).await {
            asked += 1;
            match answer {
                Ok(NodeAnswer::Free) => usable_on += 1,
                Ok(NodeAnswer::NotHere) => {}
                Ok(NodeAnswer::Taken { owner, program, .. }) => {
                    let program = program.as_deref().or_else(|| v0_4::program_of_port_holder(&owner));
                    match refusal(node, &owner, program) {
                        Some(error) => return Err(error),
                        None => usable_on += 1,
                    }
                }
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
            PublishAddress::Address(address) if self.node.intent().fields.cluster.addresses.contains_key(&address) => {
                return Ok(());
            }
            PublishAddress::Address(address) => format!("the address {address}"),
            PublishAddress::Device(device) => format!("a device {device} with an address"),
        };
        if asked > 0 && usable_on == 0 {
            return Err(ApiError::new(
                Code::NotFound,
                format!("none of {asked} living nodes has {what}: {written} would answer nowhere"),
                "publish on all addresses, or look on the nodes: ip address show",
            ));
        }
        Ok(())
    }

    /// Records the ports that must not be allocated. Always proposes exactly one command, so that a retried request
    /// proposes the same number.
    async fn see_ports(&self) -> Result<(), ApiError> {
        let mut in_use = BTreeSet::new();
        for (node, answer) in self.ask_all(NodeQuery::PortsInUse).await {
            match answer {
                Ok(NodeAnswer::Ports { ports }) => in_use.extend(ports),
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

        // Under an id of its own, since a repeat of the request skips this command.
        self.propose_as(None, Command::SeePorts(in_use.into_iter().collect()))
            .await?;
        Ok(())
    }
}

fn taken(own_node: &OwnNode, node: NodeId, port: PortSpec, owner: &str) -> ApiError {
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
        v0_4::encode_substitution(&suggestion, &port),
    )
    .because("port_held")
    .about("port", port.key())
}

fn range_taken(own_node: &OwnNode, node: NodeId, range: PortRange, owner: &str) -> ApiError {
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
