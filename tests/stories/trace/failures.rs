//! Traces that fail. The story `broken_labs` has the faults of whole hosts.

use std::time::Duration;

use anyhow::ensure;
use lab::{Lab, eventually};
use model::api::{HopKind, TraceOutcome};
use tests::{backend_beside, desired_tasks, trace, trace_fails, trace_passes, vip_of};

/// Failures that need no timeout.
pub(crate) fn refusals(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let task = desired_tasks(n1)?.remove(0);
    for proto in ["tcp", "udp"] {
        let at = (HopKind::Socket, task.hostname.as_str(), "no_listener");
        trace_fails(
            n1,
            &format!("t1 {}:81/{proto}", task.id),
            at,
            &format!("81/{proto} in {}", task.id),
        )?;
    }
    failed_names(lab)?;
    trace_fails(n1, "n1 [::1]:8080", (HopKind::Port, "n1", "ipv6_loopback"), "[::1]")?;
    trace_fails(n1, "n1 web:81", (HopKind::Port, "n1", "not_published"), "81/tcp")?;
    trace_fails(
        n1,
        "outside n1:81",
        (HopKind::Socket, "n1", "no_listener"),
        "no service publishes",
    )?;
    for (words, code, text) in [
        ("nobody web", 1, "no running task"),
        ("t1 n2", 2, "name a port"),
        ("t1 web:0", 2, "port 0"),
        ("t1 web:80/sctp", 2, "tcp or udp"),
        ("t1 web --timeout 1h", 2, "not between"),
        ("t1 127.0.0.1:80", 2, "would not leave"),
        ("outside web.1", 2, "starts at a node"),
    ] {
        let output = n1.netctl(&format!("trace {words}"))?;
        ensure!(output.code == code && output.stderr.contains(text), "{output:?}");
    }
    n1.netctl("cluster update worker-access=read")?.ok()?;
    let output = backend_beside(lab, n1)?.netctl("trace t1 web")?;
    ensure!(
        output.code == 1 && output.stderr.contains("worker-access"),
        "{output:?}"
    );
    Ok(())
}

/// The lab runs no resolver.
fn failed_names(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    trace_fails(n1, "t1 9.web:80", (HopKind::Name, "n1", "no_record"), "no A record")?;
    trace_fails(
        n1,
        "t1 nas:80",
        (HopKind::Name, "n1", "resolver_failed"),
        "does not respond",
    )?;

    let server = lab.client()?.v4();
    let flags = format!("--network app --dns {server} --constraint node.hostname==n1");
    n1.netctl(&format!("service create asker {flags} -- sleep 600"))?.ok()?;
    let output = n1.netctl("trace asker nas:80")?;
    let hint = format!("netctl trace asker.1 {server}:53/udp");
    ensure!(output.stderr.contains(&hint), "{output:?}");
    Ok(())
}

pub(crate) fn drops(lab: &Lab) -> anyhow::Result<()> {
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    n2.attach("db", "app", None)?;
    n2.serve_in_netns("db", "db", &["lab-tool", "serve", "--port", "80"])?;
    eventually("a way to db", Duration::from_secs(20), || {
        trace_passes(n1, "t1 db:80").map(|_| true)
    })?;
    in_tasks(lab)?;
    on_hosts(lab)?;
    between_networks(lab)?;
    on_the_wire(lab)
}

fn in_tasks(lab: &Lab) -> anyhow::Result<()> {
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    for (host, task, rule, at, text) in [
        (
            n1,
            "t1",
            "OUTPUT -j DROP",
            (HopKind::Source, "n1", "not_sent"),
            "t1 cannot send",
        ),
        (
            n2,
            "db",
            "INPUT -j DROP",
            (HopKind::Socket, "n2", "no_answer"),
            "a rule in db",
        ),
        (
            n1,
            "t1",
            "INPUT -j DROP",
            (HopKind::Reply, "n1", "reply_lost"),
            "eth0 of n1",
        ),
    ] {
        host.sh_in(Some(task), &format!("iptables-legacy -A {rule}"))?.ok()?;
        trace_fails(n1, "t1 db:80 --timeout 500ms", at, text)?;
        if task == "db" {
            ensure!(trace(n1, "t1 db:80/udp --timeout 500ms")?.outcome == TraceOutcome::Unanswered);
        }
        host.sh_in(Some(task), &format!("iptables-legacy -D {rule}"))?.ok()?;
    }
    Ok(())
}

