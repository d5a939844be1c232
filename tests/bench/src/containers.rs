//! `bench containers`: the time from a command to the first instruction of its containers, and memory per task.
//!
//! Swarm gets a lab of its own, because it uses the same ports as netd.
//!
//! `NETD_LAB_DOCKER=28` chooses the engine. The memory per task includes the one-time costs of each node's first task.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use lab::{Engine, Host, Lab, Options, resident, until};
use tests::containers::{form_docker_cluster, wait_for_containers};
use tests::known;
use tests::swarm::form_swarm;

use super::figure::Figure;
use super::{Effort, mib};
use xtask::ui::during;
use xtask::{engines, packages};

const BENCH: &str = "containers";
const MANY: u8 = 30;
/// Every container first creates a file, whose time is its start.
const COMMAND: [&str; 3] = [
    "sh",
    "-c",
    "read id </proc/sys/kernel/random/uuid; : >/marks/$id; exec httpd -f",
];

pub(super) fn run(programs: &Path, effort: Effort) -> anyhow::Result<Vec<Figure>> {
    let engine = Engine::of_environment()?;
    packages::ensure(packages::DOCKER)?;
    engines::ensure(&[engine])?;
    eprintln!("Docker {}", engine.name());
    let netd = Cluster::new("containers", programs)?;
    form_docker_cluster(&netd.lab, false)?;
    let mut figures = during("one task, beside docker run", || one_task(&netd, effort.rounds * 3))?;
    let swarm = Cluster::new("swarm", programs)?;
    form_swarm(&swarm.lab)?;
    swarm.run("docker network create -d overlay app")?;
    figures.extend(during("30 tasks, beside Swarm", || {
        many_tasks(&netd, &swarm, effort.rounds.min(3))
    })?);
    if !Path::new("/proc/net/ip_vs").exists() {
        eprintln!("this kernel has no IPVS: Swarm attached its tasks to an overlay, but balanced no virtual address");
    }
    Ok(figures)
}

pub(super) struct Cluster {
    pub(super) lab: Lab,
    /// The folder that all containers see as `/marks`.
    marks: PathBuf,
}

impl Cluster {
    pub(super) fn new(name: &str, programs: &Path) -> anyhow::Result<Cluster> {
        let lab = Lab::new(name, Options::new(3, 1, programs))?;
        let marks = lab.folder().join("marks");
        fs::create_dir(&marks)?;
        Ok(Cluster { lab, marks })
    }

    /// Runs `line` on the manager. The words FLAGS and COMMAND stand for what all contenders share.
    pub(super) fn run(&self, line: &str) -> anyhow::Result<()> {
        let mount = format!("type=bind,source={},target=/marks", self.marks.display());
        let words = line.split(' ').flat_map(|word| match word {
            "FLAGS" => vec!["-d", "--stop-signal", "SIGKILL", "--mount", &mount],
            "COMMAND" => COMMAND.to_vec(),
            _ => vec![word],
        });
        self.lab.host("n1")?.run(&words.collect::<Vec<_>>())?.ok().map(drop)
    }

    /// Milliseconds until the last of `count` containers has started.
    pub(super) fn time(&self, line: &str, count: u8) -> anyhow::Result<f64> {
        let begin = SystemTime::now();
        self.run(line)?;
        let (marks, _) = until(&format!("the containers of {line}"), Duration::from_secs(120), || {
            let marks: Vec<_> = fs::read_dir(&self.marks)?.flatten().collect();
            Ok((marks.len() == usize::from(count)).then_some(marks))
        })?;
        let mut last = begin;
        for mark in marks {
            last = last.max(mark.metadata()?.modified()?);
            fs::remove_file(mark.path())?;
        }
        Ok(last.duration_since(begin)?.as_secs_f64() * 1000.0)
    }

    /// Runs a command that removes all containers, and waits for that.
    pub(super) fn clear(&self, line: &str) -> anyhow::Result<()> {
        self.run(line)?;
        wait_for_containers(&self.lab, 0)
    }
}

/// `create` includes the check of the image, and `scale` does not.
fn one_task(netd: &Cluster, rounds: u32) -> anyhow::Result<Vec<Figure>> {
    let create =
        "netctl service create one FLAGS --network app --constraint node.hostname==n1 --image lab:1 -- COMMAND";
    let (mut created, mut scaled) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        let by_create = netd.time(create, 1)?;
        netd.clear("netctl service scale one=0")?;
        let plain = netd.time("docker run FLAGS --name plain --network none lab:1 COMMAND", 1)?;
        netd.clear("docker rm -f plain")?;
        let by_scale = netd.time("netctl service scale -d one=1", 1)?;
        netd.clear("netctl service rm one")?;
        created.push((by_create, plain));
        scaled.push((by_scale, plain));
    }
    let figure = |metric, rounds| Figure::of_costs(BENCH, metric, "docker run", "ms", rounds);
    Ok(figure("start_by_scale", &scaled)
        .into_iter()
        .chain(figure("start_by_create", &created))
        .collect())
}

fn many_tasks(netd: &Cluster, swarm: &Cluster, rounds: u32) -> anyhow::Result<Vec<Figure>> {
    let flags = format!("FLAGS --network app --replicas {MANY}");
    let of_netd = format!("netctl service create many {flags} --image lab:1 -- COMMAND");
    // Given a name, Swarm would ask a registry before each task.
    let of_swarm = format!(
        "docker service create --name many {flags} --no-resolve-image {} COMMAND",
        share_image(&swarm.lab)?
    );
    let (mut times, mut figures) = (Vec::new(), Vec::new());
    let before = memory(&netd.lab)?;
    for round in 0..rounds {
        let own = netd.time(&of_netd, MANY)?;
        known(&netd.lab, "many", MANY.into())?;
        // Later rounds reuse the memory that this one frees.
        if round == 0 {
            for ((metric, after), (_, before)) in memory(&netd.lab)?.into_iter().zip(before) {
                figures.push(Figure::own(BENCH, metric, "KiB", &[(after - before) / f64::from(MANY)]));
            }
        }
        netd.clear("netctl service rm many")?;
        times.push((own, swarm.time(&of_swarm, MANY)?));
        swarm.clear("docker service rm many")?;
    }
    figures.extend(Figure::of_costs(BENCH, "start_30", "swarm", "ms", &times));
    Ok(figures)
}

/// Copies the manager's image to all nodes, and returns its id.
fn share_image(lab: &Lab) -> anyhow::Result<String> {
    let (manager, file) = (lab.host("n1")?, lab.folder().join("image.tar"));
    manager.docker(&format!("save -o {} lab:1", file.display()))?.ok()?;
    for node in lab.nodes() {
        node.docker(&format!("load -i {}", file.display()))?.ok()?;
    }
    Ok(manager
        .docker("images -q --no-trunc lab:1")?
        .ok()?
        .stdout
        .trim()
        .to_owned())
}

/// Resident KiB of each daemon, summed over the nodes.
fn memory(lab: &Lab) -> anyhow::Result<[(&'static str, f64); 2]> {
    let sum = |pid: fn(&Host) -> anyhow::Result<u32>| -> anyhow::Result<f64> {
        lab.nodes()
            .iter()
            .map(|node| Ok(mib(resident(pid(node)?)?) * 1024.0))
            .sum()
    };
    Ok([
        ("netd_per_task", sum(Host::netd_pid)?),
        ("netd_run_per_task", sum(Host::runner_pid)?),
    ])
}
