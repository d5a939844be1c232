//! Steps that put nodes behind routers, and count false deaths.

use std::process::Command;

use anyhow::{Result, ensure};
use lab::{Host, Lab, Options, Output};

use crate::{encryption::provide_wireguard, story::without_addresses};

/// A lab whose hosts `client2`, `client3`, ... are to be routers.
pub fn with_routers(nodes: u8, routers: u8) -> Options {
    Options {
        clients: 1 + routers,
        ..without_addresses(nodes)
    }
}

/// Moves the nodes' cables to a router that masquerades, with random ports, and lets nothing in.
///
/// Every such network is 198.19.1.0/24, and has its nodes from .10 on.
pub fn put_behind(lab: &Lab, router: &Host, nodes: &[&Host]) -> Result<()> {
    let script = "ip link add lan up type bridge; ip address add 198.19.1.1/24 dev lan
        echo 1 >/proc/sys/net/ipv4/ip_forward
        iptables-legacy -t nat -A POSTROUTING -o eth0 -j MASQUERADE --random
        iptables-legacy -A INPUT -i eth0 -j DROP";
    router.script(script, &[])?;
    for (position, node) in (10..).zip(nodes) {
        let (from, to) = (lab.switch().init_pid(), router.init_pid());
        let line = format!("-t {from} -n ip link set {} netns {to}", node.name());
        ensure!(
            Command::new("nsenter").args(line.split(' ')).status()?.success(),
            "nsenter {line}"
        );
        router.script("ip link set $1 master lan up", &[node.name()])?;
        let script = "ip address flush dev eth0 scope global; ip address add 198.19.1.$1/24 dev eth0
            ip route replace default via 198.19.1.1";
        node.script(script, &[&format!("{position}")])?;
    }
    Ok(())
}

/// Leaves a node behind `router` with IPv6 alone, translated in the same way.
pub fn change_to_ipv6(router: &Host, node: &Host) -> Result<()> {
    let script = "ip address add fd18:2::1/64 dev lan nodad
        echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
        ip6tables-legacy -t nat -A POSTROUTING -s fd18:2::/64 -o eth0 -j MASQUERADE --random
        ip6tables-legacy -A INPUT -i eth0 ! -p icmpv6 -j DROP";
    router.script(script, &[])?;
    let script = "ip -4 address flush dev eth0; ip address add fd18:2::10/64 dev eth0 nodad
        ip -6 route replace default via fd18:2::1";
    node.script(script, &[]).map(drop)
}

/// Translates the router's address one-to-one to that of `node`, as clouds do.
pub fn put_in_cloud(lab: &Lab, router: &Host, node: &Host) -> Result<()> {
    put_behind(lab, router, &[node])?;
    let script = "iptables-legacy -t nat -R POSTROUTING 1 -o eth0 -j SNAT --to $1
        iptables-legacy -t nat -A PREROUTING -d $1 -j DNAT --to 198.19.1.10";
    router.script(script, &[&router.v4().to_string()]).map(drop)
}

pub fn start_daemons(lab: &Lab) -> Result<()> {
    for node in lab.nodes() {
        provide_wireguard(node)?;
        node.start_netd()?;
    }
    Ok(())
}

/// `at` is the host that has the manager's public address. A refusal is in the output.
pub fn join_with(node: &Host, manager: &Host, at: &Host, flags: &str) -> Result<Output> {
    node.netctl(format!("cluster join {} {} {flags}", manager.join_token()?, at.at(2377)).trim_end())
}

/// How often SWIM has declared a node dead, by the logs. No node's health changes without that.
pub fn accusations(lab: &Lab) -> Result<usize> {
    let mut count = 0;
    for node in lab.nodes() {
        let log = node.netd_log()?;
        count += log.matches("member silent").count() + log.matches("declared this node dead").count();
    }
    Ok(count)
}

/// The events in which a node has seen a host or a daemon as down, each with the observer's name.
pub fn deaths(lab: &Lab) -> Result<Vec<String>> {
    let mut all = Vec::new();
    for node in lab.nodes() {
        let events = node.netctl("events --since 1h --kind node --no-follow")?.ok()?.stdout;
        let deaths = events.lines().filter(|line| line.contains("down"));
        all.extend(deaths.map(|line| format!("on {}: {line}", node.name())));
    }
    Ok(all)
}
