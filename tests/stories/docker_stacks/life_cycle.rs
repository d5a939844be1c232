//! Takes each stack file through its life with the `docker` command, and prints a row for it.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use lab::{Host, Lab};
use serde_json::Value;
use tests::docker_api::{client, command, docker};

use super::adapt::{self, Stack, entries, strings};
use super::cluster::{self, list};

pub(crate) fn story(lab: &Lab) -> Result<()> {
    let image = &cluster::form(lab)?;
    let mut failures = Vec::new();
    println!("\n| file | services | deploy | scale | update | netctl deploy | remove | changed besides images |");
    println!("|---|---|---|---|---|---|---|---|");
    for file in adapt::files()? {
        let stack = &Stack::adapt(&file, lab.folder())?;
        let run = Run {
            lab,
            manager: lab.host("n1")?,
            stack,
            image,
        };
        let mut row = vec![stack.name.clone(), run.services().count().to_string()];
        if let Err(error) = run.live(&mut row) {
            failures.push(format!("{}: {error:#}", stack.name));
            eprintln!("{error:#}");
            row.resize(6, "FAILED".into());
        }
        run.remove()?;
        let changed = Vec::from_iter(stack.changed.iter().copied()).join(", ");
        println!("| {} | nothing left | {changed} |", row.join(" | "));
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

struct Run<'a> {
    lab: &'a Lab,
    manager: &'a Host,
    stack: &'a Stack,
    image: &'a str,
}

/// The replicas that a service has in the file, or after scaling. `None` for a global one.
fn replicas(service: &Value, scaled: bool) -> Option<u64> {
    let deploy = &service["deploy"];
    let count = deploy["replicas"].as_u64().unwrap_or(1);
    let most = deploy["placement"]["max_replicas_per_node"]
        .as_u64()
        .map(|each| each * 3);
    (deploy["mode"] != "global").then(|| match scaled {
        false => count,
        true if most == Some(count) => count - 1,
        true => count + 1,
    })
}

impl Run<'_> {
    fn live(&self, row: &mut Vec<String>) -> Result<()> {
        let docker = command(client()?)?;
        self.supply()?;
        self.deploy(&docker, 1, &[])?;
        row.push(format!("{} running", self.wait_for_tasks(1, false)?));
        self.scale()?;
        row.push(format!("{} running", self.wait_for_tasks(1, true)?));
        self.deploy(&docker, 2, &[])?;
        row.push(format!("{} on the new image", self.wait_for_tasks(2, false)?));
        let before = cluster::generations_and_containers(self.lab)?;
        self.deploy("netctl", 2, &["--detach"])?;
        let after = cluster::generations_and_containers(self.lab)?;
        ensure!(before == after, "netctl changed {before:?} to {after:?}");
        row.push("0 restarted".into());
        Ok(())
    }

    fn docker(&self, line: &str) -> Result<()> {
        docker(self.manager, line)?.ok().map(drop)
    }

    fn services(&self) -> impl Iterator<Item = (String, &Value)> {
        entries(&self.stack.long_form["services"]).map(|(key, service)| (format!("{}_{key}", self.stack.name), service))
    }

    /// Kinds and names.
    fn external_objects(&self) -> impl Iterator<Item = (&str, &str)> {
        ["network", "secret", "config"].into_iter().flat_map(|kind| {
            let external =
                entries(&self.stack.long_form[format!("{kind}s")]).filter(|(_, object)| object["external"] == true);
            external.filter_map(move |(_, object)| Some((kind, object["name"].as_str()?)))
        })
    }

    fn supply(&self) -> Result<()> {
        for (kind, name) in self.external_objects() {
            self.docker(&match kind {
                "network" => format!("network create -d overlay {name}"),
                _ => format!("{kind} create {name} {}", self.stack.original.display()),
            })?;
        }
        for node in self.lab.nodes() {
            for source in &self.stack.bind_sources {
                node.run(&["mkdir", "-p", source])?.ok()?;
            }
            for constraint in self
                .services()
                .flat_map(|(_, service)| strings(&service["deploy"]["placement"]["constraints"]))
            {
                if let Some((key, value)) = constraint
                    .strip_prefix("node.labels.")
                    .and_then(|label| label.split_once("=="))
                {
                    self.docker(&format!(
                        "node update --label-add {}={} {}",
                        key.trim(),
                        value.trim(),
                        node.name()
                    ))?;
                }
            }
        }
        Ok(())
    }

    fn deploy(&self, program: &str, tag: u8, flags: &[&str]) -> Result<()> {
        let file = self
            .stack
            .write(&format!("{}:{tag}", self.image))?
            .display()
            .to_string();
        let variables = Vec::from_iter(
            self.stack
                .variables
                .iter()
                .map(|(name, value)| format!("{name}={value}")),
        );
        let mut line = vec!["env"];
        line.extend(variables.iter().map(String::as_str).chain(program.split(' ')));
        line.extend(["stack", "deploy", "--with-registry-auth", "-c", &file, &self.stack.name]);
        line.extend(flags);
        self.manager.run(&line)?.ok().map(drop)
    }

    fn scale(&self) -> Result<()> {
        let mut counts = self
            .services()
            .filter_map(|(name, service)| Some((name, replicas(service, true)?)));
        counts.try_for_each(|(name, count)| self.docker(&format!("service scale --detach {name}={count}")))
    }

    /// Waits until every service runs its number of tasks with this tag, and no other container runs.
    fn wait_for_tasks(&self, tag: u8, scaled: bool) -> Result<usize> {
        let mut total = 0;
        cluster::wait_for("all tasks", || {
            // For a moment, the extra tasks of an update that starts first look like its result.
            for (name, _) in self.services() {
                let rollout = tests::inspect_service(self.manager, &name)?.service.rollout;
                ensure!(rollout.is_none_or(|r| r.surge.is_empty()), "{name} has extra tasks");
            }
            total = self.count_tasks(&format!("{}:{tag}@", self.image), scaled)?;
            let containers = cluster::running_containers(self.lab)?.len();
            ensure!(containers == total, "{containers} containers run for {total} tasks");
            Ok(())
        })?;
        Ok(total)
    }

    fn count_tasks(&self, image: &str, scaled: bool) -> Result<usize> {
        let (stored, tasks) = (
            list(self.manager, "/services?status=true")?,
            list(self.manager, "/tasks")?,
        );
        let is_current = |task: &&Value| {
            let has_image = strings(&task["Spec"]["ContainerSpec"]["Image"]).any(|its| its.starts_with(image));
            has_image && task["DesiredState"] == "running" && task["Status"]["State"] == "running"
        };
        let mut total = 0;
        for (name, service) in self.services() {
            let stored = stored
                .iter()
                .find(|stored| stored["Spec"]["Name"] == name)
                .unwrap_or(&Value::Null);
            let nodes = stored["ServiceStatus"]["DesiredTasks"].as_u64().unwrap_or(0).max(1);
            let wanted = replicas(service, scaled).unwrap_or(nodes);
            let own = tasks.iter().filter(|task| task["ServiceID"] == stored["ID"]);
            let running = own.clone().filter(is_current).count();
            let desired = own.clone().filter(|task| task["DesiredState"] == "running");
            let hosts = BTreeSet::from_iter(desired.clone().map(|task| task["NodeID"].as_str()));
            // An update that starts first has an extra task for a while.
            let no_extra =
                desired.count() == running && (replicas(service, scaled).is_some() || hosts.len() == running);
            let states = Value::from_iter(own.map(|task| task["Status"].clone()));
            ensure!(
                stored.is_object() && no_extra && running as u64 == wanted,
                "{name} runs {running} of {wanted}: {states}"
            );
            total += running;
        }
        Ok(total)
    }

    fn remove(&self) -> Result<()> {
        self.docker(&format!("stack rm {}", self.stack.name))?;
        for (kind, name) in self.external_objects() {
            self.docker(&format!("{kind} rm {name}"))?;
        }
        cluster::wait_until_empty(self.lab)
    }
}
