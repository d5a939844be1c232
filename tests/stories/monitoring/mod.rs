//! Traffic counters and metrics agree with the traffic that the story sends.

mod prometheus;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Host, Lab, eventually};
use model::api::{FlowCounts, FlowKey};
use serde_json::Value;
use tests::{
    SERVICE, all_answered, balanced_connections, by_ipvs, create_app_network, create_web, fetch_whole, flow_totals,
    in_lab, inspect_node, inspect_service, known, ping_from_foreign_source, start_tally, tally, vip_of,
};

const SOON: Duration = Duration::from_secs(40);
const LISTEN: &str = "127.0.0.1:9377";
const CONNECTIONS: &str = "netd_service_connections_total{service=\"web\"}";

/// Three nodes that measure every packet, with two tasks of `web` behind port 80.
fn with_web(name: &str, story: impl FnOnce(&Lab) -> anyhow::Result<()>) {
    in_lab(name, 3, |lab| {
        for node in lab.nodes() {
            let listen = if node.name() == "n3" { "[::]:9377" } else { LISTEN };
            node.configure(&format!("[metrics]\nlisten = \"{listen}\"\nsampling = 1\n"))?;
        }
        lab.form_cluster()?;
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        n1.attach("t1", "app", None)?;
        create_web(lab, "app", 2)?;
        n1.netctl("service publish web 80")?.ok()?;
        story(lab)
    });
}

#[test]
fn counters_equal_the_traffic() {
    with_web("flows", |lab| {
        connections_by_backend_and_ingress(lab).context("connections")?;
        bytes_of_a_download(lab).context("bytes")?;
        drops_have_reasons(lab).context("drops")?;
        a_broken_frame_is_counted(lab).context("the tunnel")?;
        metrics_are_served_and_listed(lab.host("n1")?).context("metrics")?;
        metrics_are_open_only_where_asked(lab).context("access to metrics")
    });
}

#[test]
#[ignore = "lane operations"]
fn counters_show_trouble_and_survive_it() {
    with_web("flows-trouble", |lab| {
        lost_replies_are_retransmissions(lab).context("lost replies")?;
        a_stalled_backend_drops(lab).context("a stalled backend")?;
        rates_are_live(lab).context("rates")?;
        netd_is_killed(lab).context("kill -9")?;
        metrics_outlast_backends(lab).context("removed backends")
    });
}

/// Waits until the sum of the chosen rows is right. Asks a worker.
fn counted(
    lab: &Lab,
    chosen: impl Fn(&FlowKey) -> bool,
    right: impl Fn(&FlowCounts<u64>) -> bool,
) -> anyhow::Result<()> {
    eventually("the counters", SOON, || {
        let rows = flow_totals(lab.host("n3")?, "")?;
        let mut sum = FlowCounts::default();
        rows.iter()
            .filter(|row| chosen(&row.key))
            .for_each(|row| sum += &row.counts);
        ensure!(right(&sum), "{sum:?} of {rows:?}");
        Ok(true)
    })
    .map(drop)
}

fn is_of(key: &FlowKey, service: &str) -> bool {
    key.service.as_ref().is_some_and(|name| name.as_str() == service)
}

fn scrape(host: &Host) -> anyhow::Result<String> {
    Ok(host.sh(&format!("curl -fsS http://{LISTEN}/metrics"))?.ok()?.stdout)
}

fn metric(host: &Host, series: &str) -> anyhow::Result<u64> {
    let text = scrape(host)?;
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(series)?.trim().parse().ok());
    value.with_context(|| format!("no {series} in:\n{text}"))
}

fn connections_by_backend_and_ingress(lab: &Lab) -> anyhow::Result<()> {
    let (n1, n2, client) = (lab.host("n1")?, lab.host("n2")?, lab.client()?);
    let vip = vip_of(n1, SERVICE)?.v4;
    let mut wanted = BTreeMap::<_, u64>::new();
    for (ingress, from, netns, to) in [
        ("n1", n1, Some("t1"), format!("{vip}:80")),
        ("n1", n1, Some("t1"), format!("{vip}:80 --udp --ports 21000-21009")),
        ("n2", client, None, n2.at(80)),
        ("n2", client, None, n2.at_v6(80)),
    ] {
        let ingress = inspect_node(n1, ingress)?.id;
        for (answer, n) in all_answered(from, netns, &format!("-n 10 --timeout-ms 10000 --to {to}"))?.answered {
            *wanted.entry((ingress, answer)).or_default() += n;
        }
    }
    for ((ingress, answer), n) in wanted {
        let is_it = |key: &FlowKey| {
            key.backend
                .as_ref()
                .is_some_and(|id| answer.contains(&format!("/{id}")))
        };
        counted(
            lab,
            |key| key.ingress == Some(ingress) && is_it(key),
            |sum| sum.connections == n,
        )?;
    }
    let table = n1.netctl("flows --total --service web --by service")?.ok()?.stdout;
    ensure!(table.split_whitespace().skip(6).take(2).eq(["web", "40"]), "{table}");
    ensure!(n1.netctl("flows --service wbe")?.all().contains("no service wbe"));
    Ok(())
}

