//! `cargo xtask bench mesh`: a client outside through a published port of n1 to a backend on n2, and a task of n1 to
//! that backend and to VIPs.
//!
//! The loads are `short` (a new connection for each request), `requests` (on an open connection) and `bulk` (one
//! stream). Metrics without a prefix are those of the published port. `pair_` is from task to task, and `vip_local_`
//! and `vip_remote_` are to a VIP with its backend on the same node or on another.
//!
//! Everything runs on one CPU, because two would hide half of a path's cost. The contenders take ten turns in each
//! round. Most rounds then lie within 10 % of their median.

mod bridges;
mod nftables;
mod proxies;

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use lab::{Host, Lab, Options, eventually, traffic};
use tests::{all_answered, vip_of};

use super::figure::Figure;
use super::{Effort, direct};
use xtask::bench::Tunnel;
use xtask::{packages, ui};

/// Metric, `lab-tool load`'s word for it, unit.
pub(super) const METRICS: [(&str, &str, &str); 3] = [
    ("short", "short", "conn/s"),
    ("requests", "requests", "requests/s"),
    ("bulk", "bulk", "Gbit/s"),
];

/// Turns of each way in a round. A shared machine changes its speed within seconds, by more than the ways differ.
const TURNS: u8 = 10;

/// The namespace of n1 that is the client inside.
const TASK: &str = "task";

/// A lab whose client outside reaches a server.
pub(super) struct Side {
    pub(super) lab: Lab,
    /// The address that the client connects to.
    pub(super) target: String,
}

/// One of those that are measured in turns.
pub(super) struct Way<'l> {
    pub(super) name: &'static str,
    host: &'l Host,
    netns: Option<&'static str>,
    target: String,
}

