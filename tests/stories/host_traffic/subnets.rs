//! netd avoids the subnets of machines with which a host talks, and otherwise takes only the addresses that it gives out.

use anyhow::{Context, Result, ensure};
use lab::{Attached, Host, Lab, OUTSIDE_V4, OUTSIDE_V6, Process, eventually};
use tests::{no_problems, status, trace_passes, vip_of};

use super::peer::{self, LIMIT};

/// Addresses in the network `app` that netd has not given out.
const MACHINES: [&str; 2] = ["10.77.3.7", "fd00:77::307"];

pub(super) fn add_machine(lab: &Lab, address: &str) -> Result<()> {
    lab.switch().sh(&format!("ip address replace {address} dev lo"))?.ok()?;
    Ok(())
}

/// The address of `host` in the family of `peer`.
fn address_for(host: &Host, peer: &str) -> String {
    if peer.contains(':') {
        host.v6().to_string()
    } else {
        host.v4().to_string()
    }
}

fn expect_subnet(manager: &Host, network: &str, subnet: &str) -> Result<()> {
    let shown = manager.netctl(&format!("network inspect {network}"))?.ok()?.stdout;
    ensure!(shown.contains(subnet), "not in {subnet}: {shown}");
    Ok(())
}

/// Leaves a cluster with the network `app`, and the service `web` without a backend.
pub(super) fn form_cluster_around_peers(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    n1.start_netd()?;
    // The host's own device may be named like a task's veth.
    n2.script(
        "ip link set eth0 down; ip link set eth0 name nvlan0 up; ip address replace $1/64 dev nvlan0 nodad
         ip route replace default via 198.18.0.1; ip route replace default via fd18::1",
        &[&n2.v6().to_string()],
    )?;
    n2.start_netd()?;

    add_machine(lab, "10.64.3.7")?;
    let _administrator = peer::start(n1, None, "hold any 10.64.3.7 7000")?;
    n1.init_cluster()?;
    expect_subnet(n1, "default", "10.64.16.0/20")?;

    n1.netctl("network create app --subnet 10.77.0.0/16 --subnet6 fd00:77::/64")?
        .ok()?;
    n1.netctl("service create web --network app --publish 8080:80 --publish 8080:80/udp --detach")?
        .ok()?;
    let vip = vip_of(n1, "web")?.v4.to_string();
    let token = n1.join_token()?;
    n2.sh(&format!("ip neighbour add {vip} lladdr 02:00:00:00:00:01 dev nvlan0"))?
        .ok()?;
    let refusal = n2.join(n1, &token)?.all();
    ensure!(refusal.contains(&format!("would lose {vip}, a neighbour")), "{refusal}");

    // A stale neighbour is no obstacle, and one whose address is still free gets a warning.
    n2.script(
        "ip neighbour replace $1 lladdr 02:00:00:00:00:01 dev nvlan0 nud stale
         ip neighbour add 10.77.9.9 lladdr 02:00:00:00:00:01 dev nvlan0",
        &[&vip],
    )?;
    let warning = n2.join(n1, &token)?.ok()?.stderr;
    ensure!(warning.contains("talks to 10.77.9.9"), "{warning}");
    n1.sees_ready(2, LIMIT)?;
    lab.trust_workers()?;

    // Only the worker's conntrack remembers this peer.
    add_machine(lab, "10.64.35.7")?;
    peer::call(n2, None, "tcp any 10.64.35.7 7000 1")?;
    n1.netctl("network create next")?.ok()?;
    expect_subnet(n1, "next", "10.64.48.0/20")
}

