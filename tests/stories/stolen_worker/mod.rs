//! The guarantees of docs/reference/security.md for a confined worker. n3 is stolen, n2 is an honest worker.
//!
//! Each refused step also succeeds once: with more access, or with the keys of the node that has the right.

mod thief;
pub(crate) mod values;

use anyhow::{Result, ensure};
use lab::{Host, Lab, eventually};
use model::{
    NodeId,
    api::{TaskState, TaskStatus},
};
use netd_rpc::message::NodeReport;
use serde_json::{Value, json};
use tests::{
    create_app_network, in_cluster, inspect_node, inspect_service, known, managers::http, resolve, start_resolver,
    tasks_of, vip_of,
};
use thief::{SOON, Thief, node_row};

const HONEST: NodeId = NodeId(2);
const STOLEN: NodeId = NodeId(3);

/// `web` runs on n2 and `own` on n3, each with its secret.
fn with_two_services(name: &str, story: impl FnOnce(&Lab, [&Host; 3]) -> Result<()>) {
    in_cluster(name, 3, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        for (service, node) in [("web", "n2"), ("own", "n3")] {
            let script = "echo hush | netctl secret create $1 - && netctl service create $1 --network app --secret $1 \
                --alias $1-alias --hostname $1-host --constraint node.hostname==$2 -- $3 serve --port 80";
            n1.script(script, &[service, node, &n1.tool()])?.ok()?;
            known(lab, service, 1)?;
        }
        story(lab, [n1, lab.host("n2")?, lab.host("n3")?])
    });
}

/// A version of this release that no real node has, so that it identifies one row.
fn marked_version(mark: u8) -> String {
    format!("{}.{mark}", model::format::CURRENT)
}

/// Waits for no node, since n3 may have no netd.
fn set_access(manager: &Host, role: &str) -> Result<()> {
    manager
        .netctl(&format!("node update {STOLEN} --access {role} --detach"))?
        .ok()
        .map(drop)
}

fn refused(host: &Host, line: &str) -> Result<()> {
    let output = host.netctl(line)?;
    let hint = format!("netctl node update {} --access", host.name());
    ensure!(!output.success() && output.stderr.contains(&hint), "{line}: {output:?}");
    Ok(())
}

fn shows_version(host: &Host, node: NodeId, version: Option<&str>) -> Result<()> {
    eventually(&format!("the row {version:?} of {node}"), SOON, || {
        Ok(inspect_node(host, &node.to_string())?.version.as_deref() == version)
    })
    .map(drop)
}

#[test]
fn it_starts_no_task_elsewhere() {
    with_two_services("stolen-tasks", |_, [n1, n2, n3]| {
        let steps = [
            "exec web -- true",
            "service create planted --constraint node.role==manager -- sleep 600",
            "service scale web=2",
        ];
        steps.iter().try_for_each(|line| refused(n3, line))?;
        let thief = Thief::on(n3)?;
        ensure!(thief.open_runner(n1, NodeId(1))?.is_err());
        ensure!(thief.open_runner(n2, HONEST)?.is_err());

        set_access(n1, "operate")?;
        let shown: Value = n1.netctl("node inspect n3")?.json()?;
        ensure!(
            shown["access"] == json!({"role": "operate", "own": "operate", "confined": false}),
            "{shown}"
        );
        steps.iter().try_for_each(|line| n3.netctl(line)?.ok().map(drop))?;
        thief.open_runner(n1, NodeId(1))??;
        Thief::on(n1)?.open_runner(n2, HONEST)??;
        refused(n3, "node update n3 --access administer")?;
        refused(n2, "service rm planted")?;
        set_access(n1, "default")?;
        refused(n3, "service rm planted")
    });
}

#[test]
fn it_reads_no_secret_beyond_its_tasks() {
    with_two_services("stolen-secrets", |_, [n1, n2, n3]| {
        n1.script("echo hush | netctl config create note -", &[])?.ok()?;
        n3.netctl("service logs own")?.ok()?;
        let steps = [
            "service logs web",
            "config inspect note",
            "cluster token manager",
            "service create reader --secret web -d -- sleep 600",
        ];
        steps.iter().try_for_each(|line| refused(n3, line))?;
        let access_log = || Thief::on(n3)?.read_access_log(n1, NodeId(1));
        ensure!(access_log()? == 403, "{}", access_log()?);

        set_access(n1, "administer")?;
        ensure!(access_log()? == 200, "{}", access_log()?);
        steps.iter().try_for_each(|line| n3.netctl(line)?.ok().map(drop))?;
        set_access(n1, "read")?;

        n3.kill_netd()?;
        n2.kill_netd()?;
        for (host, service, status) in [(n3, "own", 200), (n3, "web", 404), (n2, "web", 200)] {
            let generation = inspect_service(n1, service)?.service.generation;
            let path = format!("/internal/task-files/{service}.1?generation={generation}");
            let answer = Thief::on(host)?.query(n1, NodeReport::default(), &path)?;
            ensure!(answer == status, "{} got {answer} for {path}", host.name());
        }

        // Under n2's name it would meet the constraint of `web`.
        let thief = Thief::on(n3)?;
        let mut renamed = node_row(n3, STOLEN, &marked_version(91));
        renamed.hostname = "n2".to_owned();
        thief.gossip(n1, &[(STOLEN, renamed)])?;
        shows_version(n1, STOLEN, Some(&marked_version(91)))?;
        for (access, name) in [("read", "n3"), ("operate", "n2")] {
            set_access(n1, access)?;
            thief.report(n1, NodeReport::default())?;
            ensure!(inspect_node(n1, "@3")?.hostname == name, "with {access}");
        }
        Ok(())
    });
}

