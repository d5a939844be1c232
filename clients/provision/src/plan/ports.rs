//! The ports of a new node. It takes the manager's, which are not the defaults in a cluster beside a swarm.

use model::Proto;

use crate::{
    cluster::{Cluster, DEFAULT_GOSSIP_PORT, DEFAULT_MANAGER_PORT},
    host::Host,
    options::Options,
};

pub(super) fn inherited_flags(cluster: &Cluster, options: &Options) -> Vec<String> {
    let mut flags = Vec::new();
    if options.listen_addr.is_none() && cluster.manager.port() != DEFAULT_MANAGER_PORT {
        flags.push(format!("--listen-addr=0.0.0.0:{}", cluster.manager.port()));
    }
    if options.gossip_port.is_none() && cluster.gossip_port != DEFAULT_GOSSIP_PORT {
        flags.push(format!("--gossip-port={}", cluster.gossip_port));
    }
    flags
}

/// Each port that the node listens on, with the way to choose another.
fn needed(cluster: &Cluster, options: &Options) -> Vec<(u16, Proto, &'static str)> {
    let gossip = options.gossip_port.unwrap_or(cluster.gossip_port);
    let listen = options.listen_addr.as_ref().map_or(cluster.manager.port(), |address| {
        let port = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        port.unwrap_or(DEFAULT_MANAGER_PORT)
    });
    let mut ports = vec![
        (gossip, Proto::Tcp, "--gossip-port 17946"),
        (gossip, Proto::Udp, "--gossip-port 17946"),
        (
            cluster.data_path_port,
            Proto::Udp,
            "`netctl cluster update data-path-port=14789`",
        ),
    ];
    ports.extend(
        options
            .manager
            .then_some((listen, Proto::Tcp, "--listen-addr 0.0.0.0:12377")),
    );
    ports
}

fn listed(ports: &[(u16, Proto, &str)]) -> String {
    Vec::from_iter(ports.iter().map(|(port, proto, _)| format!("{port}/{proto}"))).join(", ")
}

pub(super) fn check_free(host: &Host, cluster: &Cluster, options: &Options) -> Result<(), String> {
    let mut held = needed(cluster, options);
    held.retain(|(port, proto, _)| host.held_ports.contains(&(*port, *proto)));
    if held.is_empty() {
        return Ok(());
    }
    let mut others = Vec::from_iter(held.iter().map(|(.., other)| *other));
    others.dedup();
    let (holder, remedy) = match host.is_in_swarm {
        true => ("Docker's swarm", "leave the swarm"),
        false => ("another program", "stop it"),
    };
    Err(format!(
        "{holder} holds {}; hint: {remedy}, or use {}",
        listed(&held),
        others.join(" and ")
    ))
}

pub(super) fn firewall_note(host: &Host, cluster: &Cluster, options: &Options) -> Option<String> {
    let firewall = host.firewall.as_ref().filter(|_| !options.behind_nat)?;
    let ports = listed(&needed(cluster, options));
    Some(format!(
        "{firewall} is on, and must accept {ports} from the other nodes"
    ))
}
