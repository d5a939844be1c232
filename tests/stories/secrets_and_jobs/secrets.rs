//! A secret's way from `netctl` on a worker to a task on another, and every place that it must not reach.

use std::{fs, os::unix::fs::MetadataExt};

use anyhow::{Context, ensure};
use lab::{DaemonOptions, Host, Lab, Options, eventually};
use model::api::{FileView, Payload, TaskFiles};
use serde_json::json;
use tests::{
    in_lab_with, inspect_service,
    managers::{SETTLED, http},
};

use super::refused;

const PASSWORD: &str = "correct-horse-battery-staple-1";
const ROTATED: &str = "correct-horse-battery-staple-2";
const TASK: &str = "sleep 7654321";
const TMPFS: &str = "/run/netd-run/secrets";

#[test]
fn secrets_reach_their_tasks_and_nothing_else() {
    let daemon = DaemonOptions {
        level: Some("debug".into()),
        ..DaemonOptions::default()
    };
    in_lab_with(
        "secrets",
        Options {
            nodes: 3,
            daemon,
            ..Options::default()
        },
        |lab| {
            lab.form_cluster()?;
            lab.trust_workers()?;
            let (manager, home, other) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?);
            manager.netctl("cluster update snapshot-interval=10")?.ok()?;
            store(other).context("storing")?;
            bad_input(other).context("bad input")?;
            deliver(home, other).context("delivery")?;
            restart_without_managers(manager, home).context("without managers")?;
            start_waits_for_a_manager(manager, home).context("waiting for a manager")?;
            rotate(manager, home).context("rotation")?;
            nothing_leaks(lab).context("leaks")?;
            remove_behind_the_runner(manager, home).context("removal")
        },
    );
}

fn create(host: &Host, words: &str, content: &str) -> anyhow::Result<()> {
    host.run(&["sh", "-c", &format!("printf %s \"$0\" | netctl {words} -"), content])?
        .ok()
        .map(drop)
}

fn call(host: &Host, method: &str, path: &str, body: &str, status: u16) -> anyhow::Result<String> {
    let (got, answer) = http(&host.socket(), method, path, None, body)?;
    ensure!(got == status, "{method} {path}: {got} {answer:.300}");
    Ok(answer)
}

fn body(data: impl Into<Vec<u8>>) -> String {
    json!({ "data": Payload(data.into()) }).to_string()
}

fn task_pid(host: &Host) -> anyhow::Result<u32> {
    host.processes(TASK)?.pop().context("no task")
}

fn inside(host: &Host, path: &str) -> anyhow::Result<String> {
    Ok(format!("/proc/{}/root{path}", task_pid(host)?))
}

fn read(host: &Host, path: &str) -> anyhow::Result<String> {
    fs::read_to_string(inside(host, path)?).context(path.to_owned())
}

fn store(worker: &Host) -> anyhow::Result<()> {
    create(worker, "secret create --label tier=db db_password", PASSWORD)?;
    create(worker, "secret create db_password.2", ROTATED)?;
    let template = r#"{{.Task.Name}}@{{.Node.Hostname}} {{env "WHO"}}:{{secret "db_password"}}"#;
    create(worker, "config create --template-driver golang db.conf", template)?;
    call(worker, "PUT", "/v1/configs/large", &body(vec![b'x'; 1_023_999]), 200)?;
    call(worker, "PUT", "/v1/secrets/db_password.2", &body(ROTATED), 200)?;
    call(
        worker,
        "PATCH",
        "/v1/secrets/db_password.2",
        r#"{"labels":{"tier":"new"}}"#,
        200,
    )?;
    for (query, name) in [
        ("limit=1", "db_password"),
        ("after=db_password", "db_password.2"),
        ("label=tier=new", "db_password.2"),
    ] {
        let list: Vec<FileView> =
            serde_json::from_str(&call(worker, "GET", &format!("/v1/secrets?{query}"), "", 200)?)?;
        ensure!(
            list.len() == 1 && list[0].name == name && list[0].data.is_none(),
            "{query}: {list:?}"
        );
    }
    ensure!(
        worker
            .netctl("secret inspect db_password")?
            .json::<FileView>()?
            .data
            .is_none()
    );
    ensure!(worker.netctl("config inspect db.conf")?.json::<FileView>()?.data == Some(Payload(template.into())));
    Ok(())
}

fn bad_input(worker: &Host) -> anyhow::Result<()> {
    let bad_template = Payload(["{{", PASSWORD].concat().into());
    for (sent, status) in [
        (body(PASSWORD), 409),
        (body(""), 400),
        (body(vec![0; 512_000]), 400),
        (PASSWORD.to_owned(), 400),
        (json!(PASSWORD).to_string(), 400),
        (json!({ "data": PASSWORD }).to_string(), 400),
        (json!({ "data": bad_template, "template": true }).to_string(), 400),
    ] {
        let answer = call(worker, "PUT", "/v1/secrets/db_password.2", &sent, status)?;
        ensure!(!answer.contains("horse"), "{answer}");
    }
    refused(worker, "config create endless /dev/zero", "too large")?;
    refused(worker, "service create db --secret absent -- true", "no secret absent")?;
    refused(
        worker,
        "service create db --config db.conf -- true",
        "that the service does not have",
    )
}