impl Side {
    pub(super) fn way(&self, name: &'static str) -> anyhow::Result<Way<'_>> {
        Ok(Way {
            name,
            host: self.lab.client()?,
            netns: None,
            target: self.target.clone(),
        })
    }

    fn way_of_task(&self, name: &'static str, target: String) -> anyhow::Result<Way<'_>> {
        Ok(Way {
            name,
            host: self.lab.host("n1")?,
            netns: Some(TASK),
            target,
        })
    }
}

pub(super) fn run(programs: &Path, effort: Effort, baseline: bool) -> anyhow::Result<Vec<Figure>> {
    let by_hand = |name| direct::lab(name, programs, Tunnel::Plain).map(|(lab, target)| Side { lab, target });
    let direct = by_hand("bench-direct")?;
    if baseline {
        let second = by_hand("bench-second")?;
        return compare("", &[second.way("direct")?, direct.way("direct (itself)")?], effort);
    }
    packages::ensure(packages::MESH)?;
    let (own, nftables) = ui::during("labs with the same hops", || {
        Ok((netd("bench-netd", programs)?, nftables::side(programs)?))
    })?;
    let mut published = vec![own.way("netd")?, direct.way("direct")?, nftables.way("nftables")?];
    let ingress = direct.lab.host("n1")?;
    for (name, started) in [
        ("haproxy", proxies::haproxy(ingress, &direct.target)),
        ("nginx", proxies::nginx(ingress, &direct.target)),
    ] {
        match started {
            Ok(target) => published.push(Way {
                target,
                ..direct.way(name)?
            }),
            Err(e) => eprintln!("{name} is left out: {e:#}"),
        }
    }
    let mut figures = compare("", &published, effort)?;
    let [backend, remote_vip, local_vip] = add_tasks(&own.lab)?;
    for (prefix, target, contender) in [
        (
            "pair_",
            backend,
            direct.way_of_task("kernel-vxlan", bridges::join_tasks(&direct.lab)?)?,
        ),
        (
            "vip_local_",
            local_vip,
            nftables.way_of_task("nftables", nftables::LOCAL_VIP.into())?,
        ),
        (
            "vip_remote_",
            remote_vip,
            nftables.way_of_task("nftables", nftables::REMOTE_VIP.into())?,
        ),
    ] {
        figures.extend(compare(prefix, &[own.way_of_task("netd", target)?, contender], effort)?);
    }
    Ok(figures)
}

/// Compares the first way with each of the others.
fn compare(prefix: &str, ways: &[Way<'_>], effort: Effort) -> anyhow::Result<Vec<Figure>> {
    ways.iter().try_for_each(Way::answers)?;
    let mut figures = Vec::new();
    for (metric, load, unit) in METRICS {
        let metric = format!("{prefix}{metric}");
        let values = ui::during(&metric, || in_turns(ways, load, unit, effort, TURNS))?;
        for (way, other) in ways.iter().zip(&values).skip(1) {
            let rounds = Vec::from_iter(values[0].iter().copied().zip(other.iter().copied()));
            figures.extend(Figure::from_rounds("mesh", metric.clone(), way.name, unit, &rounds));
        }
    }
    Ok(figures)
}

/// The values of each way, one a round: the mean of its `turns`.
pub(super) fn in_turns(
    ways: &[Way<'_>],
    load: &str,
    unit: &str,
    effort: Effort,
    turns: u8,
) -> anyhow::Result<Vec<Vec<f64>>> {
    // Warm up caches, neighbours and the CPU's clock.
    for way in ways {
        way.measure(load, 0.3)?;
    }
    let share = 1.0 / f64::from(turns);
    let mut values = vec![vec![0.0; effort.rounds as usize]; ways.len()];
    for round in 0..effort.rounds as usize {
        for first in round..round + usize::from(turns) {
            // Rotate the order, so that drift favours no way.
            for at in (first..first + ways.len()).map(|at| at % ways.len()) {
                values[at][round] += share * ways[at].measure(load, share * effort.seconds)?;
            }
        }
        let each = ways
            .iter()
            .zip(&values)
            .map(|(way, v)| format!("{} {:.2}", way.name, v[round]));
        eprintln!("    {} {unit}", Vec::from_iter(each).join(", "));
    }
    Ok(values)
}

impl Way<'_> {
    pub(super) fn measure(&self, load: &str, seconds: f64) -> anyhow::Result<f64> {
        let line = format!("lab-tool load {load} --to {} --duration {seconds}", self.target);
        let figure: traffic::Figure = self.host.sh_in(self.netns, &line)?.json().context(self.name)?;
        // A failed connection costs its time limit: such a round is no measurement.
        let (failed, tried) = (figure.failed, figure.failed + figure.count);
        anyhow::ensure!(failed == 0, "{}: {failed} of {tried} tries failed", self.name);
        Ok(figure.per_second)
    }

    fn answers(&self) -> anyhow::Result<()> {
        let what = format!("{} to answer at {}", self.name, self.target);
        let ask = || {
            all_answered(
                self.host,
                self.netns,
                &format!("--to {} -n 3 --timeout-ms 300", self.target),
            )
        };
        eventually(&what, Duration::from_secs(10), || ask().map(|_| true)).map(drop)
    }
}

/// Two nodes with netd; the backend is a namespace on n2, published through n1.
pub(super) fn netd(name: &str, programs: &Path) -> anyhow::Result<Side> {
    let lab = Lab::new(name, Options::new(2, 1, programs))?;
    lab.form_cluster()?;
    let side = publish(lab)?;
    if !tests::by_ipvs() {
        side.way("netd")?.measure("short", 1.0)?;
        for node in side.lab.nodes() {
            let has_grown = || Ok(node.netd_log()?.contains("the eBPF maps have grown"));
            eventually("the maps of a node with traffic", Duration::from_secs(30), has_grown)?;
        }
    }
    Ok(side)
}

/// Gives a cluster a backend on n2, and waits until it answers through n1.
pub(super) fn publish(lab: Lab) -> anyhow::Result<Side> {
    let n1 = lab.host("n1")?;
    n1.netctl("network create bench --subnet 10.88.0.0/16")?.ok()?;
    serve(n1, lab.host("n2")?, "web")?;
    n1.netctl("service publish web 80")?.ok()?;
    let side = Side { target: n1.at(80), lab };
    side.way("netd")?.answers()?;
    Ok(side)
}

/// Creates a service with one backend on `node`.
fn serve(manager: &Host, node: &Host, service: &str) -> anyhow::Result<()> {
    manager
        .netctl(&format!("service create {service} --network bench --replicas 0"))?
        .ok()?;
    let backend = node.attach(&format!("{service}-backend"), "bench", Some(service))?;
    node.serve_in_netns(&backend.netns, service, &["lab-tool", "serve", "--port", "80"])
}

/// Adds [`TASK`] and two more backends. Returns the address of one on n2, and VIPs that lead to n2 and to n1.
fn add_tasks(lab: &Lab) -> anyhow::Result<[String; 3]> {
    let n1 = lab.host("n1")?;
    n1.attach(TASK, "bench", None)?;
    serve(n1, n1, "near")?;
    // Behind its VIP, a backend would meet the closed connections that the task has made to its own address.
    serve(n1, lab.host("n2")?, "peer")?;
    let address = || tests::resolve(n1, TASK, "tasks.peer");
    eventually("the name of peer", Duration::from_secs(10), || {
        Ok(!address()?.is_empty())
    })?;
    let backend = address()?.pop_first().context("peer has no task")?;
    let [remote, local] = [vip_of(n1, "web")?.v4, vip_of(n1, "near")?.v4];
    Ok([format!("{backend}:80"), format!("{remote}:80"), format!("{local}:80")])
}
