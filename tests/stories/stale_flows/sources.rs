//! The source addresses of hairpins and of outgoing flows, and the refusals of a service without tasks.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, ensure};
use lab::{Host, Lab, eventually};
use model::api::HopKind;
use tests::{
    all_answered, by_ipvs, create_app_network, in_cluster, inspect_service, no_problems, tally, trace_fails,
    trace_passes,
};

use super::{kept_socket::bind_in, serve_as, vip_ports};
use crate::cni::plugin::LIMIT;

#[test]
fn refusals_come_at_once_and_sources_are_as_expected() {
    in_cluster("sources", 1, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        n1.netctl("network create back --subnet 10.78.0.0/16 --ipv6")?.ok()?;
        n1.netctl("service create web --network app --network back -p 8000:80 -p 8000:80/udp")?
            .ok()?;
        n1.attach("caller", "app", None)?;

        refuse_without_tasks(lab).context("a service without tasks")?;
        reach_own_vips(n1).context("hairpins")?;
        reach_own_port(n1).context("a hairpin with equal ports")?;
        yield_to_snat_rule(lab).context("a user's SNAT rule")?;
        no_problems(n1, LIMIT)
    });
}

fn refuse_without_tasks(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let mut attempts = vec![
        (lab.client()?, None, n1.at(8000)),
        (n1, None, "127.0.0.1:8000".to_owned()),
        (n1, Some("caller"), n1.at(8000)),
        (n1, Some("caller"), format!("{} --udp", n1.at(8000))),
    ];
    for vip in vip_ports(n1, "web", 80)? {
        attempts.push((n1, Some("caller"), format!("{vip} --udp")));
        // eBPF refuses with an ICMP error, which a local IPv6 client of TCP heeds only after a second.
        if by_ipvs() || !vip.starts_with('[') {
            attempts.push((n1, Some("caller"), vip));
        }
    }

    for (host, netns, to) in attempts {
        // TCP would retransmit after a second.
        let seen = tally(host, netns, &format!("--to {to} -n 20 --timeout-ms 900"))?;
        ensure!(seen.failed.get("refused") == Some(&20), "{netns:?} to {to}: {seen}");
    }
    trace_fails(
        n1,
        "caller web:80",
        (HopKind::Backend, "n1", "no_backend"),
        "no backend in use",
    )
}

fn reach_own_vips(n1: &Host) -> anyhow::Result<()> {
    let netns = n1.make_netns("own")?;
    n1.netctl(&format!(
        "endpoint add own --netns {netns} --network app --network back --service web"
    ))?
    .ok()?;
    serve_as(n1, "own", "own", 80)?;

    let mut vips = Vec::new();
    for vip in inspect_service(n1, "web")?.service.vips.values() {
        vips.push(IpAddr::V4(vip.v4));
        vips.extend(vip.v6.map(IpAddr::V6));
    }

    for mode in ["off", "enforce"] {
        n1.netctl(&format!("service update web --policy-in {mode} --policy-out {mode}"))?
            .ok()?;
        for vip in &vips {
            let to = SocketAddr::new(*vip, 80);
            eventually("the VIP to answer", LIMIT, || {
                all_answered(n1, Some("own"), &format!("--to {to} -n 1")).map(|_| true)
            })?;
            for protocol in ["", "--udp"] {
                let seen = all_answered(n1, Some("own"), &format!("--to {to} -n 3 --timeout-ms 4000 {protocol}"))?;
                let mut sources = seen.seen_as.keys();
                ensure!(
                    sources.all(|source| subnet_octets(*source) == subnet_octets(*vip)),
                    "{to} saw {:?}",
                    seen.seen_as
                );
            }
        }
        trace_passes(n1, "own web:80")?;
    }
    Ok(())
}

/// Gossip protocols send from the port on which they listen. The request must not look like its own reply.
fn reach_own_port(n1: &Host) -> anyhow::Result<()> {
    let [vip, _] = vip_ports(n1, "web", 7000)?;
    let vip: SocketAddr = vip.parse()?;
    let socket = bind_in(n1, Some("own"), "0.0.0.0:7000")?;
    let mut buffer = [0; 16];
    for _ in 0..2 {
        socket.send_to(b"request", vip)?;
        let (_, client) = socket.recv_from(&mut buffer)?;
        socket.send_to(b"reply", client)?;
        let (_, server) = socket.recv_from(&mut buffer)?;
        ensure!(
            client != vip && server == vip,
            "a request from {client}, and a reply from {server}"
        );
    }
    Ok(())
}

/// The prefix of an address in this story's networks.
fn subnet_octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets()[..2].to_vec(),
        IpAddr::V6(address) => address.octets()[..8].to_vec(),
    }
}

fn yield_to_snat_rule(lab: &Lab) -> anyhow::Result<()> {
    const SOURCE: &str = "198.18.0.200";
    let n1 = lab.host("n1")?;
    let client = lab.client()?;
    client.serve("outside", &["lab-tool", "serve"])?;
    n1.sh(&format!("ip address add {SOURCE}/32 dev lo"))?.ok()?;
    let [iptables, _] = tests::iptables_programs(n1)?;
    n1.sh(&format!(
        "{iptables} -w -t nat -A POSTROUTING -s 10.77.0.0/16 ! -o nv+ -j SNAT --to-source {SOURCE}"
    ))?
    .ok()?;

    if iptables == "iptables-nft" {
        // Of two chains with one priority, the newer one would come first.
        n1.sh("nft delete table inet netd")?.ok()?;
        eventually("netd to write its table anew", LIMIT, || {
            Ok(n1.sh("nft list table inet netd")?.success())
        })?;
    }
    eventually("the user's rule to win", LIMIT, || {
        let seen = all_answered(n1, Some("caller"), &format!("--to {} -n 1", client.at(80)))?;
        Ok(seen.seen_as.contains_key(&SOURCE.parse()?))
    })?;
    Ok(())
}
