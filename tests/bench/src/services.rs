//! `cargo xtask bench services`: times each service command until it has taken effect, on three real daemons. Docker
//! Swarm is not run; its figures were recorded on a similar machine.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use lab::traffic::Tally;
use lab::{Host, Lab, Options, time_until};
use model::EndpointId;
use model::api::{ServiceView, TaskState};
use tests::{desired_tasks, running, start_steady, tally};

use super::Effort;
use super::figure::Figure;
use xtask::ui;

/// Metric, and what Docker Swarm 20.10 needed with three nodes in namespaces on such a machine, seconds.
const METRICS: [(&str, f64); 5] = [
    ("create_first_s", 1.24),
    ("plus30_s", 4.6),
    ("task_replaced_s", 5.8),
    ("node_replaced_s", 17.7),
    ("update6_s", 15.3),
];
/// Longest wait for anything here.
const LIMIT: Duration = Duration::from_secs(60);
/// How long connections are made while it is updated, seconds: Docker Swarm's update took 15 s.
const UPDATE_S: u32 = 20;

pub(super) fn run(programs: &Path, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    eprintln!("swarm: recorded figures of Docker 20.10, not measured here");
    let lab = ui::during("three nodes", || {
        let lab = Lab::new("bench-services", Options::new(3, 1, programs))?;
        lab.form_cluster()?;
        Ok(lab)
    })?;
    let mut taken: BTreeMap<&str, Vec<f64>> = BTreeMap::new();
    let mut lost = Vec::new();
    let mut publishing = Vec::new();
    for n in 1..=effort.rounds {
        let round = ui::during(&format!("round {n} of {}", effort.rounds), || round(&lab))?;
        let told: Vec<String> = round.seconds.iter().map(|(m, s)| format!("{m} {s:.3}")).collect();
        eprintln!("    {}, lost requests {}", told.join(", "), round.lost);
        for (metric, seconds) in round.seconds {
            taken.entry(metric).or_default().push(seconds);
        }
        lost.push(f64::from(round.lost));
        publishing.push(round.publishing);
    }
    let mut figures: Vec<Figure> = METRICS
        .iter()
        .filter_map(|(metric, swarm)| {
            let pairs: Vec<(f64, f64)> = taken.get(metric)?.iter().map(|own| (*own, *swarm)).collect();
            Figure::of_costs("services", *metric, "swarm", "s", &pairs)
        })
        .collect();
    figures.push(Figure::own("services", "lost_requests", "requests", &lost));
    figures.extend(Figure::of_costs(
        "services",
        "publish_20000_ports_s",
        "one port",
        "s",
        &publishing,
    ));
    Ok(figures)
}

