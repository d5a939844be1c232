//! `bench verbs`: each verb of netctl and of `docker` that has a counterpart on Swarm, beside a real Swarm on engine 28.
//!
//! Both clusters have three nodes, and hold the same objects: first a usual number, then ten times as many. Three
//! clients take turns to run the life cycle in [`steps`]: `docker` on Swarm, `docker` on netd, and netctl. A figure is
//! the time of a step. Some steps have a second one, the CPU time of all daemons on all nodes, until a second
//! after the step. It lacks the programs that a daemon has run and that have ended. The worst ratios come first.

mod objects;
mod steps;

use std::{
    collections::BTreeMap,
    path::Path,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use lab::{Engine, Lab, Options};
use tests::{
    docker_api,
    swarm::{form_swarm, publish_image},
};
use xtask::{engines, packages, ui::during};

use self::steps::{STEPS, Step};
use crate::{Effort, figure::Figure, process::cpu_seconds};

/// The factors by which the usual numbers of objects are multiplied.
const SIZES: [usize; 2] = [1, 10];
/// Lets a cluster finish what a detached command has begun, so that the next step does not pay for it.
const PAUSE: Duration = Duration::from_millis(150);
const PAUSE_FOR_CPU: Duration = Duration::from_secs(1);
/// As on hosts behind a strict firewall. No verb should wait for a name.
const SILENT_RESOLVER: &str =
    "table inet resolver { chain input { type filter hook input priority 0; udp dport 53 drop; }; }";

struct Cluster {
    lab: Lab,
    /// Where `docker` finds the cluster.
    socket: &'static str,
    image: String,
}

/// What one step has cost, in milliseconds.
#[derive(Clone, Copy)]
struct Cost {
    elapsed: f64,
    cpu: f64,
}

pub(super) fn run(programs: &Path, effort: Effort) -> Result<Vec<Figure>> {
    packages::ensure(packages::DOCKER)?;
    engines::ensure(&Engine::ALL)?;
    let netd = Cluster::new("verbs-netd", programs, docker_api::SOCKET, docker_api::form_cluster)?;
    let swarm = Cluster::new("verbs-swarm", programs, "/run/docker.sock", form_swarm)?;

    let mut figures = Vec::new();
    let mut filled = 0;
    for size in SIZES {
        during(&format!("creating the objects of size {size}"), || {
            (filled..size).try_for_each(|batch| objects::add(&netd, batch).and_then(|()| objects::add(&swarm, batch)))
        })?;
        filled = size;
        figures.extend(compare(&netd, &swarm, size, effort.rounds)?);
    }
    figures.sort_by(|a, b| a.ratio.unwrap_or_default().total_cmp(&b.ratio.unwrap_or_default()));
    Ok(figures)
}

fn compare(netd: &Cluster, swarm: &Cluster, size: usize, rounds: u32) -> Result<Vec<Figure>> {
    // By the figure's name, with netd's and Swarm's value in each round.
    let mut pairs: BTreeMap<String, Vec<(f64, f64)>> = BTreeMap::new();
    for round in 0..rounds {
        let run_all = |cluster: &Cluster, client: &str, line_of: fn(&Step) -> Option<String>| {
            during(&format!("size {size}, round {round}: {client}"), || {
                let tag = format!("{client}{size}x{round}");
                let costs = STEPS
                    .iter()
                    .map(|step| line_of(step).map(|line| cluster.measure(step, &line, size, &tag)));
                costs.map(Option::transpose).collect::<Result<Vec<_>>>()
            })
        };
        let of_swarm = run_all(swarm, "swarm", Step::docker_line)?;
        let of_docker = run_all(netd, "docker", Step::docker_line)?;
        let of_netctl = run_all(netd, "netctl", Step::netctl_line)?;

        for (client, costs) in [("docker", of_docker), ("netctl", of_netctl)] {
            for ((step, own), other) in STEPS.iter().zip(costs).zip(&of_swarm) {
                let Some((own, other)) = own.zip(*other) else { continue };
                let name = format!("{client} {} x{size}", step.name);
                if step.counts_cpu {
                    pairs
                        .entry(format!("{name} CPU"))
                        .or_default()
                        .push((own.cpu, other.cpu));
                }
                pairs.entry(name).or_default().push((own.elapsed, other.elapsed));
            }
        }
    }

    let figures = pairs
        .into_iter()
        .filter_map(|(name, rounds)| Figure::of_costs("verbs", name, "swarm", "ms", &rounds));
    Ok(figures.collect())
}

impl Cluster {
    fn new(name: &str, programs: &Path, socket: &'static str, form: fn(&Lab) -> Result<()>) -> Result<Cluster> {
        let lab = Lab::new(name, Options::new(3, 1, programs))?;
        for node in lab.nodes() {
            node.install_docker(Engine::V28)?;
        }
        lab.switch().run(&["nft", SILENT_RESOLVER])?.ok()?;
        form(&lab)?;
        let image = publish_image(&lab)?;
        Ok(Cluster { lab, socket, image })
    }

    /// Runs a shell script on a node, with the variables that [`steps`] describes.
    fn run(&self, node: &str, script: &str, size: usize, tag: &str) -> Result<()> {
        let host = self.lab.host(node)?;
        let setup = format!(
            "export DOCKER_HOST=unix://{} IMAGE={} SIZE={size} TAG={tag} ADDRESS={} MANAGER={}; cd {}",
            self.socket,
            self.image,
            host.v4(),
            self.lab.host("n1")?.at(2377),
            self.lab.folder().display()
        );
        let ran = host.script(&format!("{setup}\n{script}"), &[]);
        ran.map(drop).with_context(|| format!("through {}", self.socket))
    }

    fn measure(&self, step: &Step, line: &str, size: usize, tag: &str) -> Result<Cost> {
        let cpu_before = self.cpu_by_process(step)?;
        let began = Instant::now();
        self.run(step.node, line, size, tag)?;
        let elapsed = began.elapsed();
        std::thread::sleep(if step.counts_cpu { PAUSE_FOR_CPU } else { PAUSE });

        let used = |(pid, seconds): (u32, f64)| seconds - cpu_before.get(&pid).unwrap_or(&0.0);
        let cpu: f64 = self.cpu_by_process(step)?.into_iter().map(used).sum();
        if let Some(afterwards) = step.afterwards {
            self.run("n1", afterwards, size, tag)?;
        }
        Ok(Cost {
            elapsed: elapsed.as_secs_f64() * 1000.0,
            // The kernel counts in ticks of 10 ms, and a ratio needs more than 0.
            cpu: (cpu * 1000.0).max(10.0),
        })
    }

    /// The CPU seconds of the nodes' processes, without those in containers. Empty unless the step counts them.
    fn cpu_by_process(&self, step: &Step) -> Result<BTreeMap<u32, f64>> {
        let mut seconds = BTreeMap::new();
        for node in self.lab.nodes().iter().filter(|_| step.counts_cpu) {
            // A process may end meanwhile.
            seconds.extend(
                node.processes("")?
                    .into_iter()
                    .filter_map(|pid| Some((pid, cpu_seconds(pid).ok()?))),
            );
        }
        Ok(seconds)
    }
}