fn bytes_of_a_download(lab: &Lab) -> anyhow::Result<()> {
    let n3 = lab.host("n3")?;
    fetch_whole(lab.client()?, None, &n3.at(80), 2_000_000)?;
    let ingress = Some(inspect_node(n3, "n3")?.id);
    counted(
        lab,
        |key| key.ingress == ingress,
        |sum| (2_000_000..3_000_000).contains(&sum.bytes_out) && (1..200_000).contains(&sum.bytes_in),
    )
}

fn refuse_a_connection(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    n1.netctl("service create empty --network app --replicas 0")?.ok()?;
    tally(n1, Some("t1"), &format!("--to {}:80 -n 1", vip_of(n1, "empty")?.v4)).map(drop)
}

fn drops_have_reasons(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    refuse_a_connection(lab)?;
    ping_from_foreign_source(n1, "t1", &vip_of(n1, SERVICE)?.v4.to_string(), 2)?;
    let table = n1.netctl("flows --drops --total --by ingress")?.ok()?.stdout;
    let lines: Vec<Vec<&str>> = table.lines().map(|line| line.split_whitespace().collect()).collect();
    let refusal = if by_ipvs() {
        ["-", "n1", "unreachable"]
    } else {
        ["empty", "n1", "no_backend"]
    };
    for wanted in [&refusal[..], &["-", "n1", "task_source_not_its_own", "2"]] {
        ensure!(
            lines.iter().any(|line| line.starts_with(wanted)),
            "{wanted:?}:\n{table}"
        );
    }
    Ok(())
}

fn a_broken_frame_is_counted(lab: &Lab) -> anyhow::Result<()> {
    let (n2, n3) = (lab.host("n2")?, lab.host("n3")?);
    let vni = inspect_service(n2, SERVICE)?.backends[0].vni.get();
    let frame = format!("08000000{vni:06x}000200000000010200000000020800{}", "00".repeat(46));
    n2.sh(&format!("lab-tool send --to {} --hex {frame} -n 3", n3.at(4789)))?
        .ok()?;
    let reason = if by_ipvs() {
        "inner_source_not_of_that_node"
    } else {
        "malformed"
    };
    counted(
        lab,
        |key| key.service.is_none(),
        |sum| sum.drops.get(reason) == Some(&3),
    )
}

fn metrics_are_served_and_listed(n1: &Host) -> anyhow::Result<()> {
    for (series, wanted) in [
        (CONNECTIONS, 20),
        ("netd_raft_is_leader", 1),
        ("netd_vip_backends{service=\"web\",state=\"ready\"}", 2),
        ("netd_drops_total{reason=\"task_source_not_its_own\"}", 2),
    ] {
        ensure!(metric(n1, series)? == wanted, "{series}: {}", scrape(n1)?);
    }
    ensure!(metric(n1, "netd_convergence_seconds_count")? > 0);
    let text = n1
        .sh("curl -fsS --unix-socket /run/netd/netd.sock http://netd/v1/metrics")?
        .ok()?
        .stdout;
    ensure!(text.contains(CONNECTIONS), "{text}");
    ensure!(text.contains("# TYPE netd_node_finding "), "{text}");
    let api = n1.sh(&format!("curl -si http://{LISTEN}/v1/status"))?.stdout;
    ensure!(api.starts_with("HTTP/1.1 404"), "{api}");
    let check = n1.sh("env NETD_METRICS__LISTEN=0.0.0.0:0 netd --check")?.all();
    ensure!(check.contains("has no port"), "{check}");
    Ok(())
}

fn metrics_are_open_only_where_asked(lab: &Lab) -> anyhow::Result<()> {
    let (n1, n3, client) = (lab.host("n1")?, lab.host("n3")?, lab.client()?);
    for (at, is_open) in [(n1.at(9377), false), (n3.at(9377), true), (n3.at_v6(9377), true)] {
        let answer = client.sh(&format!("curl -gfsS --noproxy * http://{at}/metrics"))?;
        ensure!(answer.ok().is_ok() == is_open, "{at}");
    }
    n1.netctl("service create monitor --network app --replicas 0 --read-metrics")?
        .ok()?;
    n1.attach("monitor", "app", Some("monitor"))?;
    let get = |netns, path: &str| {
        n1.sh_in(
            Some(netns),
            &format!("curl -fsS --noproxy * http://127.0.0.11:9377/{path}"),
        )?
        .ok()
    };
    eventually("the metrics of n2", SOON, || {
        Ok(get("monitor", "nodes/n2/metrics")?.stdout.contains("node=\"n2\""))
    })?;
    ensure!(get("t1", "targets").is_err() && get("monitor", "v1/status").is_err());
    n1.netctl("service update monitor -d --read-metrics=false")?.ok()?;
    eventually("the listener to close", SOON, || Ok(get("monitor", "targets").is_err())).map(drop)
}

