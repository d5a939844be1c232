//! The checks of a cluster without faults: tasks, names and kernel equal the intent.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context, Result, ensure};
use lab::Host;
use model::api::{CustodyView, NodeHealth, ServiceView, Status, TaskState, TaskView};
use tests::{all_answered, attached, by_ipvs, map_size, resolve, tally};

use super::invariants::vips;
use super::judges::same;
use super::processes::{Task, running_tasks};
use super::storm::{Storm, get};
use super::workload::{ASKER, SERVERS, Workload};

/// Waits until the intended tasks run, and no node has a problem.
pub(super) fn settle(storm: &Storm, workload: &Workload) -> Result<()> {
    storm
        .retry("the tasks to equal the intent", || settled_tasks(storm, workload))
        .map(drop)
}

/// Waits until all checks pass in one round.
pub(super) fn equals_intent(storm: &Storm, workload: &Workload) -> Result<()> {
    let services: Vec<ServiceView> = storm.read("/v1/services")?;
    let found = services.iter().map(|service| service.name.as_str());
    same("acknowledged services", workload.names().chain([ASKER]), found)?;
    storm.retry("the cluster to equal the intent", || {
        let tasks = settled_tasks(storm, workload)?;
        let check = |host: &Host| {
            let node = Node::new(host, &tasks, &services)?;
            node.has_no_leftovers()?;
            node.resolves()?;
            node.forwards(storm)
        };
        std::thread::scope(|scope| {
            let threads = Vec::from_iter(
                storm
                    .lab
                    .nodes()
                    .iter()
                    .map(|host| (host, scope.spawn(move || check(host)))),
            );
            threads
                .into_iter()
                .try_for_each(|(host, thread)| thread.join().unwrap().with_context(|| format!("on {}", host.name())))
        })
    })?;
    storm.count(
        "check: a node's tasks, names and forwarding equal the intent",
        storm.lab.nodes().len() as u64,
    );
    storm.say("tasks, names and forwarding equal the intent");
    Ok(())
}

fn settled_tasks(storm: &Storm, workload: &Workload) -> Result<Vec<Task>> {
    let nodes = storm.lab.nodes();
    let tasks = Vec::from_iter(nodes.iter().flat_map(running_tasks));
    let mut wanted = vec![(ASKER, None); nodes.len()];
    for (name, server) in &workload.servers {
        wanted.extend((0..server.replicas).map(|_| (*name, Some(&server.release))));
    }
    same(
        "running releases",
        wanted,
        tasks.iter().map(|t| (t.service.as_str(), t.release.as_ref())),
    )?;

    let listed: Vec<TaskView> = get(storm.manager(), "/v1/tasks")?;
    let running = listed.iter().filter(|task| task.state == TaskState::Running);
    same(
        "tasks listed as running",
        tasks.iter().map(|task| (task.id.as_str(), &task.node, true)),
        running.map(|task| (task.id.as_str(), &task.hostname, task.desired)),
    )?;
    let custody: CustodyView = get(storm.manager(), "/v1/cluster/custody")?;
    ensure!(custody.ca.phase.is_none(), "the CA still rotates: {:?}", custody.ca);
    for host in nodes {
        is_well(&get(host, "/v1/status")?).with_context(|| format!("the status of {}", host.name()))?;
    }
    Ok(tasks)
}

fn is_well(status: &Status) -> Result<()> {
    ensure!(status.problems.is_empty(), "{:?}", status.problems);
    for node in &status.nodes {
        ensure!(node.health == NodeHealth::Ready && node.problems.is_empty(), "{node:?}");
    }
    for peer in status.encryption.iter().flat_map(|tunnel| &tunnel.peers) {
        ensure!(peer.reached, "{peer:?}");
    }
    for view in &status.services {
        let is_moving = view.service.rollout.as_ref().is_some_and(|rollout| rollout.is_moving());
        let is_stale = view.backends.iter().any(|backend| !backend.in_use);
        ensure!(
            view.ready + view.complete == view.wanted && !is_moving && !is_stale,
            "{view:?}"
        );
    }
    Ok(())
}

struct Node<'a> {
    host: &'a Host,
    /// The namespace of its task of [`ASKER`].
    netns: String,
    /// Those of all nodes.
    tasks: &'a [Task],
    services: &'a [ServiceView],
}