struct Round {
    seconds: Vec<(&'static str, f64)>,
    /// Connections lost during the update and the scaling.
    lost: u32,
    /// Seconds to publish 20,000 ports, and one.
    publishing: (f64, f64),
}

/// Takes one service from creation to removal.
fn round(lab: &Lab) -> anyhow::Result<Round> {
    let (n1, client) = (lab.host("n1")?, lab.client()?);
    let mut seconds = Vec::new();
    let mut took = |metric, start: Instant| seconds.push((metric, start.elapsed().as_secs_f64()));

    let tool = n1.tool();
    let start = Instant::now();
    n1.netctl(&format!(
        "service create web --replicas 3 --publish 80 --detach -- {tool} serve --port 80"
    ))?
    .ok()?;
    let one = format!("--to {} -n 1 --timeout-ms 200", n1.at(80));
    time_until("the first answer", LIMIT, || Ok(tally(client, None, &one)?.ok() == 1))?;
    took("create_first_s", start);
    running(n1, 3)?;
    let publishing = (publish(n1, "10000-29999/udp")?, publish(n1, "10000:80/udp")?);

    let start = Instant::now();
    n1.netctl("service scale web=33 --detach")?.ok()?;
    running(n1, 33)?;
    took("plus30_s", start);

    n1.netctl("service scale web=6")?.ok()?;
    running(n1, 6)?;
    let start = kill_task(lab)?;
    took("task_replaced_s", start);

    let mut load = start_steady(client, "services-load", &n1.at(80), UPDATE_S)?;
    let start = Instant::now();
    n1.netctl("service update web --env ROUND=2 --update-parallelism 1 --timeout 2m")?
        .ok()?;
    running(n1, 6)?;
    took("update6_s", start);
    ensure!(
        start.elapsed() < Duration::from_secs(UPDATE_S.into()),
        "the update took longer than requests were made"
    );
    let tally: Tally = load.report(Duration::from_secs(60))?;
    ensure!(tally.tried > 0, "no request was made during the update");
    let lost = u32::try_from(tally.errors()).unwrap_or(u32::MAX);

    let start = Instant::now();
    let victim = lost_node(lab)?;
    took("node_replaced_s", start);
    victim.power_on()?;
    n1.sees_ready(3, Duration::from_secs(30))?;

    n1.netctl("service rm web")?.ok()?;
    time_until("no task to be left", LIMIT, || {
        let left: usize = lab
            .nodes()
            .iter()
            .map(|n| n.processes("lab-tool serve --port 80").map(|p| p.len()))
            .sum::<anyhow::Result<usize>>()?;
        Ok(left == 0)
    })?;
    Ok(Round {
        seconds,
        lost,
        publishing,
    })
}

/// Returns the seconds until all nodes have the ports, and withdraws them.
fn publish(manager: &Host, ports: &str) -> anyhow::Result<f64> {
    let start = Instant::now();
    manager
        .netctl(&format!("service update web --publish-add {ports}"))?
        .ok()?;
    let seconds = start.elapsed().as_secs_f64();
    manager.netctl(&format!("service unpublish web {ports}"))?.ok()?;
    Ok(seconds)
}

/// Kills one task, waits until its replacement takes new flows, and returns the time of the kill.
fn kill_task(lab: &Lab) -> anyhow::Result<Instant> {
    let n1 = lab.host("n1")?;
    let before = desired_tasks(n1)?;
    let task = before.first().context("no task")?;
    let host = lab.host(&task.hostname)?;
    // The nth process of a host is not the nth slot: whichever dies, one restart more is seen.
    let restarts: BTreeMap<EndpointId, u32> = before.iter().map(|t| (t.id.clone(), t.restarts)).collect();
    let pid = *host
        .processes("lab-tool serve --port 80")?
        .first()
        .context("a task without a process")?;
    let start = Instant::now();
    host.kill_process(pid)?;
    time_until("the task to be replaced", LIMIT, || {
        let now = desired_tasks(n1)?;
        let again = now
            .iter()
            .find(|t| t.restarts > restarts.get(&t.id).copied().unwrap_or(0) && t.state == TaskState::Running);
        let Some(again) = again else { return Ok(false) };
        let view: ServiceView = n1.netctl("service inspect web")?.json()?;
        Ok(view.backends.iter().any(|b| b.endpoint == again.id && b.in_use))
    })?;
    Ok(start)
}

/// Cuts the power of a node with tasks; returns once all six take new flows again, on the others.
fn lost_node(lab: &Lab) -> anyhow::Result<&Host> {
    let n1 = lab.host("n1")?;
    let victim = lab.host("n3")?;
    ensure!(
        desired_tasks(n1)?.iter().any(|t| t.hostname == "n3"),
        "no task is on n3: its loss would prove nothing"
    );
    victim.power_cut()?;
    time_until("all tasks elsewhere", LIMIT, || {
        let view: ServiceView = n1.netctl("service inspect web")?.json()?;
        let elsewhere = view.backends.iter().filter(|b| b.in_use && b.hostname != "n3");
        Ok(elsewhere.count() == 6)
    })?;
    Ok(victim)
}
