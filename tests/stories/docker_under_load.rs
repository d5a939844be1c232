//! A service of containers under 500 requests/s, while it changes and while the daemons below it restart.

use std::time::Duration;

use anyhow::{Context, ensure};
use lab::traffic::Tally;
use lab::{Engine, Host, Lab, eventually};
use tests::containers::{container_ids, form_docker_cluster, in_task, wait_for_containers};
use tests::load::{Load, releases};
use tests::{SERVICE, all_answered, desired_tasks, homes, in_lab, known, no_problems, running, start_tally};

const SOON: Duration = Duration::from_secs(60);

type Step = fn(&Host) -> anyhow::Result<()>;

/// Three tasks of the image `web:one`. Each image answers with its tag.
fn deploy(lab: &Lab, live_restore: bool) -> anyhow::Result<()> {
    form_docker_cluster(lab, live_restore)?;
    import_release(lab, "one")?;
    let flags = "--network app --replicas 3 -p 80 --init --drain-timeout 8s --image web:one";
    lab.host("n1")?.netctl(&format!("service create web {flags}"))?.ok()?;
    settled(lab, 3)
}

fn import_release(lab: &Lab, release: &str) -> anyhow::Result<()> {
    let command = format!(r#"CMD ["lab-tool", "serve", "--one-thread", "--task", "{release}"]"#);
    let image = format!("web:{release}");
    // The engines make different images of the same import, and netd would report that.
    let (n1, archive) = (lab.host("n1")?, lab.folder().join("image.tar"));
    n1.import_image(&image, &[], &[&command])?;
    n1.docker(&format!("save -o {} {image}", archive.display()))?.ok()?;
    for node in lab.nodes().iter().skip(1) {
        node.docker(&format!("load -i {}", archive.display()))?.ok()?;
    }
    Ok(())
}

/// Waits until `count` tasks are ready, no other container exists, and no node has a problem.
fn settled(lab: &Lab, count: u8) -> anyhow::Result<()> {
    running(lab.host("n1")?, count.into())?;
    known(lab, SERVICE, count.into())?;
    wait_for_containers(lab, count.into())?;
    lab.nodes().iter().try_for_each(|node| no_problems(node, SOON))
}

/// Fails if a request through n1 fails during `change`.
fn without_loss(lab: &Lab, what: &str, change: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<()> {
    let mut load = Load::start(lab.client()?, &what.replace(' ', "-"), &lab.host("n1")?.at(80), 5)?;
    change().with_context(|| what.to_owned())?;
    ensure!(load.runs(), "{what}: the load ended too early");
    load.unharmed(what)
}

fn pids(host: &Host) -> anyhow::Result<Vec<Option<u32>>> {
    Ok(desired_tasks(host)?.into_iter().map(|task| task.pid).collect())
}

/// Waits until `netctl exec` works in every task, which takes all four daemons of its node.
fn tasks_can_be_entered(host: &Host) -> anyhow::Result<()> {
    for task in desired_tasks(host)? {
        eventually("netctl exec", SOON, || {
            Ok(in_task(host, &task.id.to_string(), "echo in")? == "in")
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "lane docker"]
fn changes_and_restarts_lose_no_request() {
    in_lab("load", 3, |lab| {
        deploy(lab, true)?;
        restart_each_daemon(lab)?;
        change_the_service(lab)
    });
}

/// On n1, which is the manager, the clients' entry and the home of a task.
fn restart_each_daemon(lab: &Lab) -> anyhow::Result<()> {
    let start_netd: Step = |host| host.start_netd().map(drop);
    let restarts: [(&str, Step, Step); 8] = [
        ("kill dockerd", Host::kill_dockerd, Host::start_docker),
        ("restart dockerd", Host::stop_dockerd, Host::start_docker),
        ("kill containerd", Host::kill_containerd, Host::start_containerd),
        ("restart containerd", Host::stop_containerd, Host::start_containerd),
        ("kill netd", Host::kill_netd, start_netd),
        ("restart netd", |host| host.stop_netd().map(drop), start_netd),
        ("kill netd-run", Host::kill_runner, Host::start_runner),
        (
            "restart netd-run",
            |host| host.stop_runner().map(drop),
            Host::start_runner,
        ),
    ];
    let n1 = lab.host("n1")?;
    ensure!(homes(n1)?.contains("n1"), "n1 runs no task");
    let before = (container_ids(lab.nodes())?, pids(n1)?);
    for (what, end, start) in restarts {
        without_loss(lab, what, || {
            end(n1)?;
            all_answered(
                lab.client()?,
                None,
                &format!("--to {} --rate 50 --duration 1", n1.at_v6(80)),
            )?;
            start(n1)?;
            settled(lab, 3)?;
            tasks_can_be_entered(n1)
        })?;
        let after = (container_ids(lab.nodes())?, pids(n1)?);
        ensure!(after == before, "{what} replaced a task: {before:?}, then {after:?}");
    }
    Ok(())
}

fn change_the_service(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    import_release(lab, "two")?;
    for (what, line, count, release) in [
        ("stop-first update", "service update web --image web:two", 3, "two"),
        (
            "start-first update",
            "service update web --image web:one --update-order start-first",
            3,
            "one",
        ),
        ("scale up", "service scale web=6", 6, "one"),
        ("drain", "node drain n2", 6, "one"),
        ("scale down", "service scale web=2", 2, "one"),
    ] {
        without_loss(lab, what, || {
            n1.netctl(line)?.ok()?;
            settled(lab, count)
        })?;
        let answering = releases(lab.client()?, &n1.at(80))?;
        ensure!(answering == [release], "after {what}, {answering:?} answer");
    }
    ensure!(!homes(n1)?.contains("n2"), "the drained node has a task");
    Ok(())
}

#[test]
#[ignore = "lane docker"]
fn without_live_restore_few_requests_fail_and_the_task_returns() {
    in_lab("no-restore", 3, |lab| {
        deploy(lab, false)?;
        let (n1, n2, client) = (lab.host("n1")?, lab.host("n2")?, lab.client()?);
        for (what, end) in [("restart", Host::stop_dockerd as Step), ("kill", Host::kill_dockerd)] {
            let (before, over) = (pids(n1)?, client.folder().join(what));
            let words = format!("--to {} --rate 500 --duration 6 --until {}", n1.at(80), over.display());
            let mut load = start_tally(client, what, &words)?;
            end(n2)?;
            n2.start_docker()?;
            eventually("Docker to end the task", SOON, || Ok(pids(n1)? != before))?;
            settled(lab, 3)?;
            ensure!(load.ended().is_none(), "{what}: the load ended too early");
            std::fs::write(over, "")?;
            let seen: Tally = load.report(SOON)?;
            println!(
                "{what} dockerd without live-restore: {} of {} failed",
                seen.errors(),
                seen.tried
            );
            // One task's share of one second, in which its end reaches every node.
            ensure!(seen.errors() <= 500 / 3, "{what}: {seen}");
            tasks_can_be_entered(n1)?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "lane docker"]
fn an_engine_is_upgraded_below_its_tasks() {
    in_lab("upgrade", 3, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        n2.install_docker(Engine::V20)?;
        deploy(lab, true)?;
        let before = pids(n1)?;
        without_loss(lab, "upgrade", || {
            n2.stop_dockerd()?;
            n2.stop_containerd()?;
            n2.install_docker(Engine::V28)?;
            n2.start_docker()?;
            settled(lab, 3)?;
            tasks_can_be_entered(n1)
        })?;
        let version = n2.docker("version -f {{.Server.Version}}")?.ok()?.stdout;
        ensure!(!version.starts_with("20."), "n2 still runs Docker {version}");
        ensure!(pids(n1)? == before, "the upgrade replaced a task");
        import_release(lab, "two")?;
        without_loss(lab, "update after the upgrade", || {
            n1.netctl("service update web --image web:two --update-parallelism 2")?
                .ok()?;
            settled(lab, 3)
        })?;
        ensure!(homes(n1)?.contains("n2"), "the new engine runs no task");
        ensure!(releases(lab.client()?, &n1.at(80))? == ["two"], "an old task answers");
        Ok(())
    });
}
