//! WireGuard's packets skip connection tracking on the hosts that allow it, and stay tracked on the others.

use anyhow::{Result, ensure};
use lab::{Host, HostKind, Lab, eventually};
use tests::{
    answers_ping,
    encryption::{SWITCHED, set_encryption},
    in_cluster,
    load::Datagrams,
    status,
};

use super::{
    scene::Scene,
    switch::{LOST_IN_GUEST, serve},
};

/// Admits WireGuard's packets only as replies. It is an explicit rule, so netd puts none of its own before it.
const ONLY_REPLIES: &str = "INPUT -p udp --dport 7947 -m conntrack ! --ctstate ESTABLISHED -j DROP";

/// Whether `host` tracks any of the packets that WireGuard sends or receives during `traffic`.
fn is_tracked(host: &Host, traffic: impl Fn() -> Result<()>) -> Result<bool> {
    // The rules have no target, and only count. The table `mangle` comes after conntrack and before any filter.
    let mut counted = Vec::new();
    for tool in ["iptables-legacy", "ip6tables-legacy"] {
        for chain in ["INPUT", "OUTPUT"] {
            let rule = "-p udp --dport 7947 -m conntrack ! --ctstate UNTRACKED";
            host.sh(&format!("{tool} -t mangle -I {chain} {rule}"))?.ok()?;
            counted.push((format!("{tool} -t mangle"), chain));
        }
    }
    traffic()?;

    let mut packets = 0;
    for (table, chain) in counted {
        let line = host.sh(&format!("{table} -nvxL {chain} 1"))?.ok()?.stdout;
        packets += line.split_whitespace().next().unwrap_or_default().parse::<u64>()?;
        host.sh(&format!("{table} -D {chain} 1"))?.ok()?;
    }
    Ok(packets > 0)
}

fn wait_until_untracked(scene: &Scene<'_>) -> Result<()> {
    for node in scene.lab.nodes() {
        eventually(&format!("{} to stop tracking", node.name()), SWITCHED, || {
            Ok(!is_tracked(node, || scene.connected())?)
        })?;
    }
    Ok(())
}

fn behind_ufw_and_firewalld(lab: &Lab) -> Result<()> {
    let scene = Scene::new(lab)?;
    scene.n1.load_rules(HostKind::Ufw)?;
    scene.n2.load_rules(HostKind::Firewalld)?;
    set_encryption(scene.n1, "on")?;
    scene.stays_secret("the exemption", || wait_until_untracked(&scene))?;

    scene.n2.kill_netd()?;
    scene.connected()?;
    scene.n2.start_netd()?;
    eventually("n2 to reach n1", SWITCHED, || {
        let tunnels = tests::encryption::encryption_of(scene.n2)?;
        Ok(tunnels.peers.iter().any(|peer| peer.reached))
    })?;
    ensure!(!is_tracked(scene.n2, || scene.connected())?);
    let writes = status(scene.n2)?.writes.total;
    ensure!(writes == 0, "a restarted netd has made {writes} writes");
    Ok(())
}

#[test]
#[ignore = "lane packets"]
fn nothing_is_tracked_behind_ufw_and_firewalld() {
    in_cluster("untracked", 2, behind_ufw_and_firewalld);
}

#[test]
#[ignore = "lane packets"]
fn nothing_is_tracked_on_an_underlay_of_ipv6() {
    in_cluster("untracked-6", 2, |lab| {
        for node in lab.nodes() {
            node.netctl(&format!(
                "cluster advertise {} --data-path-addr {}",
                node.v4(),
                node.v6()
            ))?
            .ok()?;
        }
        behind_ufw_and_firewalld(lab)
    });
}

/// Turns encryption on under load, with rules that `prepare` has added to n1 and n2.
fn loses_no_datagram(lab: &Lab, prepare: impl Fn(&Host, &Host) -> Result<()>) -> Result<()> {
    let to = serve(lab)?;
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    prepare(n1, n2)?;

    let datagrams = Datagrams::start_with_timeout(lab.client()?, "datagrams", &to, 20, 30, LOST_IN_GUEST)?;
    set_encryption(n1, "on")?;
    n2.kill_netd()?;
    n2.start_netd()?;
    datagrams.unharmed("the switch, and a restart")
}

fn add_rule(host: &Host, rule: &str) -> Result<()> {
    host.sh(&format!("iptables-legacy -A {rule}"))?.ok().map(drop)
}

#[test]
#[ignore = "lane packets"]
fn a_host_that_admits_only_replies_loses_no_datagram() {
    in_cluster("only-replies", 2, |lab| {
        loses_no_datagram(lab, |_, n2| add_rule(n2, ONLY_REPLIES))
    });
}

/// n1 accepts only a source that n2's own NAT provides, and that NAT sees no untracked packet.
#[test]
#[ignore = "lane packets"]
fn a_host_that_translates_the_port_loses_no_datagram() {
    in_cluster("own-nat", 2, |lab| {
        loses_no_datagram(lab, |n1, n2| {
            n2.sh("ip address add 198.18.0.222/32 dev eth0")?.ok()?;
            add_rule(n2, "POSTROUTING -t nat -p udp --sport 7947 -j SNAT --to 198.18.0.222")?;
            // NAT does not apply to a flow that n1 has begun.
            add_rule(n2, "INPUT -p udp --dport 7947 -m conntrack --ctstate NEW -j DROP")?;
            add_rule(n1, &format!("INPUT -p udp --dport 7947 -s {} -j DROP", n2.v4()))
        })
    });
}

#[test]
#[ignore = "lane packets"]
fn tracking_returns_while_a_rule_needs_it() {
    in_cluster("tracked-again", 2, |lab| {
        let scene = Scene::new(lab)?;
        let Scene { n1, n2, t2, .. } = scene;
        set_encryption(n1, "on")?;

        let only_known_flows = "OUTPUT -p udp --sport 7947 -m conntrack ! --ctstate NEW,ESTABLISHED -j DROP";
        for rule in [ONLY_REPLIES, only_known_flows] {
            wait_until_untracked(&scene)?;
            scene.stays_secret(rule, || {
                add_rule(n2, rule)?;
                // A ping needs both directions.
                eventually("t2 to answer", SWITCHED, || {
                    answers_ping(n1, "t1", &t2.to_string()).map(|_| true)
                })?;
                Ok(())
            })?;
            ensure!(is_tracked(n2, || scene.connected())?, "not tracked under {rule}");
            n2.sh(&format!("iptables-legacy -D {rule}"))?.ok()?;
        }
        Ok(())
    });
}
