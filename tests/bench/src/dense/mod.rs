//! `cargo xtask bench dense`: what a task costs netd and netd-run on an empty node and on a full one, and a reboot.
//!
//! Each figure is the median of five samples. `--quick` takes two, and stops at 200 tasks. The reboot clears processes,
//! `/run` and the kernel's objects. Its clock stops when all backends are in use, and each must then answer.
//!
//! On a full node, no single cause dominates the cost. The kernel walks the entries of all namespaces to announce a
//! change over netlink, to list sockets and to find a sysctl. Some of netd's own lists grow with the node too.

mod backends;

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::ensure;
use lab::{Host, Lab, Options};
use xtask::bench::{Args, Layout};
use xtask::ui;

use self::backends::{EndpointWatch, LIMIT, wait_until_in_use};
use super::Effort;
use super::figure::Figure;
use super::idle::form_lone_node;
use super::process::cpu_seconds;

/// Tasks that start at once.
const BATCH: usize = 50;
/// The tasks of a service in [`Layout::Small`].
const SMALL_SERVICE: usize = 5;
/// Tasks that start one after the other, in each sample.
const SINGLES: usize = 10;
/// The pause after each of those, so that no two share a pass. On a full node, several still share a report to the
/// leader and a write of the task history. A longer pause would instead count more of that node's work at rest.
const SINGLES_PAUSE: Duration = Duration::from_millis(200);
/// Time for the reports and writes that follow a change.
const SETTLE: Duration = Duration::from_millis(1200);
/// The service whose tasks are measured.
const PROBE: &str = "probe";
/// Its published port. The other services have the following ones.
const PROBE_PORT: usize = 8000;

pub(super) fn run(programs: &Path, effort: Effort, args: &Args) -> anyhow::Result<Vec<Figure>> {
    let programs = std::env::var_os("NETD_BIN_DIR").map_or(programs.to_owned(), PathBuf::from);
    let is_counted = args.extra.lane.is_some();
    let mut figures = Vec::new();
    for datapath in &args.scale.datapaths {
        if datapath == "ipvs" && kernel::ipvs::Ipvs::open().is_err() {
            eprintln!("this kernel has no IPVS; try: cargo xtask bench dense --lane kernel61 --datapaths ipvs --quick");
            continue;
        }

        for &layout in &args.extra.layouts {
            let lab = Lab::new("bench-dense", Options::new(1, 0, &programs))?;
            lab.host("n1")?.use_data_path(datapath)?;
            form_lone_node(&lab)?;
            for mut figure in fill(&lab, layout, effort, is_counted).inspect_err(|_| eprintln!("{}", lab.tail(15)))? {
                figure.metric = format!("{datapath}_{}{}", metric_prefix(layout), figure.metric).into();
                if is_counted {
                    // An instruction takes a nanosecond there.
                    figure.unit = "million instructions".into();
                }
                figures.push(figure);
            }
        }
    }
    Ok(figures)
}

fn metric_prefix(layout: Layout) -> &'static str {
    match layout {
        Layout::Fifty => "",
        Layout::Small => "small_services_",
        Layout::One => "one_service_",
    }
}

