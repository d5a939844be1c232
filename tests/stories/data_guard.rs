//! The node that starts a task keeps a second writer off its files. These tasks are processes.

use anyhow::{Result, ensure};
use lab::{Host, eventually};
use model::api::{TaskState, TaskView};
use model::handover::Deployment;
use serde_json::json;
use tests::containers::crash;
use tests::managers::SETTLED;
use tests::{inspect_service, tasks_of};

/// Holds a lock in `/mnt` until a second after its stop signal. It leaves the file `overlap` if another task has the lock.
const WRITER: &str = "exec 9>/mnt/lock; flock -n 9 || touch /mnt/overlap
    trap 'sleep 1; kill $!; exit' TERM; sleep 86400 9>&- & wait";

/// Sends a request about a service. Its arguments are the user agent, the method, the rest of the path, and the body.
const SEND: &str =
    r#"curl -sS --fail-with-body --unix-socket /run/netd/netd.sock -A $1 -X $2 "http://netd/v1/services/$3" -d "$4""#;

/// Twins in a stack wait even under the policy `move`, with which a drain takes them to another node.
const IN_STACK: &str = "--label com.docker.stack.namespace=shop --volumes move";

/// Creates the directory `data` and the link `link` to it, and returns their parent.
fn create_directory(host: &Host) -> Result<String> {
    let parent = host.folder().display().to_string();
    host.script("mkdir $1/data; ln -s data $1/link", &[&parent])?;
    Ok(parent)
}

/// Creates a service with `source` at `/mnt`, and does not wait for it.
fn create_writer(host: &Host, name: &str, source: &str, flags: &str) -> Result<()> {
    let line = format!(
        r#"netctl service create {name} --detach --mount type=bind,source={source},target=/mnt {flags} -- sh -c "$1""#
    );
    host.script(&line, &[WRITER]).map(drop)
}

fn wait_for_task(host: &Host, service: &str, what: &str, is_met: impl Fn(&TaskView) -> bool) -> Result<TaskView> {
    let mut found = Vec::new();
    eventually(&format!("{service} {what}"), SETTLED * 2, || {
        found = tasks_of(host, service)?;
        ensure!(found.iter().any(|task| task.desired && is_met(task)), "{found:?}");
        Ok(true)
    })?;
    found.retain(|task| task.desired && is_met(task));
    Ok(found.remove(0))
}

fn runs(host: &Host, service: &str) -> Result<TaskView> {
    wait_for_task(host, service, "to run", |task| task.state == TaskState::Running)
}

/// Waits for a task of `service` that runs, and is not the one that `before` describes.
fn runs_anew(host: &Host, before: &TaskView) -> Result<TaskView> {
    wait_for_task(host, before.service.as_str(), "to run anew", |task| {
        task.state == TaskState::Running && (task.pid, task.node) != (before.pid, before.node)
    })
}

fn waits(host: &Host, service: &str, words: &str) -> Result<()> {
    wait_for_task(host, service, "to wait", |task| {
        task.state == TaskState::Preparing && task.message.contains(words)
    })
    .map(drop)
}

fn status_says(host: &Host, words: &str) -> Result<()> {
    eventually(&format!("status to say {words}"), SETTLED, || {
        let status = host.netctl("status")?;
        let text = status.all().split_whitespace().collect::<Vec<_>>().join(" ");
        ensure!(!status.success() && text.contains(words), "{text}");
        Ok(true)
    })
    .map(drop)
}

fn check_no_overlap(host: &Host) -> Result<()> {
    ensure!(
        !host.folder().join("data/overlap").exists(),
        "two tasks have written at once"
    );
    Ok(())
}

fn reboot(host: &Host) -> Result<()> {
    crash(host)?;
    host.power_on()
}

#[test]
fn a_copy_waits_over_restarts_and_starts_when_the_other_has_ended() {
    tests::in_cluster("data-guard", 1, |lab| {
        let n1 = lab.host("n1")?;
        let parent = create_directory(n1)?;

        twins_that_may_move_run_together(n1, &parent)?;

        // The names are in the opposite order of the ages.
        create_writer(n1, "old", &format!("{parent}/data"), "")?;
        create_writer(n1, "new", &format!("{parent}/link/"), "--restart-max-attempts 1")?;
        waits(n1, "new", "waits for old.1, which runs the same program")?;
        status_says(n1, "netctl service rm old")?;

        n1.kill_netd()?;
        n1.kill_runner()?;
        n1.start_runner()?;
        n1.start_netd()?;
        n1.netctl("service restart old")?.ok()?;
        waits(n1, "new", "waits for old.1")?;

        let before = runs(n1, "old")?;
        reboot(n1)?;
        runs_anew(n1, &before)?;
        waits(n1, "new", "waits for old.1")?;

        // Once the newer service has the data, the older one waits, also while the newer one is updated.
        n1.netctl("service scale old=0")?.ok()?;
        ensure!(runs(n1, "new")?.restarts == 0, "the wait has counted as a restart");
        n1.netctl("service scale old=1 --detach")?.ok()?;
        waits(n1, "old", "waits for new.1")?;
        n1.netctl("service restart new")?.ok()?;
        waits(n1, "old", "waits for new.1")?;
        n1.netctl("service rm old")?.ok()?;

        // Neither another environment nor the flag lets a task start beside one of a removed service.
        n1.netctl("service rm new --detach")?.ok()?;
        create_writer(n1, "next", &format!("{parent}/data"), "--env A=1 --share-data")?;
        runs(n1, "next")?;
        check_no_overlap(n1)?;

        create_writer(n1, "twin", &format!("{parent}/data"), "--env A=1")?;
        runs(n1, "twin")?;

        hand_over(n1, &parent)
    });
}