#[test]
fn it_captures_no_name() {
    with_two_services("stolen-names", |lab, [n1, n2, n3]| {
        start_resolver(lab)?;
        n2.attach("asker", "app", None)?;
        let plain = n3.attach("plain", "app", None)?;
        let foreign = ["web-alias", "tasks.web-alias", "web-host", "www.example.org"];
        let body = json!({"aliases": ([&foreign[..], &["web", "guest", "later"]].concat())}).to_string();
        let announce = || http(&n3.socket(), "PUT", "/v1/endpoints/plain/aliases", None, &body).map(|answer| answer.0);
        ensure!(announce()? == 403);
        refused(
            n3,
            &format!(
                "endpoint add backend --netns {} --network app --service web",
                plain.netns
            ),
        )?;

        n3.ask_for_operate()?;
        ensure!(announce()? == 200);
        let backend = n3.attach("backend", "app", Some("web"))?;
        n3.serve_in_netns("backend", "backend", &["lab-tool", "serve", "--port", "80"])?;
        let is_captured = |name: &str, wanted: bool| {
            eventually(&format!("{name} to lead to n3: {wanted}"), SOON, || {
                let found = resolve(n2, "asker", name)?;
                ensure!(
                    found.iter().any(|line| line.parse::<std::net::IpAddr>().is_ok()),
                    "{found:?}"
                );
                Ok((found.contains(&plain.v4) || found.contains(&backend.v4)) == wanted)
            })
            .map(drop)
        };
        let names = || foreign.into_iter().chain(["tasks.web", "guest.app"]);
        names().try_for_each(|name| is_captured(name, true))?;

        // Its rows stay as they are, so only their readers can disregard them.
        n3.kill_netd()?;
        set_access(n1, "read")?;
        names().try_for_each(|name| is_captured(name, false))?;
        ensure!(inspect_service(n2, "web")?.ready == 1);
        ensure!(resolve(n2, "asker", "web")? == [vip_of(n1, "web")?.v4.to_string()].into());
        ensure!(resolve(n2, "asker", "own-host")? == resolve(n2, "asker", "tasks.own")?);
        for name in ["guest", "later"] {
            is_captured(name, true)?;
        }
        n1.netctl("service update web --alias later --detach")?.ok()?;
        is_captured("later", false)?;

        n3.start_netd()?;
        eventually("the manager to show what does not count", SOON, || {
            let problems = inspect_node(n1, "n3")?.problems.join("\n");
            ensure!(
                problems.contains("add a backend") && problems.contains("announce the name"),
                "{problems}"
            );
            Ok(true)
        })
        .map(drop)
    });
}

#[test]
fn it_invents_no_history() {
    with_two_services("stolen-history", |_, [n1, _, n3]| {
        let has_end = |service: &str| anyhow::Ok(tasks_of(n1, service)?.iter().any(|task| task.message == "invented"));
        // A slot that it has held counts, also for a manager that has restarted since.
        let file = n1.folder().join("state/held-slots.json");
        let write_fails = || anyhow::Ok(n1.netctl("status")?.all().contains("cannot write held-slots.json"));
        eventually("a folder in the note's place", SOON, || {
            let _ = std::fs::remove_file(&file);
            Ok(std::fs::create_dir(&file).is_ok())
        })?;
        n1.netctl("service scale own=2 --detach")?.ok()?;
        n1.netctl("service scale own=0")?.ok()?;
        eventually("status to name the failed write", SOON, write_fails)?;
        std::fs::remove_dir(&file)?;
        eventually("the manager's note", SOON, || {
            Ok(std::fs::read_to_string(&file)?.contains("\"own\"") && !write_fails()?)
        })?;
        n3.kill_netd()?;
        n1.kill_netd()?;
        n1.start_netd()?;
        let end = TaskStatus {
            message: "invented".to_owned(),
            at: std::time::UNIX_EPOCH.elapsed().unwrap().as_secs(),
            ..TaskStatus::of(TaskState::Failed)
        };
        let report = NodeReport {
            past: model::Map::from_iter([("web.1".parse()?, vec![end.clone()]), ("own.1".parse()?, vec![end])]),
            ..NodeReport::default()
        };
        for (access, counts) in [("read", false), ("operate", true)] {
            set_access(n1, access)?;
            Thief::on(n3)?.report(n1, report.clone())?;
            ensure!(
                [has_end("own")?, has_end("web")?] == [true, counts],
                "with {access}: {}",
                n1.netctl("task ls")?.all()
            );
        }
        Ok(())
    });
}

/// The story `encryption::senders` has the packets of tunnels.
#[test]
fn it_speaks_for_no_other_node() {
    in_cluster("stolen-rows", 3, |lab| {
        let [n1, n2, n3] = [lab.host("n1")?, lab.host("n2")?, lab.host("n3")?];
        n2.kill_netd()?;
        n3.kill_netd()?;
        let thief = Thief::on(n3)?;
        let forged = (HONEST, node_row(n2, HONEST, &marked_version(91)));
        thief.gossip(
            n1,
            &[forged.clone(), (STOLEN, node_row(n3, STOLEN, &marked_version(92)))],
        )?;
        shows_version(n1, STOLEN, Some(&marked_version(92)))?;
        ensure!(inspect_node(n1, "n2")?.version != Some(marked_version(91)));
        Thief::on(n2)?.gossip(n1, &[forged])?;
        shows_version(n1, HONEST, Some(&marked_version(91)))?;

        set_access(n1, "read")?;
        // Its own row, with the MAC by which the data paths know n2.
        thief.gossip(n1, &[(STOLEN, node_row(n3, HONEST, &marked_version(93)))])?;
        shows_version(n1, STOLEN, None)?;
        set_access(n1, "operate")?;
        shows_version(n1, STOLEN, Some(&marked_version(93)))
    });
}
