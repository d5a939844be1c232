//! `cargo xtask bench maps`: the memory of the eBPF maps and programs, and packets lost while they are replaced.

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use lab::{Host, Lab, Options};
use tests::costs::bpf_memory;
use tests::load::{Datagrams, Load};
use tests::{QueryLoad, create_app_network, create_web, map_size, restart_with_data_path_settings};

use super::{Effort, figure::Figure, mib};
use xtask::{packages, ui};

/// The example of crate `netd` that programs many services.
const LOAD: &str = "passes";

pub(super) fn run(programs: &Path, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    packages::ensure(packages::MAPS)?;
    let lab = Lab::new("bench-maps", Options::new(2, 1, programs))?;
    lab.nodes().iter().try_for_each(|node| node.use_data_path("ebpf"))?;
    lab.form_cluster()?;
    let n1 = lab.host("n1")?;
    create_app_network(n1)?;
    n1.attach("task", "app", None)?;
    create_web(&lab, "app", 2)?;
    n1.netctl("service update web --lb rr --publish-add 80 --publish-add 80/udp")?
        .ok()?;
    let mut figures = vec![memory(n1, "idle_mib")?];
    figures.extend(ui::during("restarts under load", || losses(&lab, effort))?);
    drop(lab);
    let services = if effort.quick { "1000" } else { "10000" };
    for lb in ["maglev", "rr"] {
        figures.push(ui::during(&format!("{services} services, {lb}"), || {
            many_services(programs, services, lb)
        })?);
    }
    Ok(figures)
}

/// Each replacement changes the size of the maps of flows, so it replaces them with the programs.
fn losses(lab: &Lab, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    let (n1, client) = (lab.host("n1")?, lab.client()?);
    let restarts = if effort.quick { 2 } else { 20 };
    let idle_flows = map_size(n1, "affinity")?;
    let queries = QueryLoad::start(n1, "task", &["web", "tasks.web"], "--rate 50000 --window 25")?;
    let datagrams = Datagrams::start(client, "datagrams", &n1.at(80), 1000, 30)?;
    let connections = Load::start_long(client, "maps", &n1.at_v6(80), 30)?;
    let nodes = || lab.nodes().iter().cycle().take(restarts);
    for node in nodes() {
        restart_with_data_path_settings(node, "")?;
    }
    let has_grown = || Ok(map_size(n1, "affinity")? > idle_flows);
    lab::eventually("the maps of flows to grow", Duration::from_secs(30), has_grown)?;
    let busy = memory(n1, "with_traffic_mib")?;
    for node in nodes() {
        let flows = if map_size(node, "affinity")? == 1 << 18 {
            1 << 19
        } else {
            1 << 18
        };
        restart_with_data_path_settings(node, &format!("flows = {flows}"))?;
        ensure!(map_size(node, "affinity")? == flows, "{} kept its maps", node.name());
    }
    let (datagrams, queries) = (datagrams.finish()?, queries.finish()?);
    connections.unharmed("restarts")?;
    let own = |metric: String, unit, value| Figure::own("maps", metric, unit, &[value]);
    let lost = format!("lost_in_{restarts}_kills_and_{restarts}_replacements");
    Ok(vec![
        busy,
        own(format!("datagrams_{lost}"), "datagrams", datagrams.errors() as f64),
        own("datagrams_meanwhile".into(), "datagrams", datagrams.tried as f64),
        own(format!("queries_{lost}"), "queries", queries.lost as f64),
        own(
            "rate_meanwhile".into(),
            "queries/s",
            queries.answered as f64 / queries.seconds,
        ),
    ])
}

/// Each has a published port and ten backends on other nodes. The node has no task and has seen no traffic.
fn many_services(programs: &Path, services: &str, lb: &str) -> anyhow::Result<Figure> {
    let lab = Lab::new("bench-services", Options::new(1, 0, programs))?;
    let host = lab.host("n1")?;
    let load = programs.join("examples").join(LOAD).display().to_string();
    let (folder, vtep) = (host.folder().display().to_string(), host.v4().to_string());
    let argv = [&*load, &folder, &vtep, services, "10", lb, "ebpf"];
    host.spawn(LOAD, &argv)?.wait(Duration::from_secs(600))?.ok()?;
    memory(host, &format!("{services}_services_{lb}_mib"))
}

fn memory(host: &Host, metric: &str) -> anyhow::Result<Figure> {
    Ok(Figure::own("maps", metric.to_owned(), "MiB", &[mib(bpf_memory(host)?)]))
}
