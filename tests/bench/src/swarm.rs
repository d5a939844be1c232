//! `bench swarm`: the same `docker` commands against netd and against a real Swarm, on engine 28.
//!
//! Both use host-mode ports and `dnsrr`, which Swarm can serve on a kernel without IPVS. Commands detach, since the
//! client's own wait of 5 s would hide the difference.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lab::{Engine, time_until};
use serde_json::json;
use tests::swarm::{form_swarm, publish_image};
use tests::{all_answered, docker_api};

use super::Effort;
use super::containers::Cluster;
use super::figure::Figure;
use xtask::ui::during;
use xtask::{engines, packages};

const LIMIT: Duration = Duration::from_secs(120);
const CREATE: &str = "service create FLAGS --with-registry-auth --network app --endpoint-mode dnsrr";
const SERVICES: usize = 1000;

pub(super) fn run(programs: &Path, effort: Effort) -> Result<Vec<Figure>> {
    packages::ensure(packages::DOCKER)?;
    // The registry comes with the older engine.
    engines::ensure(&Engine::ALL)?;
    let netd = Contender::new("docker-api", programs, docker_api::SOCKET, docker_api::form_cluster)?;
    let swarm = Contender::new("swarm", programs, "/run/docker.sock", form_swarm)?;
    let compare = |metric: &'static str, rounds: u32, measure: fn(&Contender) -> Result<f64>| {
        let turn = |round: u32| match round % 2 {
            0 => Ok((measure(&netd)?, measure(&swarm)?)),
            _ => measure(&swarm).and_then(|other| Ok((measure(&netd)?, other))),
        };
        let times = during(metric, || (0..rounds).map(turn).collect::<Result<Vec<_>>>())?;
        anyhow::Ok(Figure::of_costs("swarm", metric, "swarm", "ms", &times))
    };
    let long_rounds = if effort.quick { 1 } else { 3 };
    let mut figures = vec![
        compare("first_answer", effort.rounds, Contender::first_answer)?,
        compare("add_30_tasks", long_rounds, Contender::add_tasks)?,
        compare("update_6", long_rounds, Contender::update)?,
    ];
    during("creating 1,000 services", || netd.fill().and_then(|()| swarm.fill()))?;
    figures.push(compare("list_1000", effort.rounds * 4, Contender::list)?);
    Ok(figures.into_iter().flatten().collect())
}

struct Contender {
    cluster: Cluster,
    socket: &'static str,
    image: String,
}

impl Contender {
    fn new(name: &str, programs: &Path, socket: &'static str, form: fn(&lab::Lab) -> Result<()>) -> Result<Contender> {
        let cluster = Cluster::new(name, programs)?;
        for node in cluster.lab.nodes() {
            node.install_docker(Engine::V28)?;
        }
        form(&cluster.lab)?;
        let image = publish_image(&cluster.lab)?;
        let contender = Contender { cluster, socket, image };
        contender
            .cluster
            .run(&contender.docker("network create -d overlay app"))?;
        // A node's first container is slower than all later ones.
        contender.start(3)?;
        contender.remove()?;
        Ok(contender)
    }

    fn docker(&self, line: &str) -> String {
        format!("docker -H unix://{} {line}", self.socket)
    }

    /// Creates the service `web`, and waits until its manager counts all tasks as running.
    fn start(&self, replicas: u8) -> Result<()> {
        let create = format!("{CREATE} --name web --replicas {replicas} {} COMMAND", self.image);
        self.cluster.time(&self.docker(&create), replicas)?;
        let (manager, list) = (
            self.cluster.lab.host("n1")?,
            self.docker("service ls --format {{.Replicas}}"),
        );
        let all = format!("{replicas}/{replicas}");
        time_until("all tasks to run", LIMIT, || {
            Ok(manager.sh(&list)?.ok()?.stdout.trim() == all)
        })
        .map(drop)
    }

    fn remove(&self) -> Result<()> {
        self.cluster.clear(&self.docker("service rm web"))
    }

    /// Until a client outside the cluster has an answer from the task on a worker.
    fn first_answer(&self) -> Result<f64> {
        let lab = &self.cluster.lab;
        let place = "--constraint node.hostname==n2 -p mode=host,published=80,target=80";
        let request = format!("--to {} -n 1 --timeout-ms 50", lab.host("n2")?.at(80));
        let begin = Instant::now();
        self.cluster
            .run(&self.docker(&format!("{CREATE} --name web {place} {} lab-tool serve", self.image)))?;
        time_until("the first answer", LIMIT, || {
            all_answered(lab.client()?, None, &request).map(|_| true)
        })?;
        let took = begin.elapsed();
        self.remove().map(|()| took.as_secs_f64() * 1000.0)
    }

    /// Until the first instruction of the last new container.
    fn add_tasks(&self) -> Result<f64> {
        self.start(3)?;
        let took = self.cluster.time(&self.docker("service scale -d web=33"), 30)?;
        self.remove().map(|()| took)
    }

    /// Until the first instruction of the last replacement, with the default policy: one at a time, stop-first.
    fn update(&self) -> Result<f64> {
        self.start(6)?;
        let took = self
            .cluster
            .time(&self.docker("service update -d --env-add RELEASE=2 web"), 6)?;
        self.remove().map(|()| took)
    }

    /// Creates services without tasks, by one run of curl.
    fn fill(&self) -> Result<()> {
        let request = |number| {
            let task = json!({"ContainerSpec": {"Image": self.image}});
            let spec =
                json!({"Name": format!("s{number}"), "TaskTemplate": task, "Mode": {"Replicated": {"Replicas": 0}}});
            format!(
                "unix-socket {}\nurl http://docker/v1.44/services/create\njson {spec}\nfail-with-body\n",
                self.socket
            )
        };
        let file = self.cluster.lab.folder().join("services.curl");
        fs::write(&file, (0..SERVICES).map(request).collect::<Vec<_>>().join("next\n"))?;
        self.cluster
            .run(&format!("curl -sS --fail-early -K {}", file.display()))
    }

    fn list(&self) -> Result<f64> {
        let begin = Instant::now();
        let table = self
            .cluster
            .lab
            .host("n1")?
            .sh(&self.docker("service ls"))?
            .ok()?
            .stdout;
        let (took, lines) = (begin.elapsed(), table.lines().count());
        ensure!(lines == SERVICES + 1, "{} lists {lines} lines", self.socket);
        Ok(took.as_secs_f64() * 1000.0)
    }
}