fn on_hosts(lab: &Lab) -> anyhow::Result<()> {
    let (n1, client) = (lab.host("n1")?, lab.client()?);
    for node in ["n2", "n1"] {
        let (host, rule) = (lab.host(node)?, "INPUT -t mangle -p udp --dport 4789 -j DROP");
        host.sh(&format!("iptables-legacy -I {rule}"))?.ok()?;
        trace_fails(
            n1,
            "t1 db:80 --timeout 500ms",
            (HopKind::Tunnel, node, "tunnel_closed"),
            "4789/udp",
        )?;
        host.sh(&format!("iptables-legacy -D {rule}"))?.ok()?;
    }
    n1.sh("iptables-legacy -t mangle -I FORWARD -j DROP")?.ok()?;
    let words = format!("t1 {} --timeout 500ms", client.at(81));
    trace_fails(n1, &words, (HopKind::Forward, "n1", "not_forwarded"), "FORWARD")?;
    n1.sh("iptables-legacy -t mangle -D FORWARD -j DROP")?.ok()?;
    trace_fails(n1, &words, (HopKind::Socket, "", "refused"), "refuses")?;
    let words = format!("{} web --timeout 100ms", client.address());
    trace_fails(n1, &words, (HopKind::Ingress, "n1", "no_client"), "no new connection")
}

fn between_networks(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    n1.netctl("network create other")?.ok()?;
    n1.attach("stranger", "other", None)?;
    n1.netctl("service create empty --network app --replicas 0 -- sleep 600")?
        .ok()?;
    n1.netctl("network create closed --internal")?.ok()?;
    n1.attach("inmate", "closed", None)?;
    let outside = lab.client()?.v4();
    n1.sh_in(Some("stranger"), "ip addr add 192.168.7.7 dev eth0")?.ok()?;
    n1.sh_in(
        Some("stranger"),
        &format!("ip route add {outside} via 169.254.1.1 dev eth0 onlink src 192.168.7.7"),
    )?
    .ok()?;

    let to_outside = format!("stranger {outside}");
    let to_vip = format!("stranger {}", vip_of(n1, "web")?.v4);
    for (words, kind, reason, text) in [
        ("stranger web", HopKind::Name, "no_record", "shares no network"),
        (&to_vip, HopKind::Vip, "isolated", "stranger is not"),
        ("stranger db", HopKind::Forward, "isolated", "network app"),
        (&to_outside, HopKind::Forward, "foreign_source", "192.168.7.7"),
        ("inmate n1", HopKind::Forward, "isolated", "internal"),
        ("inmate nas", HopKind::Name, "no_record", "internal"),
        ("t1 10.77.200.200", HopKind::Backend, "no_endpoint", "no task"),
        ("t1 empty", HopKind::Backend, "no_backend", "no task runs"),
    ] {
        trace_fails(n1, &format!("{words}:80 --timeout 500ms"), (kind, "n1", reason), text)?;
    }
    Ok(())
}

fn on_the_wire(lab: &Lab) -> anyhow::Result<()> {
    let (n1, switch) = (lab.host("n1")?, lab.switch());
    for node in ["n2", "n1"] {
        // The switch sends the tunnel's packets for this node to its own loopback.
        let script = "tc qdisc add dev $1 clsact
            tc filter add dev $1 egress protocol ip u32 match ip dport 4789 0xffff action mirred egress redirect dev lo";
        switch.script(script, &[node])?;
        trace_fails(
            n1,
            "t1 db:80 --timeout 500ms",
            (HopKind::Tunnel, node, "lost"),
            "never reaches",
        )?;
        switch.sh(&format!("tc qdisc del dev {node} clsact"))?.ok()?;
    }
    trace_passes(n1, "t1 db:80").map(drop)
}
