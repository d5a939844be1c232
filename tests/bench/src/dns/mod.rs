//! `cargo xtask bench dns`: the cost of a name beside Knot, the delay of a change, and queries lost in restarts.

mod change;
mod cost;
mod knot;
mod probe;
mod spread;

use std::path::Path;

use lab::{Host, Lab, Options};
use tests::{QueryLoad, create_app_network, replace_name_program, upgrade_name_program};

use super::{Effort, figure::Figure};
use xtask::ui;

/// The namespace that sends the queries.
const CLIENT: &str = "client";

pub(super) fn run(programs: &Path, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    let mut figures = on_one_node(programs, effort)?;
    let label = format!("changes on {} nodes", spread::NODES);
    figures.extend(ui::during(&label, || spread::run(programs, effort))?);
    Ok(figures)
}

fn on_one_node(programs: &Path, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    let (kernel, user) = ui::during("two clusters", || {
        Ok((cluster(programs, "auto")?, cluster(programs, "off")?))
    })?;
    let (kernel, user) = (kernel.host("n1")?, user.host("n1")?);
    kernel.netctl("service create web --network app --replicas 0")?.ok()?;
    let mut figures = ui::during("changes", || change::run(kernel, effort))?;
    figures.extend(ui::during("restarts", || losses(kernel, effort))?);
    figures.extend(cost::run(kernel, user, effort)?);
    Ok(figures)
}

fn cluster(programs: &Path, kernel: &str) -> anyhow::Result<Lab> {
    let lab = Lab::new(&format!("bench-dns-{kernel}"), Options::new(1, 0, programs))?;
    let host = lab.host("n1")?;
    host.configure(&format!("[dns]\nkernel = \"{kernel}\""))?;
    lab.form_cluster()?;
    create_app_network(host)?;
    host.attach(CLIENT, "app", None)?;
    Ok(lab)
}

fn losses(host: &Host, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    let load = QueryLoad::start(host, CLIENT, &["web", "tasks.web"], "--rate 50000 --window 25")?;
    // Only netd answers this name.
    let probe = QueryLoad::start(host, CLIENT, &["localhost"], "--rate 500 --timeout-ms 10")?;
    let restarts = if effort.quick { 2 } else { 20 };
    for _ in 0..restarts {
        host.kill_netd()?;
        host.start_netd()?;
        // A pause ends only with an answer.
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    let pause = probe.finish()?.longest_pause;
    for _ in 0..restarts {
        replace_name_program(host, CLIENT)?;
    }
    upgrade_name_program(host, CLIENT)?;
    let report = load.finish()?;
    let metric = format!("lost_in_{restarts}_kills_{restarts}_replacements_1_upgrade");
    Ok(vec![
        Figure::own("dns", metric, "queries", &[report.lost as f64]),
        Figure::own(
            "dns",
            "rate_meanwhile",
            "queries/s",
            &[report.answered as f64 / report.seconds],
        ),
        Figure::own("dns", "longest_pause_of_user_space", "ms", &[pause * 1e3]),
    ])
}