/// `web` is the server in `task`, and `outside` that of the outside machines.
pub(super) fn are_shared(lab: &Lab, task: &Attached, web: &Process, outside: &Process) -> Result<()> {
    let n1 = lab.host("n1")?;
    for machine in MACHINES {
        add_machine(lab, machine)?;
    }
    nothing_leaks(lab, outside)?;

    n1.netctl("service create late --network app --detach")?.ok()?;
    eventually("all nodes to apply the new VIP", LIMIT, || {
        Ok(status(n1)?.converged == Some(true))
    })?;
    let given_out = [
        vip_of(n1, "late")?.v4.to_string(),
        task.v4.clone(),
        task.v6.clone().context("no IPv6")?,
    ];
    for node in lab.nodes() {
        no_problems(node, LIMIT)?;
        let server = peer::start(node, None, "serve 7000")?;
        published_port_stays_closed(lab, node, web)?;
        forged_sources_are_dropped(lab, node, &given_out)?;
        host_talks_to_machines(lab, node)?;
        ensure!(!server.output().contains("forged"), "{}", server.output());
    }

    trace_passes(n1, "n1 10.77.3.7:7000")?;
    trace_names_collision(lab, n1)
}

/// Neither a task of `app` nor one of another network reaches the machines.
fn nothing_leaks(lab: &Lab, outside: &Process) -> Result<()> {
    let n2 = lab.host("n2")?;
    for task in [Some("web"), Some("thin")] {
        for (machine, elsewhere) in MACHINES
            .into_iter()
            .zip([OUTSIDE_V4.to_string(), OUTSIDE_V6.to_string()])
        {
            peer::call(n2, task, &format!("send any {machine} 7000 leaked"))?;
            peer::call(n2, task, &format!("udp any {elsewhere} 7000 later"))?;
        }
    }
    ensure!(!outside.output().contains("leaked"), "{}", outside.output());
    Ok(())
}

fn published_port_stays_closed(lab: &Lab, node: &Host, web: &Process) -> Result<()> {
    for machine in MACHINES {
        let to = address_for(node, machine);
        peer::call(lab.switch(), None, &format!("send {machine} {to} 8080 colliding"))?;
        peer::call(lab.switch(), None, &format!("udp any {to} 8080 later"))?;
        status_names(node, machine, "they reach this host")?;
    }
    ensure!(!web.output().contains("colliding"), "{}", web.output());
    Ok(())
}

fn forged_sources_are_dropped(lab: &Lab, node: &Host, given_out: &[String]) -> Result<()> {
    for source in given_out {
        add_machine(lab, source)?;
        let to = address_for(node, source);
        peer::call(lab.switch(), None, &format!("send {source} {to} 7000 forged"))?;
        status_names(node, source, "drops them")?;
    }
    Ok(())
}

fn host_talks_to_machines(lab: &Lab, node: &Host) -> Result<()> {
    for machine in MACHINES {
        for proto in ["tcp", "udp"] {
            peer::call(node, None, &format!("{proto} any {machine} 7000 1"))?;
            peer::call(
                lab.switch(),
                None,
                &format!("{proto} {machine} {} 7000 1", address_for(node, machine)),
            )?;
        }
    }
    Ok(())
}

/// Waits for a warning, which must not be among the problems.
pub(super) fn status_names(node: &Host, address: &str, effect: &str) -> Result<()> {
    eventually(&format!("{} to name {address}", node.name()), LIMIT, || {
        let screen = node.netctl("status")?.stdout;
        let start = format!("warning: {}: ", node.name());
        let parts = [&start, address, "the network ", effect, "--subnet"];
        ensure!(
            screen.lines().any(|line| parts.iter().all(|part| line.contains(part))),
            "{screen}"
        );

        let problems = status(node)?.problems;
        ensure!(problems.is_empty(), "{problems:?}");
        Ok(true)
    })?;
    Ok(())
}

fn trace_names_collision(lab: &Lab, node: &Host) -> Result<()> {
    let to = format!("{}/udp", node.at(8080));
    let mut trace = node.spawn("trace", &["netctl", "trace", "10.77.3.7", &to])?;
    eventually("the trace to see its client", LIMIT, || {
        peer::call(lab.switch(), None, &format!("send 10.77.3.7 {} 8080 traced", node.v4()))?;
        Ok(trace.ended().is_some())
    })?;
    ensure!(
        trace.output().contains("10.77.3.7 collides with the network app"),
        "{}",
        trace.output()
    );
    Ok(())
}
