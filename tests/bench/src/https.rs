//! `netd-proxy`, beside the same Caddy with a Caddyfile that keeps connections to the tasks' own addresses.

use std::path::Path;

use anyhow::{Context, ensure};
use lab::{Engine, Host, Lab, Options};
use model::https::DEFAULT_IMAGE;
use tests::https::{import_caddy, self_signed, set_names};
use xtask::engines;

use crate::Effort;
use crate::figure::Figure;

pub(super) fn run(programs: &Path, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    engines::ensure(&[Engine::of_environment()?])?;
    let lab = Lab::new("https", Options::new(3, 1, programs))?;
    tests::containers::form_docker_cluster(&lab, false)?;
    lab.nodes().iter().try_for_each(import_caddy)?;
    let (n1, client) = (lab.host("n1")?, lab.client()?);
    set_names(client, &format!("{} shop.test", n1.v4()))?;
    start_proxies(n1)?;
    let mut figures = Vec::new();
    for (metric, measure) in [
        ("requests", requests as fn(&Host, u16, u64) -> _),
        ("handshakes", handshakes),
    ] {
        let (mut rounds, seconds) = (Vec::new(), (2.0 * effort.seconds) as u64);
        for round in 1..=effort.rounds {
            let (own, other) = (measure(client, 443, seconds)?, measure(client, 444, seconds)?);
            eprintln!("{metric}, round {round}: netd {own:.0}/s, by hand {other:.0}/s");
            rounds.push((own, other));
        }
        figures.extend(Figure::from_rounds("https", metric, "caddy", "1/s", &rounds));
    }
    Ok(figures)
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
    let caddyfile = format!("shop.test {{\ntls /run/secrets/pem /run/secrets/pem\nreverse_proxy{tasks}\n}}");
    n1.script(r#"echo "$1" | netctl config create Caddyfile -"#, &[&caddyfile])?;
    let flags = "--constraint node.role==manager --publish 444:443 --secret pem --config Caddyfile";
    n1.netctl(&format!("{create} by-hand {flags} -- caddy run --config /Caddyfile"))?
        .ok()
        .map(drop)
}

/// On 64 connections that stay open.
fn requests(client: &Host, port: u16, seconds: u64) -> anyhow::Result<f64> {
    let report = client
        .sh(&format!("wrk -t1 -c64 -d{seconds} https://shop.test:{port}/"))?
        .ok()?
        .stdout;
    ensure!(
        !report.contains("Non-2xx") && !report.contains("Socket errors"),
        "{report}"
    );
    let rate = report.lines().find_map(|line| line.strip_prefix("Requests/sec:"));
    Ok(rate.context("wrk prints no rate")?.trim().parse()?)
}

/// Each request has a new connection, and resumes no session. 64 run at a time.
fn handshakes(client: &Host, port: u16, seconds: u64) -> anyhow::Result<f64> {
    let (count, began) = (500 * seconds, std::time::Instant::now());
    let flags = "--http1.1 --no-sessionid -H Connection:close --parallel --parallel-immediate --parallel-max 64";
    let output = client.sh(&format!(
        "curl -fsSk --no-progress-meter {flags} https://shop.test:{port}/[1-{count}]"
    ))?;
    ensure!(
        output.stdout.matches("hello").count() as u64 == count,
        "{:.1000}",
        output.stderr
    );
    Ok(count as f64 / began.elapsed().as_secs_f64())
}