/// Fills the node, and measures on the way. A guest that counts instructions leaves out the reboot, since its seconds
/// mean nothing.
fn fill(lab: &Lab, layout: Layout, effort: Effort, is_counted: bool) -> anyhow::Result<Vec<Figure>> {
    let (rebooted, most) = if effort.quick { (200, 200) } else { (500, 1000) };
    let n1 = lab.host("n1")?;
    create(n1, PROBE, PROBE_PORT, 0)?;

    let mut figures = Vec::new();
    let mut filling = 0.0;
    for tasks in (BATCH..=most).step_by(BATCH) {
        let before = cpu_ms(n1)?;
        ui::during(&format!("{tasks} tasks"), || add_batch(n1, layout, tasks))?;
        filling += cpu_ms(n1)? - before;

        if tasks == BATCH || tasks == most {
            let in_probe = if layout == Layout::One { tasks } else { 0 };
            figures.extend(ui::during(&format!("more tasks beside {tasks}"), || {
                more_tasks(n1, tasks, in_probe, effort)
            })?);
        }
        if tasks == rebooted && layout == Layout::Fifty && !is_counted {
            let seconds = ui::during("a reboot", || reboot(n1, tasks / BATCH))?;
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

/// Starts [`BATCH`] tasks, after which the node has `total`.
fn add_batch(host: &Host, layout: Layout, total: usize) -> anyhow::Result<()> {
    let service_size = match layout {
        Layout::Fifty => BATCH,
        Layout::Small => SMALL_SERVICE,
        Layout::One => {
            request_scale(host, total)?;
            return wait_until_in_use(host, PROBE, total);
        }
    };

    let mut new_services = (total - BATCH) / service_size + 1..=total / service_size;
    for n in new_services.clone() {
        create(host, &format!("s{n}"), PROBE_PORT + n, service_size)?;
    }
    new_services.try_for_each(|n| wait_until_in_use(host, &format!("s{n}"), service_size))
}

fn cpu_ms(host: &Host) -> anyhow::Result<f64> {
    Ok((cpu_seconds(host.netd_pid()?)? + cpu_seconds(host.runner_pid()?)?) * 1000.0)
}

fn create(host: &Host, name: &str, port: usize, tasks: usize) -> anyhow::Result<()> {
    let command = format!("{} serve --one-thread --port 80", host.tool());
    host.netctl(&format!(
        "service create {name} --detach --replicas {tasks} --network wide --publish {port}:80 -- {command}"
    ))?
    .ok()
    .map(drop)
}

fn request_scale(host: &Host, tasks: usize) -> anyhow::Result<()> {
    host.netctl(&format!("service scale {PROBE}={tasks} --detach"))?
        .ok()
        .map(drop)
}

/// The CPU time of scaling the probe service through `sizes`.
fn cost_of_scaling(host: &Host, watch: &mut EndpointWatch, sizes: &[usize]) -> anyhow::Result<f64> {
    let before = cpu_ms(host)?;
    for &tasks in sizes {
        request_scale(host, tasks)?;
        watch.wait_for(tasks)?;
        sleep(SINGLES_PAUSE);
    }
    sleep(SETTLE);
    let cost = cpu_ms(host)? - before;

    if let Some(&tasks) = sizes.last() {
        wait_until_in_use(host, PROBE, tasks)?;
    }
    Ok(cost)
}

/// Measures tasks that start and stop `beside` so many others, of which the probe service has `in_probe`.
fn more_tasks(host: &Host, beside: usize, in_probe: usize, effort: Effort) -> anyhow::Result<[Figure; 4]> {
    let mut watch = EndpointWatch::open(host, PROBE)?;
    let upwards = Vec::from_iter(in_probe + 1..=in_probe + SINGLES);
    let downwards = Vec::from_iter((in_probe..in_probe + SINGLES).rev());
    let steps = [
        ("start", vec![in_probe + BATCH], BATCH),
        ("stop", vec![in_probe], BATCH),
        ("single_start", upwards, SINGLES),
        ("single_stop", downwards, SINGLES),
    ];

    let mut samples = steps.clone().map(|(what, ..)| (what, Vec::new()));
    sleep(SETTLE);
    for _ in 0..effort.rounds {
        for ((_, sizes, tasks), (_, costs)) in steps.iter().zip(&mut samples) {
            costs.push(cost_of_scaling(host, &mut watch, sizes)? / *tasks as f64);
        }
    }
    Ok(samples.map(|(what, costs)| Figure::own("dense", format!("{what}_beside_{beside}"), "CPU ms", &costs)))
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
    (1..=services).try_for_each(|n| wait_until_in_use(host, &format!("s{n}"), BATCH))?;
    // The first answers may have come from the saved view.
    (1..=services).try_for_each(|n| wait_until_in_use(host, &format!("s{n}"), BATCH))?;
    let seconds = began.elapsed().as_secs_f64();
    // No request is repeated, so a backend that is in use too early fails the run.
    for port in (1..=services).rev().map(|n| (PROBE_PORT + n) as u16) {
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
