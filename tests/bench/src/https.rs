//! `netd-proxy`, beside the same Caddy with a Caddyfile that keeps connections to the tasks' own addresses.
//!
//! Both log each request and count it. The Caddy by hand logs to a file in memory, which is its cheapest output. netd
//! does a part of that work in its daemon, which competes for the same cores.
//!
//! The two take eight turns in each round, with 64 open connections or a full handshake for each request. The client,
//! the proxy and three tasks share the cores, which probably hides a part of any difference.

use std::{path::Path, time::Duration};

use anyhow::{Context, ensure};
use lab::{Engine, Host, Lab, Options, eventually};
use model::https::DEFAULT_IMAGE;
use tests::https::{import_caddy, self_signed, set_names};
use xtask::engines;

use crate::Effort;
use crate::figure::Figure;

/// netd reads the access log four times a second.
const COUNT_TIMEOUT: Duration = Duration::from_secs(5);

/// The turns that each proxy takes in a round. Short ones meet the same noise of the machine.
const TURNS: u32 = 8;
/// wrk runs for whole seconds.
const TURN_SECONDS: u32 = 1;
const HANDSHAKES_PER_TURN: u64 = 500;

/// Loads a port for one turn.
type Measure = fn(&Host, u16) -> anyhow::Result<Load>;

struct Load {
    requests: u64,
    per_second: f64,
}

pub(super) fn run(programs: &Path, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    engines::ensure(&[Engine::of_environment()?])?;
    let lab = Lab::new("https", Options::new(3, 1, programs))?;
    tests::containers::form_docker_cluster(&lab, false)?;
    lab.nodes().iter().try_for_each(import_caddy)?;
    let (n1, client) = (lab.host("n1")?, lab.client()?);
    set_names(client, &format!("{} shop.test", n1.v4()))?;
    start_proxies(n1)?;
    let mut figures = Vec::new();
    let turns = if effort.quick { TURNS / 4 } else { TURNS };
    for (metric, measure) in [("requests", requests as Measure), ("handshakes", handshakes)] {
        let mut rounds = Vec::new();
        for round in 1..=effort.rounds {
            let (own, other) = measure_in_turns(n1, client, measure, turns)?;
            eprintln!("{metric}, round {round}: netd {own:.0}/s, by hand {other:.0}/s");
            rounds.push((own, other));
        }
        figures.extend(Figure::from_rounds("https", metric, "caddy", "1/s", &rounds));
    }
    Ok(figures)
}

/// Returns the mean rates of netd's proxy and of the one by hand.
fn measure_in_turns(node: &Host, client: &Host, measure: Measure, turns: u32) -> anyhow::Result<(f64, f64)> {
    let mut own_sum = 0.0;
    let mut other_sum = 0.0;
    for _ in 0..turns {
        let counted_before = counted_requests(node)?;
        let own = measure(client, 443)?;
        // A rate counts only if netd has kept up. The wait also keeps netd's work out of the other's turn.
        eventually("netd's count of all requests", COUNT_TIMEOUT, || {
            Ok(counted_requests(node)? >= counted_before + own.requests)
        })?;
        own_sum += own.per_second;
        other_sum += measure(client, 444)?.per_second;
    }
    Ok((own_sum / f64::from(turns), other_sum / f64::from(turns)))
}

fn start_proxies(n1: &Host) -> anyhow::Result<()> {
    let create = format!("service create --network app --image {DEFAULT_IMAGE}");
    n1.netctl(&format!(
        "{create} web --replicas 3 -- caddy respond --listen :8080 hello"
    ))?
    .ok()?;
    n1.script(
        "cat $1.pem $1.key | netctl secret create pem -",
        &[&self_signed(n1, "shop", "DNS:shop.test")?],
    )?;
    n1.netctl("service publish web https://shop.test=8080 --certificate pem")?
        .ok()?;
    let backends = tests::inspect_service(n1, "web")?.backends;
    let tasks: String = backends
        .iter()
        .filter_map(|backend| Some(format!(" {}:8080", backend.v4?)))
        .collect();
    let caddyfile = format!(
        "{{
            metrics {{
                per_host
            }}
        }}
        shop.test {{
            tls /run/secrets/pem /run/secrets/pem
            log {{
                output file /log/access.log {{
                    roll_size 4MiB
                    roll_keep 3
                    roll_uncompressed
                }}
            }}
            reverse_proxy{tasks}
        }}"
    );
    n1.script(r#"echo "$1" | netctl config create Caddyfile -"#, &[&caddyfile])?;
    let flags = "--constraint node.role==manager --publish 444:443 --secret pem --config Caddyfile \
                 --mount type=tmpfs,target=/log";
    n1.netctl(&format!("{create} by-hand {flags} -- caddy run --config /Caddyfile"))?
        .ok()
        .map(drop)
}

/// Returns the successful requests in the metrics of the proxy's node.
fn counted_requests(node: &Host) -> anyhow::Result<u64> {
    let scrape = "curl -fsS --unix-socket /run/netd/netd.sock http://netd/v1/metrics";
    let metrics = node.sh(scrape)?.ok()?.stdout;
    let series = r#"netd_https_requests_total{route="shop.test",service="web",status="2xx"} "#;
    let count = metrics.lines().find_map(|line| line.strip_prefix(series));
    Ok(count.context("netd does not count the route")?.parse()?)
}

/// On 64 connections that stay open.
fn requests(client: &Host, port: u16) -> anyhow::Result<Load> {
    let report = client
        .sh(&format!("wrk -t1 -c64 -d{TURN_SECONDS} https://shop.test:{port}/"))?
        .ok()?
        .stdout;
    ensure!(
        !report.contains("Non-2xx") && !report.contains("Socket errors"),
        "{report}"
    );
    let rate = report.lines().find_map(|line| line.strip_prefix("Requests/sec:"));
    let count = report.lines().find_map(|line| line.split_once(" requests in "));
    Ok(Load {
        requests: count.context("wrk prints no count")?.0.trim().parse()?,
        per_second: rate.context("wrk prints no rate")?.trim().parse()?,
    })
}

/// Each request has a new connection, and resumes no session. 64 run at a time.
fn handshakes(client: &Host, port: u16) -> anyhow::Result<Load> {
    let count = HANDSHAKES_PER_TURN;
    let began = std::time::Instant::now();
    let flags = "--http1.1 --no-sessionid -H Connection:close --parallel --parallel-immediate --parallel-max 64";
    let output = client.sh(&format!(
        "curl -fsSk --no-progress-meter {flags} https://shop.test:{port}/[1-{count}]"
    ))?;
    ensure!(
        output.stdout.matches("hello").count() as u64 == count,
        "{:.1000}",
        output.stderr
    );
    Ok(Load {
        requests: count,
        per_second: count as f64 / began.elapsed().as_secs_f64(),
    })
}
