//! The check `listeners`: finds other programs that listen on the ports that netd needs.

use kernel::sockdiag;
use model::{Proto, api::Finding, problem::Explain};
use netd_config::Config;

use crate::check::Check;

/// Checks the configured ports on a host whose netd is down.
///
/// The result always ends with an `ok`, which [`crate::report`] drops if there is a conflict.
pub fn examine(config: &Config) -> Vec<Finding> {
    let ports = [
        (Proto::Tcp, config.cluster.listen.port(), "cluster.listen"),
        (Proto::Tcp, config.cluster.gossip_port, "cluster.gossip_port"),
        (Proto::Udp, config.cluster.gossip_port, "cluster.gossip_port"),
        (Proto::Udp, config.datapath.port, "data-path-port"),
    ];
    ports
        .into_iter()
        .filter_map(|(proto, port, setting)| find_conflict(proto, port, setting))
        .chain([no_conflict()])
        .collect()
}

/// Returns the finding for a host without conflicts.
pub fn no_conflict() -> Finding {
    Check::LISTENERS.ok("no other program holds a port that netd needs")
}

/// Returns a failure if another program listens on `port`. `setting` names the option that changes the port.
///
/// Ignores sockets without a process, since netd's own tunnel is one, and wireguard-go, which may serve that tunnel.
pub fn find_conflict(proto: Proto, port: u16, setting: &str) -> Option<Finding> {
    let holders = match sockdiag::find_listening_processes(proto, port) {
        Ok(holders) => holders,
        Err(e) => return Some(Check::LISTENERS.unobserved(e.explain())),
    };

    let is_foreign = |name: &str| !["netd", "wireguard-go"].contains(&name);
    let holder = holders
        .iter()
        .find(|holder| holder.command.as_deref().is_some_and(is_foreign))?;
    Some(Check::LISTENERS.failed(
        format!("netd's port {port}/{proto} is held by {holder}"),
        format!("stop that program, or change {setting}"),
    ))
}
