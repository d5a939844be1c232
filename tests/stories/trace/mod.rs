//! `netctl trace` names the way that tcpdump sees, and the hop at which a probe ends.

mod behind_gateway;
mod capture;
mod failures;

use std::time::Duration;

use anyhow::ensure;
use capture::{Captures, hop};
use lab::{Lab, Options, eventually};
use model::api::{HopKind, HopState, Trace, TraceOutcome};
use tests::{SERVICE, create_app_network, hops_text, in_cluster, known, running, tally, trace, trace_passes};

/// Three tasks of `web` on n2 and n3, published on 8080, and the client `t1` on n1.
fn deploy(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    create_app_network(n1)?;
    n1.attach("t1", "app", None)?;
    let flags = "--network app --replicas 3 --constraint node.hostname!=n1 --publish 8080:80 --publish 8080:80/udp";
    n1.netctl(&format!("service create web {flags} -- {} serve --port 80", n1.tool()))?
        .ok()?;
    running(n1, 3)?;
    known(lab, SERVICE, 3)
}

/// Traces a connection that the lab's client makes.
fn real_client(lab: &Lab, udp: bool) -> anyhow::Result<Trace> {
    let (n1, client) = (lab.host("n1")?, lab.client()?);
    let (proto, flag) = if udp { ("udp", "--udp") } else { ("tcp", "") };
    tests::while_connecting(
        || trace_passes(n1, &format!("{} n1:8080/{proto}", client.address())),
        || tally(client, None, &format!("--to {} -n 1 {flag}", n1.at(8080))),
    )
}

fn six_captured_traces(lab: &Lab) -> anyhow::Result<()> {
    deploy(lab)?;
    let captures = Captures::start(lab)?;
    for (asked, words) in [
        ("n1", "t1 web"),
        ("n2", "t1 web:80/udp -6"),
        ("n1", "n1 web/udp"),
        ("n3", "outside n1:8080"),
        ("n1", "outside web -6"),
    ] {
        captures.confirm(lab, &trace_passes(lab.host(asked)?, &format!("{words} --timeout 15s"))?)?;
    }
    captures.confirm(lab, &real_client(lab, false)?)?;
    let n1 = lab.host("n1")?;
    let table = n1.netctl("trace t1 web -o wide --timeout 15s")?.ok()?.stdout;
    println!("{table}");
    ensure!(
        table.contains("is the VIP of web on app") && table.contains("flow in"),
        "{table}"
    );
    Ok(())
}

#[test]
fn traces_name_the_way_that_tcpdump_sees() {
    in_cluster("trace", 3, |lab| {
        lab.trust_workers()?;
        six_captured_traces(lab)?;
        behind_gateway::trace_office(lab)?;
        failures::refusals(lab)
    });
}

#[test]
#[ignore = "lane operations"]
fn traces_follow_every_way() {
    in_cluster("trace-ways", 3, |lab| {
        lab.trust_workers()?;
        deploy(lab)?;
        other_ways(lab)?;
        without_a_daemon(lab)
    });
}

#[test]
#[ignore = "lane operations"]
fn traces_follow_every_balancing_option() {
    in_cluster("trace-options", 3, |lab| {
        lab.trust_workers()?;
        deploy(lab)?;
        every_scheduler(lab)?;
        masqueraded(lab)
    });
}

#[test]
#[ignore = "lane operations"]
fn traces_name_the_hop_that_drops() {
    in_cluster("trace-drops", 3, |lab| {
        lab.trust_workers()?;
        deploy(lab)?;
        failures::drops(lab)
    });
}

#[test]
#[ignore = "lane operations"]
fn traces_follow_a_tunnel_over_ipv6() {
    let options = Options {
        ipv4: false,
        ..Options::default()
    };
    tests::in_lab_with("trace-six", options, |lab| {
        lab.form_cluster()?;
        lab.trust_workers()?;
        six_captured_traces(lab)
    });
}

fn observed_whole(trace: &Trace) -> anyhow::Result<()> {
    ensure!(
        trace.hops.iter().all(|hop| hop.state == HopState::Ok),
        "{}",
        hops_text(trace)
    );
    Ok(())
}

fn other_ways(lab: &Lab) -> anyhow::Result<()> {
    let (n1, client) = (lab.host("n1")?, lab.client()?);
    client.serve("outside", &["lab-tool", "serve", "--port", "81"])?;
    lab.host("n2")?.serve("host", &["lab-tool", "serve", "--port", "81"])?;
    n1.netctl(&format!(
        "service create solo --network app -- {} serve --port 80",
        n1.tool()
    ))?
    .ok()?;
    known(lab, "solo", 1)?;
    for (words, kind) in [
        ("t1 web.2", HopKind::Tunnel),
        ("n1/t1 tasks.web:80", HopKind::Tunnel),
        ("t1 n1:8080", HopKind::Port),
        ("t1 n2:8080", HopKind::Ingress),
        (&format!("n1 {}", lab.host("n2")?.at_v6(8080)), HopKind::Backend),
        ("n1 127.0.0.1:8080", HopKind::Tunnel),
        ("solo solo:80", HopKind::Vip),
        ("t1 n2:81", HopKind::Socket),
        (&format!("t1 {}", client.at(81)), HopKind::Forward),
    ] {
        for proto in ["tcp", "udp"] {
            let trace = trace_passes(n1, &format!("{words}/{proto}"))?;
            observed_whole(&trace)?;
            hop(&trace, kind)?;
        }
    }
    observed_whole(&real_client(lab, true)?)
}

fn every_scheduler(lab: &Lab) -> anyhow::Result<()> {
    let (n1, captures) = (lab.host("n1")?, Captures::start(lab)?);
    for lb in ["rr", "wrr", "lc", "wlc", "sh"] {
        n1.netctl(&format!("service update web --lb {lb}"))?.ok()?;
        for words in ["t1 web", "t1 web", "outside web/udp"] {
            captures.confirm(lab, &trace_passes(n1, words)?)?;
        }
    }
    Ok(())
}

fn masqueraded(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    n1.netctl("service update web --source-ip masquerade")?.ok()?;
    for trace in [
        trace_passes(n1, "outside web")?,
        trace_passes(n1, "outside web/udp")?,
        real_client(lab, false)?,
    ] {
        observed_whole(&trace)?;
        ensure!(
            hop(&trace, HopKind::Device)?
                .detail
                .contains(&format!("delivers {}:", n1.v4()))
        );
    }
    n1.netctl(&format!("service update web --allow-from {}/32", lab.client()?.v4()))?
        .ok()?;
    tests::trace_fails(
        n1,
        "outside web",
        (HopKind::Port, "n1", "not_allowed"),
        "--allow-from of web",
    )
}

/// The kernel forwards while netd is dead. The trace says which hops it could not observe.
fn without_a_daemon(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    lab.host("n2")?.kill_netd()?;
    lab.host("n3")?.kill_netd()?;
    let trace = trace(n1, "t1 web")?;
    ensure!(trace.outcome == TraceOutcome::Answered);
    ensure!(
        hop(&trace, HopKind::Backend)?.state == HopState::Ok
            && hop(&trace, HopKind::Device)?.state == HopState::Unknown
    );
    eventually("the taps to close", Duration::from_secs(10), || {
        Ok(n1.sh("cat /proc/net/packet")?.ok()?.stdout.lines().count() == 1)
    })?;
    Ok(())
}
