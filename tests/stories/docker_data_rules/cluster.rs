//! A cluster whose nodes crash and boot, and whose tasks report what they find in their directories.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use model::api::{ServiceView, TaskState, TaskView};
use model::reasons::TaskReason;
use tests::containers::wait_for_containers;
use tests::docker_api::{Tool, form_cluster, get};
use tests::managers::http;

pub(super) const LIMIT: Duration = Duration::from_secs(120);
pub(super) const VOLUMES: &str = "/run/docker-data/volumes";
/// Each node has its own directory here, for the sources of binds.
pub(super) const BINDS: &str = "/srv";

/// How the commands of two hints begin.
pub(super) const RELEASE: &str = "netctl volume release";
pub(super) const REMOVE: &str = "netctl service rm";

/// Gives a task the pipe `/reports/pipe`, which all nodes share. A pipe is writable through a read-only bind, and netd
/// does not take such a bind for data.
pub(super) const REPORTS_MOUNT: &str = "/run/reports:/reports:ro";

const MOUNT_DIRECTORIES: &str = "mkdir /run/reports $2/binds; mount --bind $1 /run/reports; mount --bind $2/binds $3";

pub(super) struct Cluster<'a> {
    pub(super) lab: &'a Lab,
    pub(super) manager: &'a Host,
}

impl<'a> Cluster<'a> {
    pub(super) fn form(lab: &'a Lab) -> Result<Self> {
        let reports = lab.folder().join("reports").display().to_string();
        let collect = "mkdir -m 755 $0; cd $0; mkfifo -m 666 pipe; touch lines; echo ready; exec cat <>pipe >>lines";
        lab.client()?.serve("reports", &["sh", "-ec", collect, &reports])?;
        for node in lab.nodes() {
            node.script(MOUNT_DIRECTORIES, &[&reports, &node.folder().to_string_lossy(), BINDS])?;
            start_plugins(lab, node)?;
        }

        form_cluster(lab)?;
        Ok(Cluster {
            lab,
            manager: lab.host("n1")?,
        })
    }

    /// Returns the output of a command that must succeed.
    pub(super) fn netctl(&self, line: &str) -> Result<String> {
        Ok(self.manager.netctl(line)?.ok()?.all())
    }

    /// The lines that tasks have written to the pipe, in order.
    pub(super) fn reports(&self) -> Result<Vec<String>> {
        let text = fs::read_to_string(self.lab.folder().join("reports/lines"))?;
        Ok(text.lines().map(str::to_owned).collect())
    }

    /// Reads the manager's socket, which is cheaper to poll than netctl.
    pub(super) fn get<T: serde::de::DeserializeOwned>(&self, path: &str) -> Result<T> {
        let (status, body) = http(&self.manager.socket(), "GET", path, None, "")?;
        ensure!(status == 200, "GET {path}: {status} {body}");
        Ok(serde_json::from_str(&body)?)
    }

    pub(super) fn desired_tasks(&self, service: &str) -> Result<Vec<TaskView>> {
        let mut tasks: Vec<TaskView> = self.get(&format!("/v1/services/{service}/tasks"))?;
        tasks.retain(|task| task.desired);
        Ok(tasks)
    }

    /// Waits until the running tasks of `service` are on exactly these nodes.
    pub(super) fn wait_until_running_on(&self, service: &str, nodes: &[&str]) -> Result<()> {
        eventually(&format!("{service} to run on {nodes:?}"), LIMIT, || {
            let tasks = self.desired_tasks(service)?;
            let running = tasks.iter().filter(|task| task.state == TaskState::Running);
            let mut found: Vec<&str> = running.map(|task| task.hostname.as_str()).collect();
            found.sort_unstable();
            ensure!(found == nodes, "{tasks:?}");
            Ok(true)
        })
        .map(drop)
    }

    pub(super) fn services(&self) -> Result<Vec<ServiceView>> {
        self.get("/v1/services")
    }