fn deliver(home: &Host, other: &Host) -> anyhow::Result<()> {
    other
        .netctl(&format!(
            "service create db --constraint node.hostname==n2 --update-monitor 0s --env WHO=u{{{{.Slot}}}} \
         --secret source=db_password,uid=70,gid=71,mode=0440 --config source=db.conf,target=/run/db/db.conf \
         --config source=large,target=run/db/large -- {TASK}"
        ))?
        .ok()?;
    let secret = inside(home, "/run/secrets/db_password")?;
    let file = fs::metadata(&secret)?;
    ensure!((file.uid(), file.gid(), file.mode() & 0o777) == (70, 71, 0o440));
    ensure!(fs::read_to_string(&secret)? == PASSWORD && fs::write(&secret, "x").is_err());
    ensure!(read(home, "/run/db/db.conf")? == format!("db.1@n2 u1:{PASSWORD}"));
    ensure!(read(home, "/run/db/large")?.len() == 1_023_999);
    ensure!(home.sh(&format!("stat -f -c %T {TMPFS}"))?.stdout.trim() == "tmpfs");
    ensure!(
        !home
            .sh(&format!("setpriv --reuid 70 --regid 71 --clear-groups ls {TMPFS}"))?
            .success()
    );

    let query = format!("generation={}", inspect_service(other, "db")?.service.generation);
    let path = format!("/v1/tasks/db.1/files?{query}");
    let fetched: TaskFiles = serde_json::from_str(&call(home, "GET", &path, "", 200)?)?;
    ensure!(fetched.files[0].data.0 == PASSWORD.as_bytes());
    call(other, "GET", &path, "", 404)?;
    call(other, "GET", &format!("/internal/task-files/db.1?{query}"), "", 404)?;
    refused(other, "secret rm db_password", "in use by: db")
}

fn restart_without_managers(manager: &Host, home: &Host) -> anyhow::Result<()> {
    manager.kill_netd()?;
    home.kill_runner()?;
    home.kill_netd()?;
    home.start_netd()?;
    home.start_runner()?;
    let first = task_pid(home)?;
    home.kill_process(first)?;
    eventually("the task to run again with its secret", SETTLED, || {
        Ok(task_pid(home)? != first && read(home, "/run/secrets/db_password")? == PASSWORD)
    })
    .map(drop)
}

fn start_waits_for_a_manager(manager: &Host, home: &Host) -> anyhow::Result<()> {
    home.sh(&format!("rm {TMPFS}/db.1/manifest"))?.ok()?;
    home.kill_process(task_pid(home)?)?;
    let audit = home.folder().join("state/audit/endpoints.log");
    eventually("a second round of fetches", SETTLED, || {
        Ok(fs::read_to_string(&audit)?.matches(r#""status":503"#).count() > 10)
    })?;
    manager.start_netd()?;
    eventually("the task to run", SETTLED, || {
        Ok(read(home, "/run/secrets/db_password")? == PASSWORD
            && manager.netctl("service ps db -o json")?.stdout.contains("\"running\""))
    })?;
    let tasks = manager.netctl("service ps db -o json")?.ok()?.stdout;
    ensure!(!tasks.contains("rejected"), "{tasks}");
    Ok(())
}

fn rotate(manager: &Host, home: &Host) -> anyhow::Result<()> {
    manager
        .netctl("service update db --secret-rm db_password --secret-add source=db_password.2,target=db_password")?
        .ok()?;
    ensure!(read(home, "/run/db/db.conf")?.ends_with(ROTATED));
    ensure!(home.sh(&format!("grep -r {PASSWORD} {TMPFS}"))?.code == 1);
    manager.netctl("secret rm db_password")?.ok()?;
    refused(manager, "service rollback db", "no secret db_password")
}

/// Searches each host's state, logs, audit log and run folders: for the text, its base64 and its `Debug` form.
fn nothing_leaks(lab: &Lab) -> anyhow::Result<()> {
    let start = &PASSWORD[..27];
    let (base64, numbers) = (
        json!(Payload(start.into())).to_string(),
        format!("{:?}", start.as_bytes()),
    );
    let forms = [start, base64.trim_matches('"'), numbers.trim_matches(['[', ']'])].join("\n");
    for host in lab.nodes() {
        let folder = host.folder().display().to_string();
        let found = host.run(&[
            "grep",
            "-rlF",
            "--exclude-dir=netns",
            &forms,
            &folder,
            "/run/netd",
            "/run/netd-run",
        ])?;
        let expected = if host.name() == "n2" { 2 } else { 0 };
        let files: Vec<&str> = found.stdout.lines().collect();
        ensure!(
            found.code < 2 && files.len() == expected && files.iter().all(|file| file.starts_with(TMPFS)),
            "{}: {}",
            host.name(),
            found.all()
        );
    }
    Ok(())
}

fn remove_behind_the_runner(manager: &Host, home: &Host) -> anyhow::Result<()> {
    home.kill_runner()?;
    // As if netd-run had died between the removals of a record and of its files.
    home.sh(&format!("cp -a {TMPFS}/db.1 {TMPFS}/db.2"))?.ok()?;
    manager.netctl("service rm db --detach")?.ok()?;
    manager.netctl("config rm db.conf large")?.ok()?;
    home.start_runner()?;
    eventually("the files to go", SETTLED, || {
        Ok(home.sh(&format!("ls {TMPFS}"))?.ok()?.stdout.is_empty())
    })?;
    Ok(())
}
