//! `cargo xtask bench dense`: what a task costs netd and netd-run on an empty node and on a full one, and a reboot.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::ensure;
use hyper::Method;
use lab::{Host, Lab, Options};
use serde_json::Value;
use xtask::bench::Args;
use xtask::ui;

use super::Effort;
use super::figure::Figure;
use super::idle::form_lone_node;
use super::process::cpu_seconds;
use super::socket::Socket;

/// The tasks of a service. They start at once.
const BATCH: usize = 50;
/// Tasks that start one after the other.
const SINGLES: usize = 10;
/// Time for the reports and writes that follow a change.
const SETTLE: Duration = Duration::from_millis(1200);
const POLL: Duration = Duration::from_millis(200);
const LIMIT: Duration = Duration::from_secs(900);

pub(super) fn run(programs: &Path, effort: Effort, args: &Args) -> anyhow::Result<Vec<Figure>> {
    let programs = std::env::var_os("NETD_BIN_DIR").map_or(programs.to_owned(), PathBuf::from);
    let is_counted = args.extra.lane.is_some();
    let mut figures = Vec::new();
    for datapath in &args.scale.datapaths {
        if datapath == "ipvs" && kernel::ipvs::Ipvs::open().is_err() {
            eprintln!("this kernel has no IPVS; try: cargo xtask bench dense --lane kernel61 --datapaths ipvs --quick");
            continue;
        }
        let lab = Lab::new("bench-dense", Options::new(1, 0, &programs))?;
        lab.host("n1")?.use_data_path(datapath)?;
        form_lone_node(&lab)?;
        for mut figure in fill(&lab, effort, is_counted).inspect_err(|_| eprintln!("{}", lab.tail(15)))? {
            figure.metric = format!("{datapath}_{}", figure.metric).into();
            if is_counted {
                // An instruction takes a nanosecond there.
                figure.unit = "million instructions".into();
            }
            figures.push(figure);
        }
    }
    Ok(figures)
}

/// A guest that counts instructions leaves out the reboot, since its seconds mean nothing.
fn fill(lab: &Lab, effort: Effort, is_counted: bool) -> anyhow::Result<Vec<Figure>> {
    let (rebooted, most) = if effort.quick { (200, 200) } else { (500, 1000) };
    let n1 = lab.host("n1")?;
    create(n1, "probe", 8000, 0)?;
    let (mut figures, mut filling) = (Vec::new(), 0.0);
    for services in 1..=most / BATCH {
        let tasks = services * BATCH;
        let before = cpu_ms(n1)?;
        ui::during(&format!("{tasks} tasks"), || {
            create(n1, &format!("s{services}"), 8000 + services, BATCH)
        })?;
        filling += cpu_ms(n1)? - before;
        if tasks == BATCH || tasks == most {
            figures.extend(ui::during(&format!("more tasks beside {tasks}"), || {
                more_tasks(n1, tasks, effort)
            })?);
        }
        if tasks == rebooted && !is_counted {
            let seconds = ui::during("a reboot", || reboot(n1, services))?;
            figures.push(Figure::own("dense", format!("reboot_with_{tasks}"), "s", &[seconds]));
        }
    }
    figures.push(Figure::own(
        "dense",
        format!("start_while_filling_to_{most}"),
        "CPU ms",
        &[filling / most as f64],
    ));
    Ok(figures)
}

fn cpu_ms(host: &Host) -> anyhow::Result<f64> {
    Ok((cpu_seconds(host.netd_pid()?)? + cpu_seconds(host.runner_pid()?)?) * 1000.0)
}

fn create(host: &Host, name: &str, port: usize, tasks: usize) -> anyhow::Result<()> {
    let command = format!("{} serve --one-thread --port 80", host.tool());
    host.netctl(&format!(
        "service create {name} --detach --replicas {tasks} --network wide --publish {port}:80 -- {command}"
    ))?
    .ok()?;
    wait_for(host, name, tasks)
}

/// Waits until the service has so many backends, all in use.
fn wait_for(host: &Host, name: &str, tasks: usize) -> anyhow::Result<()> {
    let began = Instant::now();
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(async {
            let mut socket = Socket::connect(host).await?;
            loop {
                let answer = socket
                    .ask(Method::GET, &format!("/v1/services/{name}"), String::new())
                    .await?;
                let service: Value = serde_json::from_slice(&answer)?;
                let backends = service["backends"].as_array().map_or(&[][..], Vec::as_slice);
                if backends.len() == tasks && backends.iter().all(|backend| backend["in_use"] == true) {
                    return Ok(());
                }
                ensure!(began.elapsed() < LIMIT, "{name} did not get {tasks} backends");
                sleep(POLL);
            }
        })
}

/// The CPU time of scaling the service `probe` through these sizes.
fn scale(host: &Host, sizes: impl IntoIterator<Item = usize>) -> anyhow::Result<f64> {
    let before = cpu_ms(host)?;
    for tasks in sizes {
        host.netctl(&format!("service scale probe={tasks} --detach"))?.ok()?;
        wait_for(host, "probe", tasks)?;
    }
    sleep(SETTLE);
    Ok(cpu_ms(host)? - before)
}

fn more_tasks(host: &Host, beside: usize, effort: Effort) -> anyhow::Result<[Figure; 3]> {
    let (mut starts, mut stops) = (Vec::new(), Vec::new());
    sleep(SETTLE);
    for _ in 0..effort.rounds {
        starts.push(scale(host, [BATCH])? / BATCH as f64);
        stops.push(scale(host, [0])? / BATCH as f64);
    }
    let singles = vec![scale(host, 1..=SINGLES)? / SINGLES as f64];
    scale(host, [0])?;
    Ok([("start", starts), ("stop", stops), ("single_start", singles)]
        .map(|(what, costs)| Figure::own("dense", format!("{what}_beside_{beside}"), "CPU ms", &costs)))
}

/// The seconds from the start of netd until all tasks serve.
fn reboot(host: &Host, services: usize) -> anyhow::Result<f64> {
    tests::reboot(host)?;
    // The kernel frees namespaces in the background, which a real reboot does not wait for.
    lab::eventually("the veths to go", LIMIT, || {
        Ok(!host.sh("ip link")?.ok()?.stdout.contains("alias netd:"))
    })?;
    let began = Instant::now();
    host.power_on()?;
    (1..=services).try_for_each(|n| wait_for(host, &format!("s{n}"), BATCH))?;
    // The first answers may have come from the saved view.
    (1..=services).try_for_each(|n| wait_for(host, &format!("s{n}"), BATCH))?;
    let seconds = began.elapsed().as_secs_f64();
    // No request is repeated, so a backend that is in use too early fails the run.
    for port in (1..=services).rev().map(|n| 8000 + n as u16) {
        let seen = tests::all_answered(
            host,
            None,
            &format!("--to {} -n {} --rate 1000", host.at(port), BATCH * 20),
        )?;
        ensure!(
            seen.answered.len() == BATCH,
            "not all tasks answer at port {port}: {seen}"
        );
    }
    Ok(seconds)
}