    /// Returns a service's tasks. Fails unless all of them run its newest specification, or have completed their job.
    pub(super) fn updated_tasks(&self, view: &ServiceView) -> Result<Vec<TaskView>> {
        let tasks = self.desired_tasks(view.name.as_str())?;
        let updated = tasks
            .iter()
            .filter(|task| task.state == TaskState::Running && task.generation == view.service.generation)
            .count();
        let wanted = view.wanted as usize;
        ensure!(
            updated + view.complete as usize == wanted && tasks.len() <= wanted,
            "{} is not updated: {:?}: {tasks:?}",
            view.name,
            view.why()
        );
        Ok(tasks)
    }

    /// The service and message of each task that a node or the leader holds back.
    pub(super) fn all_waits(&self) -> Result<Vec<(String, String)>> {
        let mut waits = Vec::new();
        for view in self.services()? {
            let mut tasks = self.desired_tasks(view.name.as_str())?;
            tasks.retain(|task| task.has_reason(TaskReason::AwaitsData));
            if tasks.is_empty() {
                waits.extend(
                    view.why()
                        .filter(|why| why.contains("waits"))
                        .map(|why| (view.name.to_string(), why)),
                );
            }
            waits.extend(tasks.into_iter().map(|task| (view.name.to_string(), task.message)));
        }
        Ok(waits)
    }

    /// The text of `netctl status`, without its line breaks.
    pub(super) fn status(&self) -> Result<String> {
        let output = self.manager.netctl("status")?.all();
        Ok(output.split_whitespace().collect::<Vec<_>>().join(" "))
    }

    pub(super) fn wait_for_status(&self, text: &str) -> Result<()> {
        eventually(&format!("the status to say {text:?}"), LIMIT, || {
            let status = self.status()?;
            ensure!(status.contains(text), "{status}");
            Ok(true)
        })
        .map(drop)
    }

    /// Types the command of `message` that begins with `start`.
    pub(super) fn follow_hint(&self, message: &str, start: &str) -> Result<()> {
        let command = find_command(message, start).with_context(|| format!("no `{start}` in: {message}"))?;
        println!("    $ {command}");
        self.manager.script(command, &[]).map(drop)
    }

    /// Removes all services, and their volumes, which take up the lab's memory.
    pub(super) fn reset(&self) -> Result<()> {
        for service in self.services()? {
            Tool::Docker
                .run(self.manager, &format!("service rm {}", service.name))?
                .ok()?;
        }
        self.netctl("node activate n1 n2 n3")?;
        wait_for_containers(self.lab, 0)?;

        for node in self.lab.nodes() {
            node.script("docker volume ls -q | xargs -r docker volume rm", &[])?;
        }
        Ok(())
    }

    /// Starts all daemons of a node that has crashed.
    pub(super) fn boot(&self, node: &Host) -> Result<()> {
        node.heal()?;
        node.begin_netd()?;
        eventually("netd to answer", LIMIT, || {
            Ok(http(&node.socket(), "GET", "/v1/status", None, "")?.0 == 200)
        })?;
        start_plugins(self.lab, node)?;
        node.start_docker_driver()?;
        node.start_docker()?;
        node.start_runner()?;
        node.start_docker_api()?;

        self.manager.sees_ready(self.lab.nodes().len(), LIMIT)?;
        get(node, "/info").map(drop)
    }
}

/// Starts two volume plug-ins. A volume whose name ends with `-shared` or `-local` gets the one of that name.
fn start_plugins(lab: &Lab, node: &Host) -> Result<()> {
    let script = include_str!("volume_plugin.py");
    for (name, folder, scope) in [("shared", lab.folder(), "global"), ("local", node.folder(), "local")] {
        let root = folder.join("plugin-volumes");
        let driver = format!("{name}-plugin");
        node.serve(
            &driver,
            &["python3", "-c", script, &driver, &root.to_string_lossy(), scope],
        )?;
    }
    Ok(())
}

pub(super) fn find_command<'a>(message: &'a str, start: &str) -> Option<&'a str> {
    message[message.find(start)?..].split(['`', ';', ',', '(', '\n']).next()
}
