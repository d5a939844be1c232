//! Flows that a host masquerades get their replies, also if their source port is a published one.
//!
//! n1 masquerades them, and the lab's client is the outside server.

use std::{net::IpAddr, time::Duration};

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, Output, eventually};
use tests::{create_app_network, in_cluster, no_problems};

const PEER: [&str; 4] = ["/usr/bin/python3", "-S", "-c", include_str!("peer.py")];
const LIMIT: Duration = Duration::from_secs(30);
/// A published port, and one within a published range, for each kind of sender.
const PORTS: [[u16; 2]; 3] = [[5060, 50_000], [5061, 55_000], [5062, 60_000]];
const SERVER_PORT: u16 = 7000;
const TARGET_PORT: u16 = 80;

/// A container on a bridge, as Docker sets it up. netd attaches its program to the bridge once that has an address.
const CONTAINER: &str = "
    ip link add bridge0 up type bridge
    ip link add port0 master bridge0 up type veth peer name eth0 netns plain
    ip addr add 198.18.9.1/24 dev bridge0
    ip addr add fd18:9::1/64 dev bridge0 nodad
    echo 1 >/proc/sys/net/ipv4/ip_forward
    echo 1 >/proc/sys/net/ipv6/conf/all/forwarding
    ip -n plain link set eth0 up
    ip -n plain addr add 198.18.9.2/24 dev eth0
    ip -n plain addr add fd18:9::2/64 dev eth0 nodad
    ip -n plain route add default via 198.18.9.1
    ip -n plain route add default via fd18:9::1
    iptables-legacy -t nat -A POSTROUTING -s 198.18.9.0/24 -j MASQUERADE
    ip6tables-legacy -t nat -A POSTROUTING -s fd18:9::/64 -j MASQUERADE";

#[test]
fn masqueraded_flows_get_their_replies_at_published_ports() {
    in_cluster("masqueraded", 2, |lab| {
        let [n1, n2] = lab.nodes() else { unreachable!() };
        n1.make_netns("plain")?;
        n1.script(CONTAINER, &[])?;
        create_app_network(n1)?;
        n1.netctl("service create web --network app")?.ok()?;
        add_backend(n2, "first")?;
        for protocol in ["tcp", "udp"] {
            for [port, _] in PORTS {
                n1.netctl(&format!("service publish web {port}:{TARGET_PORT}/{protocol}"))?
                    .ok()?;
            }
            n1.netctl(&format!("service publish web 50000-60000/{protocol}"))?
                .ok()?;
        }

        n1.attach("task", "app", None)?;
        let egress = format!("--egress {},{}", n1.v4(), n1.v6());
        n1.netctl(&format!("service create mail --network app {egress}"))?
            .ok()?;
        n2.attach("mail", "app", Some("mail"))?;
        let server_port = SERVER_PORT.to_string();
        lab.client()?
            .serve("server", &[&PEER[..], &["serve", "outside", &server_port]].concat())?;

        // A guard of the service is none of their business.
        n1.netctl("service update web --allow-from 192.0.2.0/24")?.ok()?;
        get_replies(lab, [(n1, "plain"), (n1, "task"), (n2, "mail")])?;
        the_server_is_also_a_client(lab).context("a client")?;
        a_client_outlasts_its_backend(lab).context("a new backend")?;
        the_rules_come_back(lab).context("deleted rules")?;
        no_problems(n1, LIMIT)
    });
}

fn add_backend(host: &Host, name: &str) -> Result<()> {
    host.attach(name, "app", Some("web"))?;
    let port = TARGET_PORT.to_string();
    host.serve_in_netns(name, name, &[&PEER[..], &["serve", name, &port]].concat())
}

fn run_peer(host: &Host, netns: Option<&str>, arguments: &str) -> Result<Output> {
    let argv = Vec::from_iter(PEER.into_iter().chain(arguments.split(' ')));
    match netns {
        Some(netns) => host.in_netns(netns, &argv),
        None => host.run(&argv),
    }
}

fn get_replies(lab: &Lab, senders: [(&Host, &str); 3]) -> Result<()> {
    let server = lab.client()?;
    let mut failures = String::new();
    for ((host, netns), ports) in senders.into_iter().zip(PORTS) {
        for port in ports {
            let arguments = format!("call {port} {SERVER_PORT} {} {}", server.v4(), server.v6());
            let output = run_peer(host, Some(netns), &arguments)?;
            if !output.success() {
                failures += &format!("from {netns}:\n{}", output.stderr);
            }
        }
    }
    ensure!(failures.is_empty(), "{failures}");
    Ok(())
}

/// Returns who answers the lab's client at n1's first published port, or nothing.
fn ask_service(lab: &Lab, own_port: u16, address: IpAddr) -> Result<String> {
    let [[port, _], ..] = PORTS;
    let output = run_peer(lab.client()?, None, &format!("ask {own_port} {port} {address}"))?;
    Ok(output.stdout.trim().to_owned())
}

/// From its other ports, the server reaches the service, as far as the allow list admits it.
fn the_server_is_also_a_client(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let addresses = [IpAddr::V4(n1.v4()), IpAddr::V6(n1.v6())];
    for address in addresses {
        ensure!(
            ask_service(lab, 7001, address)?.is_empty(),
            "{address} ignores the allow list"
        );
    }

    n1.netctl("service update web --allow-from 0.0.0.0/0,::/0")?.ok()?;
    for address in addresses {
        ensure!(ask_service(lab, 7002, address)? == "first", "{address} does not answer");
    }
    Ok(())
}

/// A flow with the ports of an existing client does not take that client over when its backend goes.
fn a_client_outlasts_its_backend(lab: &Lab) -> Result<()> {
    const CLIENT_PORT: u16 = 7003;
    let [n1, n2] = lab.nodes() else { unreachable!() };
    let [[port, _], ..] = PORTS;
    ensure!(ask_service(lab, CLIENT_PORT, n1.v4().into())? == "first");
    run_peer(
        n1,
        Some("task"),
        &format!("ask {port} {CLIENT_PORT} {}", lab.client()?.v4()),
    )?;

    add_backend(n2, "second")?;
    n2.netctl("endpoint rm first")?.ok()?;
    eventually("the client to reach the new backend", LIMIT, || {
        Ok(ask_service(lab, CLIENT_PORT, n1.v4().into())? == "second")
    })
    .map(drop)
}

fn the_rules_come_back(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    n1.sh("nft flush ruleset")?.ok()?;
    let mut own_port = 51_000;
    eventually("a reply within the range", LIMIT, || {
        own_port += 1;
        let arguments = format!("ask {own_port} {SERVER_PORT} {}", lab.client()?.v4());
        Ok(run_peer(n1, Some("plain"), &arguments)?.stdout.trim() == "outside")
    })
    .map(drop)
}
