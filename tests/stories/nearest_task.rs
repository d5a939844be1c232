//! `--prefer`: new connections stay on the node or in the zone, and established ones stay where they are.

use std::{
    collections::BTreeSet,
    sync::atomic::{AtomicU16, Ordering},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use model::{
    api::{DoctorReport, DoctorVerdict},
    spec::Lb,
};
use tests::{all_answered, create_app_network, create_web, hops_text, in_cluster, trace_passes, vip_of};

const LIMIT: Duration = Duration::from_secs(60);

/// Asks on each of 9 connections to the address `$0`, and again once the file `$1` exists.
const HOLD: &str = r#"
    for fd in {11..19}; do eval "exec $fd<>/dev/tcp/$0/80"; done
    ask() { for fd in {11..19}; do echo WHO >&$fd; read -t 20 -u $fd who && echo $who; done; }
    before=$(ask); echo ready >&2
    until [ -e $1 ]; do sleep 0.2; done
    echo "$before"; [ "$(ask)" = "$before" ]
"#;

#[test]
fn new_connections_go_to_the_nearest_ready_task() {
    in_cluster("nearest", 3, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        create_web(lab, "app", 3)?;
        n1.attach("t1", "app", None)?;
        n1.netctl("node update n1 n2 --label-add zone=a")?.ok()?;
        update(n1, "--lb rr --publish-add 80 --publish-add 80/udp")?;
        eventually("all tasks to answer", LIMIT, || {
            answered_on(lab, &["n1", "n2", "n3"]).map(|()| true)
        })?;
        let over = lab.folder().join("over");
        let argv = ["bash", "-c", HOLD, &n1.v4().to_string(), &over.display().to_string()];
        let mut held = lab.client()?.spawn("held", &argv)?;
        held.line("ready", LIMIT)?;

        zones(lab).context("zones")?;
        for lb in Lb::ALL {
            update(n1, &format!("--prefer node --lb {lb}"))?;
            answered_on(lab, &["n1"]).context(lb)?;
        }
        away_and_back(lab).context("sticky clients")?;
        std::fs::write(over, "")?;
        let held = held.wait(LIMIT)?.ok().context("established connections")?;
        ensure!(held.stdout.contains("n3/"), "none was far: {held:?}");

        update(n1, "--prefer none --sticky none")?;
        answered_on(lab, &["n1", "n2", "n3"])?;
        refusals(n1)
    });
}

fn update(host: &Host, words: &str) -> Result<()> {
    host.netctl(&format!("service update web {words}"))?.ok().map(drop)
}

/// The nodes whose tasks answer new flows.
fn nodes_behind(client: &Host, netns: Option<&str>, to: &str) -> Result<BTreeSet<String>> {
    // A datagram from a used port would belong to an established flow.
    static NEXT_PORT: AtomicU16 = AtomicU16::new(10_000);
    let ports = NEXT_PORT.fetch_add(6, Ordering::Relaxed);
    let seen = all_answered(
        client,
        netns,
        &format!("--to {to} -n 6 --ports {ports}-{} --timeout-ms 5000", ports + 5),
    )?;
    Ok(seen.hosts().into_iter().map(str::to_owned).collect())
}

/// Checks the VIPs and the published ports of n1.
fn answered_on(lab: &Lab, expected: &[&str]) -> Result<()> {
    let n1 = lab.host("n1")?;
    let vip = vip_of(n1, "web")?;
    for (client, netns, to) in [
        (lab.client()?, None, n1.at(80)),
        (lab.client()?, None, n1.at_v6(80) + " --udp"),
        (n1, Some("t1"), format!("{}:80 --udp", vip.v4)),
        (n1, Some("t1"), format!("[{}]:80", vip.v6.context("no IPv6")?)),
    ] {
        let nodes = nodes_behind(client, netns, &to)?;
        ensure!(nodes.iter().eq(expected), "{to} leads to {nodes:?}, not {expected:?}");
    }
    Ok(())
}

fn zones(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    let behind_n3 = || nodes_behind(lab.client()?, None, &lab.host("n3")?.at(80));
    update(n1, "--prefer label:zone")?;
    answered_on(lab, &["n1", "n2"])?;
    let hops = hops_text(&trace_passes(n1, "t1 web:80")?);
    ensure!(hops.contains("of 3 in use; prefers label:zone (2 there)"), "{hops}");

    ensure!(behind_n3()?.len() == 3, "a node without the label prefers no task");
    let report: DoctorReport = serde_json::from_str(&n1.netctl("doctor -o json")?.stdout)?;
    let warnings = report
        .findings
        .iter()
        .filter(|f| f.check == "prefer" && f.verdict == DoctorVerdict::Warning);
    ensure!(warnings.map(|f| f.node.as_str()).eq(["n3"]), "{report:?}");
    n1.netctl("node label n3 zone=b")?.ok()?;
    eventually("n3 to stay in its zone", LIMIT, || Ok(behind_n3()?.iter().eq(["n3"]))).map(drop)
}

fn away_and_back(lab: &Lab) -> Result<()> {
    let n1 = lab.host("n1")?;
    update(n1, "--prefer node --prefer label:zone --lb rr --sticky source-ip")?;
    answered_on(lab, &["n1"])?;
    for (node, weight, nearest) in [("n1", 0, "n2"), ("n2", 0, "n3"), ("n2", 1, "n2"), ("n1", 1, "n1")] {
        n1.netctl(&format!("node label {node} netd.weight={weight}"))?.ok()?;
        eventually(&format!("the task on {nearest}"), LIMIT, || {
            answered_on(lab, &[nearest]).map(|()| true)
        })?;
    }
    Ok(())
}

fn refusals(n1: &Host) -> Result<()> {
    let many: String = (0..9).map(|n| format!(" --prefer label:l{n}")).collect();
    for (flags, text) in [
        ("--prefer zone", "label:NAME"),
        ("--prefer label:zone,node", "nearest first"),
        ("--prefer node --endpoint-mode dnsrr", "--endpoint-mode vip"),
        (many.trim(), "more than 8"),
    ] {
        let said = n1.netctl(&format!("service create bad {flags}"))?;
        ensure!(said.code == 2 && said.stderr.contains(text), "{flags}: {said:?}");
    }
    Ok(())
}