fn lost_replies_are_retransmissions(lab: &Lab) -> anyhow::Result<()> {
    let client = lab.client()?;
    let rule = |verb: &str| {
        client
            .sh(&format!("iptables-legacy {verb} INPUT -p tcp --sport 80 -j DROP"))?
            .ok()
    };
    rule("-A")?;
    tally(
        client,
        None,
        &format!("--to {} -n 1 --timeout-ms 2500", lab.host("n2")?.at(80)),
    )?;
    rule("-D")?;
    counted(lab, |key| key.ingress.is_none(), |sum| sum.retransmissions > 0)?;
    counted(
        lab,
        |key| key.ingress.is_some(),
        |sum| sum.connections == 1 && (by_ipvs() || sum.retransmissions > 0),
    )
}

fn a_stalled_backend_drops(lab: &Lab) -> anyhow::Result<()> {
    const NEVER_ACCEPTS: &str = "import signal, socket\n\
        s = socket.create_server(('', 80), backlog=0)\nprint('ready', flush=True)\nsignal.pause()";
    let n1 = lab.host("n1")?;
    n1.netctl("service create stalled --network app --replicas 0")?.ok()?;
    let backend = n1.attach("stalled", "app", Some("stalled"))?;
    n1.serve_in_netns(&backend.netns, "stalled", &["python3", "-c", NEVER_ACCEPTS])?;
    known(lab, "stalled", 1)?;
    let to = vip_of(n1, "stalled")?.v4;
    tally(n1, Some("t1"), &format!("--to {to}:80 -n 4 --timeout-ms 200"))?;
    counted(
        lab,
        |key| is_of(key, "stalled") && key.backend.is_some(),
        |sum| sum.drops.contains_key("accept_queue_full"),
    )
}

fn rates_are_live(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let mut load = start_tally(
        lab.client()?,
        "load",
        &format!("--to {} --rate 20 --duration 60", n1.at(80)),
    )?;
    eventually("20 connections a second", SOON, || {
        let line: Value = n1
            .netctl("flows --service web --by service --count 1 -o json")?
            .json()?;
        let rate = line["rows"][0]["counts"]["connections"].as_f64();
        ensure!(rate.is_some_and(|rate| (16.0..24.0).contains(&rate)), "{line}");
        Ok(true)
    })?;
    let piped = n1.run(&["sh", "-c", "netctl flows | head -n 4"])?.ok()?.stdout;
    println!("{piped}");
    ensure!(piped.contains("per second\nSERVICE"), "{piped}");
    load.kill();
    Ok(())
}

/// The kernel counts on. Meanwhile another program takes the port of the metrics.
fn netd_is_killed(lab: &Lab) -> anyhow::Result<()> {
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    let ingress = Some(inspect_node(n1, "n2")?.id);
    n2.kill_netd()?;
    all_answered(lab.client()?, None, &format!("--to {} -n 5", n2.at(80)))?;
    let partial = n1.netctl("flows --total")?.ok()?;
    ensure!(
        partial.stderr.contains("n2") && partial.stdout.contains("web"),
        "{partial:?}"
    );
    let mut squatter = n2.spawn("squatter", &["lab-tool", "serve", "--port", "9377"])?;
    squatter.line("ready", SOON)?;
    n2.start_netd()?;
    counted(lab, |key| key.ingress == ingress, |sum| sum.connections == 1 + 5)?;
    ensure!(n2.netctl("status")?.all().contains("cannot serve metrics"));
    squatter.kill();
    eventually("the listener", SOON, || Ok(metric(n2, "netd_problems")? == 0))?;
    // IPVS may report the last five late.
    ensure!(metric(n2, CONNECTIONS)? <= if by_ipvs() { 5 } else { 0 });
    Ok(())
}

fn metrics_outlast_backends(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let before = metric(n1, CONNECTIONS)?;
    n1.netctl("endpoint rm stalled")?.ok()?;
    n1.netctl("service scale web=0")?.ok()?;
    eventually("the backends to go", SOON, || Ok(balanced_connections(n1)? == 0))?;
    ensure!(before > 0 && metric(n1, CONNECTIONS)? >= before);
    Ok(())
}
