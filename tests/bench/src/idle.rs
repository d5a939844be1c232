//! `cargo xtask bench idle`: the CPU time of a lone manager whose tasks only listen, and of Traefik's poll.
//!
//! `--quick` watches for a minute at most, and so can miss the jobs that run every five minutes.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, ensure};
use hyper::Method;
use lab::{Host, Lab, Options, eventually};
use model::ServiceSpec;
use tests::{docker_api, inspect_service};
use xtask::ui;

use super::Effort;
use super::figure::Figure;
use super::process::cpu_seconds;
use super::socket::Socket;

/// Time for the work that follows a change.
const SETTLE: Duration = Duration::from_secs(15);
/// Tasks that start at once.
const BATCH: u32 = 50;
const SERVICES: usize = 2000;
const TASKS_EACH: usize = 10;

pub(super) fn run(programs: &Path, effort: Effort, only_poll: bool) -> anyhow::Result<Vec<Figure>> {
    let programs = std::env::var_os("NETD_BIN_DIR").map_or(programs.to_owned(), PathBuf::from);
    let mut figures = if only_poll {
        Vec::new()
    } else {
        quiet_tasks(&node(&programs)?, effort)?
    };
    figures.extend(quiet_services(&node(&programs)?, effort)?);
    Ok(figures)
}

fn node(programs: &Path) -> anyhow::Result<Lab> {
    let lab = Lab::new("bench-idle", Options::new(1, 0, programs))?;
    form_lone_node(&lab)?;
    Ok(lab)
}

pub(super) fn form_lone_node(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    n1.enter_cgroup()?;
    lab.form_cluster()?;
    n1.netctl("network create wide --subnet 10.192.0.0/14")?.ok().map(drop)
}

fn quiet_tasks(lab: &Lab, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    let n1 = lab.host("n1")?;
    let mut figures = vec![at_rest(n1, "cpu_0_tasks", effort.idle())?];
    let command = format!("{} serve --one-thread --port 80", n1.tool());
    n1.netctl(&format!("service create web --network wide --publish 80 -- {command}"))?
        .ok()?;
    // The slowest periodic jobs run every five minutes.
    let (most, seconds) = if effort.quick { (100, 60) } else { (1000, 300) };
    for tasks in (1..=most / BATCH).map(|batches| batches * BATCH) {
        ui::during(&format!("{tasks} tasks"), || scale(n1, tasks))?;
        if tasks == 100 || tasks == most {
            figures.push(at_rest(
                n1,
                &format!("cpu_{tasks}_tasks"),
                Duration::from_secs(seconds),
            )?);
            ensure!(backends_in_use(n1)? == tasks as usize, "not all tasks have lasted");
        }
    }
    Ok(figures)
}

fn scale(host: &Host, tasks: u32) -> anyhow::Result<()> {
    host.netctl(&format!("service scale web={tasks} --detach"))?.ok()?;
    let all_listen = || {
        sleep(Duration::from_secs(1));
        Ok(backends_in_use(host)? == tasks as usize)
    };
    eventually("all tasks to listen", Duration::from_secs(600), all_listen).map(drop)
}

fn backends_in_use(host: &Host) -> anyhow::Result<usize> {
    Ok(inspect_service(host, "web")?
        .backends
        .iter()
        .filter(|b| b.in_use)
        .count())
}

/// The share of a core that netd and netd-run take together.
fn at_rest(host: &Host, metric: &str, period: Duration) -> anyhow::Result<Figure> {
    let (netd, runner) = (host.netd_pid()?, host.runner_pid()?);
    sleep(SETTLE);
    let before = (cpu_seconds(netd)?, cpu_seconds(runner)?);
    sleep(period);
    let spent = [cpu_seconds(netd)? - before.0, cpu_seconds(runner)? - before.1];
    let [netd, runner] = spent.map(|seconds| seconds * 100.0 / period.as_secs_f64());
    eprintln!("    {metric}: netd {netd:.2} %, netd-run {runner:.2} %");
    Ok(Figure::own("idle", metric.to_owned(), "%", &[netd + runner]))
}

fn quiet_services(lab: &Lab, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    let n1 = lab.host("n1")?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    ui::during(&format!("{SERVICES} services"), || {
        runtime.block_on(create_services(n1))
    })?;
    // It watches every resource.
    n1.start_docker_api()?;
    let watched = at_rest(n1, "cpu_2000_services", effort.idle())?;
    let poll = || runtime.block_on(traefik_poll(n1));
    let first = Figure::own("idle", "traefik_first_poll_cpu", "ms", &[poll()?]);
    let polls: Vec<f64> = (0..effort.rounds).map(|_| poll()).collect::<anyhow::Result<_>>()?;
    Ok(vec![
        watched,
        first,
        Figure::own("idle", "traefik_poll_cpu", "ms", &polls),
    ])
}

async fn create_services(host: &Host) -> anyhow::Result<()> {
    let mut socket = Socket::connect(host).await?;
    let spec = ServiceSpec {
        networks: vec!["wide".parse()?],
        ..ServiceSpec::default()
    };
    let mut spec = serde_json::to_value(spec)?;
    (spec["run"]["image"], spec["replicas"]) = ("app".into(), TASKS_EACH.into());
    // The tasks stay pending, and are listed.
    spec["placement"]["constraints"] = serde_json::json!(["node.hostname==absent"]);
    // netd-run would refuse an image on a node without Docker.
    spec["runner"] = "none".into();
    for n in 0..SERVICES {
        socket
            .ask(Method::PUT, &format!("/v1/services/s{n}"), spec.to_string())
            .await?;
    }
    Ok(())
}

/// Lists services and networks, then the tasks of each. Returns the CPU milliseconds of netd and netd-docker-api.
async fn traefik_poll(host: &Host) -> anyhow::Result<f64> {
    let cpu = || anyhow::Ok(cpu_seconds(host.netd_pid()?)? + cpu_seconds(host.docker_api_pid()?)?);
    let before = cpu()?;
    let mut socket = Socket::connect_to(&host.path_from_outside(docker_api::SOCKET)).await?;
    let mut get = async |path: &str| socket.ask(Method::GET, &path.replace('"', "%22"), String::new()).await;
    let services: serde_json::Value = serde_json::from_slice(&get("/v1.24/services").await?)?;
    get(r#"/v1.24/networks?filters={"scope":["swarm"]}"#).await?;
    let services = services.as_array().context("the services are no list")?;
    ensure!(services.len() == SERVICES, "{} services are listed", services.len());
    for service in services {
        let filters = serde_json::json!({"service": [service["ID"]], "desired-state": ["running"]});
        let tasks: Vec<serde_json::Value> =
            serde_json::from_slice(&get(&format!("/v1.24/tasks?filters={filters}")).await?)?;
        ensure!(tasks.len() == TASKS_EACH, "{} tasks are listed", tasks.len());
    }
    Ok((cpu()? - before) * 1000.0)
}
