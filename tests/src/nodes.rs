//! Steps that read the state of a node.

use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Host, eventually};
use model::api::{CustodyView, NodeView, Status};

use crate::story::by_ipvs;

pub fn list_nodes(host: &Host) -> anyhow::Result<Vec<NodeView>> {
    host.netctl("node ls -o json")?.json()
}

pub fn inspect_node(host: &Host, name: &str) -> anyhow::Result<NodeView> {
    host.netctl(&format!("node inspect {name} -o json"))?.json()
}

pub fn custody(host: &Host) -> anyhow::Result<CustodyView> {
    host.netctl("cluster ca show -o json")?.json()
}

/// Waits until a node has nothing to complain of.
pub fn no_problems(node: &Host, limit: Duration) -> anyhow::Result<()> {
    let what = format!("{} to have no problem", node.name());
    eventually(&what, limit, || {
        let problems = status(node)?.problems;
        ensure!(problems.is_empty(), "{problems:?}");
        Ok(true)
    })?;
    Ok(())
}

/// `netctl status` of a host.
///
/// # Errors
///
/// When netctl fails.
pub fn status(host: &Host) -> anyhow::Result<Status> {
    host.netctl("status -o json")?.json()
}

/// A counter of a host's data path; 0 when it is not told.
///
/// # Errors
///
/// When netctl fails.
pub fn counter(host: &Host, name: &str) -> anyhow::Result<u64> {
    Ok(status(host)?.counters.get(name).copied().unwrap_or(0))
}

/// Waits until a counter has grown by at least `by`.
///
/// # Errors
///
/// When it has not after 10 s.
pub fn grows(host: &Host, name: &str, before: u64, by: u64) -> anyhow::Result<()> {
    eventually(
        &format!("{name} on {} to grow by {by}", host.name()),
        Duration::from_secs(10),
        || {
            let grown = counter(host, name)?.saturating_sub(before);
            ensure!(grown >= by, "it grew by {grown}");
            Ok(true)
        },
    )?;
    Ok(())
}

/// The device of the tunnel on a host that is in one network, and the words that run `ip` where it is: by IPVS in the
/// network's sandbox.
///
/// # Errors
///
/// When there is none.
pub fn tunnel(host: &Host) -> anyhow::Result<(String, String)> {
    if !by_ipvs() {
        return Ok(("nx0".to_owned(), "ip".to_owned()));
    }
    let all = host.sh("ls /run/netd/netns")?.ok()?.stdout;
    let vni = all.split_whitespace().find_map(|name| name.strip_prefix("net-"));
    let vni = vni.with_context(|| format!("{} has no sandbox: {all}", host.name()))?;
    let ip = format!("nsenter --net=/run/netd/netns/net-{vni} ip");
    Ok((format!("nx{vni}"), ip))
}

/// What of tasks and endpoints a host has: namespaces that netd made for them, and their veths' outer ends. By IPVS those
/// ends are in the sandboxes of the networks, which stay for as long as there are networks.
///
/// # Errors
///
/// When the host cannot be looked at.
pub fn attached(host: &Host) -> anyhow::Result<(Vec<String>, usize)> {
    let all = host.run(&["find", "/run/netd/netns", "-mindepth", "1"])?.stdout;
    let all: Vec<&str> = all.lines().collect();
    let network = |path: &&str| by_ipvs() && path.starts_with("/run/netd/netns/net-");
    let (networks, own): (Vec<&str>, Vec<&str>) = all.into_iter().partition(network);
    let mut links = host.sh("ip -o link")?.ok()?.stdout;
    for network in networks {
        links += &host.sh(&format!("nsenter --net={network} ip -o link"))?.ok()?.stdout;
    }
    // `nvh` and `nvup`: between the host and a network.
    let of = |name: &str| links.matches(&format!(": nv{name}")).count();
    let veths = if by_ipvs() { of("") - of("h") - of("up") } else { of("") };
    Ok((own.into_iter().map(str::to_owned).collect(), veths))
}
