//! Works out which ports a new node listens on, and checks that they are free.
//!
//! A new node uses the same ports as the manager. They differ from the defaults if the cluster runs beside a swarm.

use model::Proto;

use super::Blocked;
use crate::provision::{
    cluster::{Cluster, DEFAULT_GOSSIP_PORT, DEFAULT_MANAGER_PORT, Encryption, manager_port_in},
    host::Host,
    options::Options,
};

/// A port that the new node listens on.
struct NeededPort {
    number: u16,
    proto: Proto,
    /// The flag or command that chooses another port, for hints.
    alternative: &'static str,
}

/// Returns the join flags that copy the manager's non-default ports, unless the user has chosen others.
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

fn needed_ports(cluster: &Cluster, options: &Options, is_manager: bool) -> Vec<NeededPort> {
    let mut ports = Vec::new();
    for proto in [Proto::Tcp, Proto::Udp] {
        ports.push(NeededPort {
            number: options.gossip_port.unwrap_or(cluster.gossip_port),
            proto,
            alternative: "--gossip-port 17946",
        });
    }
    ports.push(NeededPort {
        number: cluster.data_path_port,
        proto: Proto::Udp,
        alternative: if cluster.nodes.is_empty() {
            "--data-path-port 14789"
        } else {
            "`netctl cluster update data-path-port=14789`"
        },
    });
    if let Encryption::On { port } = cluster.encryption
        && port != cluster.data_path_port
    {
        ports.push(NeededPort {
            number: port,
            proto: Proto::Udp,
            alternative: "the setting encryption-port=17947",
        });
    }
    if is_manager {
        ports.push(NeededPort {
            number: manager_port(cluster, options),
            proto: Proto::Tcp,
            alternative: "--listen-addr 0.0.0.0:12377",
        });
    }
    ports
}

fn manager_port(cluster: &Cluster, options: &Options) -> u16 {
    match &options.listen_addr {
        Some(address) => manager_port_in(Some(address)),
        None => cluster.manager.port(),
    }
}

fn format_ports(ports: &[NeededPort]) -> String {
    Vec::from_iter(ports.iter().map(|port| format!("{}/{}", port.number, port.proto))).join(", ")
}

/// Fails if a needed port is in use on the host.
pub(super) fn check_free(host: &Host, cluster: &Cluster, options: &Options, is_manager: bool) -> Result<(), Blocked> {
    let mut conflicts = needed_ports(cluster, options, is_manager);
    conflicts.retain(|port| host.held_ports.contains(&(port.number, port.proto)));
    if conflicts.is_empty() {
        return Ok(());
    }

    let mut alternatives = Vec::from_iter(conflicts.iter().map(|port| port.alternative));
    alternatives.dedup();
    let (holder, remedy) = if host.is_in_swarm {
        ("Docker's swarm", "leave the swarm")
    } else {
        ("another program", "stop it")
    };
    Err(Blocked::new(
        format!("{holder} holds {}", format_ports(&conflicts)),
        format!("{remedy}, or use {}", alternatives.join(" and ")),
    ))
}

/// Returns a reminder to open the ports, if the host has a firewall. A node behind NAT needs no open ports.
pub(super) fn firewall_note(host: &Host, cluster: &Cluster, options: &Options, is_manager: bool) -> Option<String> {
    if options.behind_nat {
        return None;
    }
    let firewall = host.firewall.as_ref()?;
    let ports = format_ports(&needed_ports(cluster, options, is_manager));
    Some(format!(
        "{firewall} is on, and must accept {ports} from the other nodes"
    ))
}