impl<'a> Node<'a> {
    fn new(host: &'a Host, tasks: &'a [Task], services: &'a [ServiceView]) -> Result<Node<'a>> {
        let asker = tasks
            .iter()
            .find(|task| task.service == ASKER && task.node == host.name());
        let netns = format!("/proc/{}/ns/net", asker.context("a node has no asker")?.pid);
        Ok(Node {
            host,
            netns,
            tasks,
            services,
        })
    }

    fn vips_of(&self, name: &str) -> Vec<IpAddr> {
        self.services
            .iter()
            .filter(|s| s.name.as_str() == name)
            .flat_map(vips)
            .collect()
    }

    fn has_no_leftovers(&self) -> Result<()> {
        let own = Vec::from_iter(self.tasks.iter().filter(|task| task.node == self.host.name()));
        let format = r#"{{.Label "netd.task"}}"#;
        let containers = self.host.run(&["docker", "ps", "-a", "--format", format])?.ok()?.stdout;
        let servers = own.iter().filter(|task| task.service != ASKER);
        same("containers", servers.map(|task| task.id.as_str()), containers.lines())?;
        let (namespaces, veths) = attached(self.host)?;
        // The asker has two networks.
        ensure!(
            (namespaces.len(), veths) == (own.len(), own.len() + 1),
            "{veths} veths and {namespaces:?} for {own:?}"
        );
        Ok(())
    }

    fn resolves(&self) -> Result<()> {
        for (name, ..) in SERVERS {
            let mut expected = self.vips_of(name);
            expected.extend(
                self.tasks
                    .iter()
                    .filter(|t| t.service == name)
                    .flat_map(|t| &t.addresses),
            );
            let questions = format!("{name} A {name} AAAA tasks.{name} A tasks.{name} AAAA");
            let found = resolve(self.host, &self.netns, &questions)?;
            same(&questions, expected.iter().map(IpAddr::to_string), found)?;
        }
        Ok(())
    }

    /// Each VIP and published port leads to all tasks of its service, and nowhere else.
    fn forwards(&self, storm: &Storm) -> Result<()> {
        let client = storm.lab.client()?;
        for (name, _, port) in SERVERS {
            let (vips, published) = (self.vips_of(name), self.host.at(port));
            if vips.is_empty() {
                let seen = tally(client, None, &format!("--to {published} -n 1"))?;
                ensure!(
                    seen.failed.contains_key("refused"),
                    "the closed port {published}: {seen}"
                );
                continue;
            }
            let from_task = |vip| (self.host, Some(&*self.netns), SocketAddr::new(vip, 80).to_string());
            for (host, netns, to) in vips.into_iter().map(from_task).chain([(client, None, published)]) {
                let seen = all_answered(host, netns, &format!("--to {to} -n 50 --rate 1000 --timeout-ms 2000"))?;
                same(
                    &format!("tasks behind {to}"),
                    self.tasks
                        .iter()
                        .filter(|t| t.service == name)
                        .map(|t| t.id.replace('.', "-")),
                    seen.answered
                        .keys()
                        .filter_map(|who| Some(who.split_once('/')?.0.to_owned())),
                )?;
            }
        }
        Ok(())
    }
}

/// Gives the eBPF maps of flows their full size. Otherwise a check's own traffic may make them grow during a restart.
pub(super) fn grow_maps(storm: &Storm) -> Result<()> {
    const IDLE_FLOWS: u64 = 32_768;
    if by_ipvs() {
        return Ok(());
    }
    storm.retry("the maps of flows to grow", || {
        let mut small = Vec::new();
        for host in storm.lab.nodes() {
            if map_size(host, "reverse")? <= IDLE_FLOWS {
                tally(
                    storm.lab.client()?,
                    None,
                    &format!("--to {} -n 300 --rate 1000", host.at(80)),
                )?;
                small.push(host.name());
            }
        }
        ensure!(small.is_empty(), "they are still small on {small:?}");
        Ok(())
    })
}

/// A new netd reads the whole kernel and plans from nothing. So it writes if any entry is stale or missing.
pub(super) fn restart_writes_nothing(storm: &Storm, host: &Host) -> Result<()> {
    host.stop_netd()?;
    host.start_netd()?;
    let writes = storm.retry("a restarted node to be well", || {
        let status: Status = get(host, "/v1/status")?;
        is_well(&status).map(|()| status.writes)
    })?;
    ensure!(
        writes.runs > 0 && writes.total == 0,
        "a new netd changed the kernel of {}: {writes:?}\n{}",
        host.name(),
        host.netd_log()?
    );
    storm.count("check: a new netd finds nothing to change in the kernel", 1);
    Ok(())
}
