//! Services: created, placed, run, scaled, healed, removed.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Lab, eventually};
use model::api::{TaskState, TaskView};
use tests::{
    SERVICE, attached, create_app_network, create_web, homes, in_cluster, inspect_service, kill_task_until_restarted,
    running, tasks_of,
};

#[test]
fn created_scaled_restarted_removed() {
    in_cluster("services", 3, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        create_web(lab, "app", 3)?;
        ensure!(
            homes(n1)? == BTreeSet::from(["n1", "n2", "n3"].map(str::to_owned)),
            "spread: one task a node"
        );
        let web = inspect_service(n1, SERVICE)?;
        ensure!(
            web.service.vips.len() == 1,
            "a VIP on its network: {:?}",
            web.service.vips
        );
        eventually("three ready backends", Duration::from_secs(10), || {
            let web = inspect_service(n1, SERVICE)?;
            Ok(web.ready == 3)
        })?;

        // From a worker: reads work, changes of nodes name the manager.
        let n2 = lab.host("n2")?;
        n2.netctl("service ls")?.ok()?;
        let refused = n2.netctl("node drain n3")?;
        ensure!(refused.code == 1 && refused.stderr.contains("hint:"), "{refused:?}");

        for words in [
            "service ps nobody",
            "service logs nobody",
            "task inspect web.9",
            "node ps nowhere",
        ] {
            let (worker, manager) = (n2.netctl(words)?, n1.netctl(words)?);
            ensure!(
                worker.code != 0 && worker.code == manager.code,
                "{worker:?}, {manager:?}"
            );
            ensure!(
                worker.stderr.lines().next() == manager.stderr.lines().next(),
                "{worker:?}, {manager:?}"
            );
        }

        let refused = n1.netctl("service create --replicas 3 -p 8080:80 nginx")?;
        ensure!(refused.code != 0 && refused.stderr.contains("command"), "{refused:?}");
        ensure!(
            inspect_service(n1, "nginx").is_err(),
            "a service without a command was created"
        );

        let before = n1.processes("lab-tool serve --port 80")?;
        n1.netctl("service update web --force")?.ok()?;
        let after = n1.processes("lab-tool serve --port 80")?;
        ensure!(
            after.len() == 1 && after != before,
            "--force left {after:?} of {before:?}"
        );

        n1.netctl("service scale web=6")?.ok()?;
        running(n1, 6)?;
        n1.netctl("service scale web=2")?.ok()?;
        let mut count = 0;
        for node in lab.nodes() {
            count += node.processes("lab-tool serve --port 80")?.len();
        }
        ensure!(count == 2, "{count} processes when the command has come back");

        // A task that dies is started again where it was.
        let (home, _) = kill_task_until_restarted(lab, n1)?;

        // netd-run dies: the tasks live on, and the next one finds them.
        let before = home.processes("lab-tool serve --port 80")?;
        let runner = *home.processes("netd-run")?.first().context("netd-run does not run")?;
        home.kill_process(runner)?;
        ensure!(
            home.processes("lab-tool serve --port 80")? == before,
            "tasks outlive their runner"
        );
        home.start_runner()?;
        running(n1, 2)?;
        ensure!(
            home.processes("lab-tool serve --port 80")? == before,
            "they were found, not started again"
        );

        // A command that fails is tried again with growing pauses, and ps says why.
        n1.netctl("service create bad --network app --replicas 1 -- /bin/false")?;
        eventually("the failure to be told", Duration::from_secs(20), || {
            let told = n1.netctl("service ps bad")?.ok()?.stdout;
            Ok(told.contains("exit status 1"))
        })?;
        n1.netctl("service rm bad")?.ok()?;

        // A service does not inherit the logs of an earlier one with the same name.
        for said in ["old", "new"] {
            let flags = "--network app --global --restart-condition on-failure --detach";
            n1.netctl(&format!("service create job {flags} -- echo {said}"))?.ok()?;
            eventually(&format!("{said} on each node"), Duration::from_secs(20), || {
                let log = n1.netctl("service logs job -q")?.ok()?.stdout;
                ensure!(log == format!("{said}\n").repeat(3), "{log}");
                Ok(true)
            })?;
            eventually("a worker to list the job as complete", Duration::from_secs(20), || {
                let list = n2.netctl("service ls")?.ok()?.stdout;
                Ok(list.lines().any(|l| l.starts_with("job") && l.contains("complete")))
            })?;
            n1.netctl("service rm job")?.ok()?;
        }

        // The command returns once the processes are gone. They stop at once, without draining.
        let removed = n1.netctl(&format!("service rm {SERVICE}"))?.ok()?;
        for node in lab.nodes() {
            let left = node.processes("lab-tool serve --port 80")?;
            ensure!(left.is_empty(), "processes on {}: {left:?}", node.name());
        }
        ensure!(removed.took < Duration::from_secs(4), "it took {:?}", removed.took);
        eventually("every namespace to go", Duration::from_secs(30), || {
            for node in lab.nodes() {
                let (left, veths) = attached(node)?;
                ensure!(left.is_empty(), "namespaces on {}: {left:?}", node.name());
                ensure!(veths == 0, "{veths} veths on {}", node.name());
            }
            Ok(true)
        })?;
        without_runner(lab)
    });
}

/// Tasks avoid a node without netd-run, and netd names that node.
fn without_runner(lab: &Lab) -> anyhow::Result<()> {
    let (n1, n3) = (lab.host("n1")?, lab.host("n3")?);
    n3.stop_runner()?;
    n1.netctl("service create late --network app --replicas 3 --detach -- sleep 1000")?
        .ok()?;
    let late = || -> anyhow::Result<Vec<TaskView>> {
        let all = tasks_of(n1, "late")?;
        Ok(all.into_iter().filter(|t| t.desired).collect())
    };
    let runs = |t: &TaskView| t.state == TaskState::Running;
    eventually("all tasks to run elsewhere", Duration::from_secs(30), || {
        let now = late()?;
        ensure!(
            now.len() == 3 && now.iter().all(|t| runs(t) && t.hostname != "n3"),
            "{now:?}"
        );
        Ok(true)
    })?;
    for node in [n1, n3] {
        let told = node.netctl("node ls -o wide")?.ok()?.stdout;
        ensure!(told.contains("systemctl start netd-run"), "{}: {told}", node.name());
    }
    n3.start_runner()?;
    eventually("n3 to get tasks again", Duration::from_secs(20), || {
        n1.netctl("service scale late=2")?.ok()?;
        n1.netctl("service scale late=6")?.ok()?;
        let now = late()?;
        ensure!(now.iter().any(|t| runs(t) && t.hostname == "n3"), "{now:?}");
        Ok(true)
    })?;
    let told = n1.netctl("node ls -o wide")?.ok()?.stdout;
    ensure!(!told.contains("netd-run"), "{told}");
    Ok(())
}
