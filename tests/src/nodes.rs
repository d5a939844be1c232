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
pub fn status(host: &Host) -> anyhow::Result<Status> {
    host.netctl("status -o json")?.json()
}

/// Watches a host for a second, and returns whether its netd wrote nothing to the kernel in that time.
pub fn writes_nothing_for_a_second(host: &Host) -> anyhow::Result<bool> {
    let before = status(host)?.writes.total;
    std::thread::sleep(Duration::from_secs(1));
    Ok(status(host)?.writes.total == before)
}

/// Waits until the kernel of a host has no trace of a suspicion, such as the restart of another node raises.
///
/// A netd that is killed before then must remove the trace when it starts again, and so writes to the kernel.
pub fn wait_for_suspicions_to_clear(host: &Host) -> anyhow::Result<()> {
    let limit = Duration::from_secs(30);
    host.suspects_nobody(limit)?;
    eventually(&format!("{} to stop writing", host.name()), limit, || {
        writes_nothing_for_a_second(host)
    })
    .map(drop)
}

/// The programs for IPv4 and IPv6 that write rules beside netd's. User-Mode Linux has no nf_tables for either family.
pub fn iptables_programs(host: &Host) -> anyhow::Result<[&'static str; 2]> {
    let has_nf_tables = !by_ipvs() || host.sh("nft --check add table inet probe")?.success();
    Ok(if has_nf_tables {
        ["iptables-nft", "ip6tables-nft"]
    } else {
        ["iptables-legacy", "ip6tables-legacy"]
    })
}

/// A counter of a host's data path; 0 if it is not reported.
pub fn counter(host: &Host, name: &str) -> anyhow::Result<u64> {
    Ok(status(host)?.counters.get(name).copied().unwrap_or(0))
}

/// Waits up to 10 s for a counter to grow by at least `by`.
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

/// The tunnel device of a host with one network, and the `ip` command for its namespace. With IPVS that is the
/// network's sandbox.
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

/// The task namespaces that netd created on a host, and the number of outer veth ends. With IPVS those ends are in
/// sandboxes, which last as long as their networks.
pub fn attached(host: &Host) -> anyhow::Result<(Vec<String>, usize)> {
    let all = host.run(&["find", "/run/netd/netns", "-mindepth", "1"])?.stdout;
    let all: Vec<&str> = all.lines().collect();
    let network = |path: &&str| by_ipvs() && path.starts_with("/run/netd/netns/net-");
    let (networks, own): (Vec<&str>, Vec<&str>) = all.into_iter().partition(network);
    let mut links = host.sh("ip -o link")?.ok()?.stdout;
    for network in networks {
        links += &host.sh(&format!("nsenter --net={network} ip -o link"))?.ok()?.stdout;
    }
    // `nvh` and `nvup`: between the host and a network. `nv64` and `nv46`: the translator. `nveg` and
    // `nvge`: the exit to an egress address. `nvh0` and `nvhp`: filtered ports.
    let of = |name: &str| links.matches(&format!(": nv{name}")).count();
    let veths = of("") - of("h") - if by_ipvs() { of("up") } else { 0 };
    Ok((
        own.into_iter().map(str::to_owned).collect(),
        veths - of("64@") - of("46@") - of("eg@") - of("ge@"),
    ))
}

/// Kills netd and starts it with these lines in `[datapath]`.
pub fn restart_with_data_path_settings(host: &Host, lines: &str) -> anyhow::Result<()> {
    host.configure(&format!("[datapath]\n{lines}\n"))?;
    host.kill_netd()?;
    host.start_netd().map(drop)
}

/// The entries that a pinned eBPF map has room for.
pub fn map_size(host: &Host, map: &str) -> anyhow::Result<u64> {
    let line = format!("bpftool --json map show pinned /sys/fs/bpf/netd/map_{map}");
    let shown: serde_json::Value = host.sh(&line)?.json()?;
    shown["max_entries"]
        .as_u64()
        .with_context(|| format!("{line}: {shown}"))
}