/// With the policy `move`, a script may run one program twice on the same files.
fn twins_that_may_move_run_together(host: &Host, parent: &str) -> Result<()> {
    host.script("mkdir $1/spool", &[parent])?;
    for name in ["first", "second"] {
        create_writer(host, name, &format!("{parent}/spool"), "--volumes move")?;
        runs(host, name)?;
    }

    host.netctl("service rm first second --detach")?.ok().map(drop)
}

/// Each service has other variables, so none is the twin of another.
fn hand_over(host: &Host, parent: &str) -> Result<()> {
    host.script("mkdir $1/v16", &[parent])?;
    let files = format!("{parent}/v16");
    create_writer(host, "db", &files, "")?;
    runs(host, "db")?;

    // A new writer waits for one that gives the files up.
    host.netctl("service update db --detach --mount-rm /mnt -- sleep 86400")?
        .ok()?;
    create_writer(host, "former", &files, "--env A=1")?;
    runs(host, "former")?;

    // It also waits for one that has left the file. Stack files need containers, so this writes what a client would.
    let former = inspect_service(host, "former")?;
    let mut spec = former.service.spec.clone();
    spec.env.insert("A".into(), "2".into());
    spec.command.insert(0, "env".into());
    let deployment = Deployment {
        siblings: [(former.name, former.service)].into(),
        ..Deployment::default()
    };
    deployment.annotate(&"renamed".parse()?, &mut spec, None);
    host.script(SEND, &["curl", "PUT", "renamed", &serde_json::to_string(&spec)?])?;

    waits(host, "renamed", "waits for former.1, which still writes")?;
    host.netctl("service rm former --detach")?.ok()?;
    runs(host, "renamed")?;
    ensure!(
        !host.folder().join("v16/overlap").exists(),
        "two tasks have written at once"
    );
    Ok(())
}

#[test]
fn a_pair_from_before_the_upgrade_keeps_starting() {
    tests::in_cluster("data-guard-upgrade", 1, |lab| {
        let n1 = lab.host("n1")?;
        let data = format!("{}/data", create_directory(n1)?);
        create_writer(n1, "one", &data, IN_STACK)?;
        create_writer(n1, "two", &data, IN_STACK)?;
        waits(n1, "two", "waits for one.1")?;

        // An earlier netd has listed the pair in this file.
        let before = runs(n1, "one")?;
        let index = |name| anyhow::Ok(inspect_service(n1, name)?.service.index);
        let sharers = json!({"one": index("one")?, "two": index("two")?});
        std::fs::write(n1.folder().join("state/older-sharers.json"), sharers.to_string())?;
        reboot(n1)?;
        runs_anew(n1, &before)?;
        runs(n1, "two")?;

        create_writer(n1, "three", &data, IN_STACK)?;
        waits(n1, "three", "runs the same program")?;
        n1.netctl("service restart two")?.ok().map(drop)
    });
}

#[test]
fn a_lost_record_shows_in_status_and_starts_no_second_task() {
    tests::in_cluster("data-guard-records", 1, |lab| {
        let n1 = lab.host("n1")?;
        let data = format!("{}/data", create_directory(n1)?);

        // A directory in its place makes the note unwritable.
        n1.script("mkdir /run/netd-run/db.1.attaching", &[])?;
        create_writer(n1, "db", &data, "")?;
        status_says(n1, "cannot write /run/netd-run/db.1.attaching")?;
        ensure!(
            !n1.netctl("endpoint ls")?.ok()?.stdout.contains("db.1"),
            "it is attached without a note"
        );
        n1.script("rmdir /run/netd-run/db.1.attaching", &[])?;
        let before = runs(n1, "db")?;

        n1.kill_runner()?;
        n1.script("echo '{' >/run/netd-run/db.1.json", &[])?;
        n1.start_runner()?;
        status_says(n1, "could not read /run/netd-run/db.1.json")?;
        runs_anew(n1, &before)?;
        check_no_overlap(n1)
    });
}
