//! Each task of a job appends lines to a file that all hosts share, so the file counts every run.

use std::fs;

use anyhow::{Context, ensure};
use lab::{Host, Lab, Output, eventually};
use tests::{
    in_cluster, inspect_service,
    managers::{SETTLED, all_reached},
};

use super::refused;

#[test]
fn a_completed_task_never_runs_again() {
    in_cluster("jobs", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        lab.trust_workers()?;
        complete(lab, n2).context("completion")?;
        fail(lab, n1).context("failures")?;
        reboot_before_the_managers_know(lab, n1, n2).context("reboot")?;
        new_leader_and_drain(lab, n1).context("new leader")
    });
}

/// The script finds the job's file in `$0`.
fn create(lab: &Lab, host: &Host, name: &str, flags: &str, script: &str) -> anyhow::Result<Output> {
    let words = format!("netctl service create {name} {flags} -- sh -c");
    let file = lab.folder().join(name).display().to_string();
    host.run(&words.split(' ').chain([script, &file]).collect::<Vec<_>>())
}

fn lines(lab: &Lab, name: &str) -> anyhow::Result<usize> {
    Ok(fs::read_to_string(lab.folder().join(name))?.lines().count())
}

fn complete(lab: &Lab, host: &Host) -> anyhow::Result<()> {
    let script = "echo 1 >>$0; echo result $NETD_SLOT; sleep 0.2; echo -1 >>$0";
    create(
        lab,
        host,
        "batch",
        "--mode replicated-job --replicas 5 --max-concurrent 2",
        script,
    )?
    .ok()?;
    let mut running = 0;
    for step in fs::read_to_string(lab.folder().join("batch"))?.lines() {
        running += step.parse::<i32>()?;
        ensure!(running <= 2);
    }
    create(lab, host, "each", "--mode global-job", "echo >>$0")?.ok()?;
    ensure!((lines(lab, "batch")?, lines(lab, "each")?) == (10, 2));
    host.netctl("service restart each")?.ok()?;
    ensure!(lines(lab, "each")? == 4);
    let listed = host.netctl("service ls")?.ok()?.stdout;
    ensure!(
        listed.contains("5/5 completed") && listed.contains("2/2 completed"),
        "{listed}"
    );
    host.netctl("status")?.ok()?;
    refused(host, "service update batch --mode replicated", "cannot change")
}

fn fail(lab: &Lab, host: &Host) -> anyhow::Result<()> {
    let third_try = "echo >>$0; test $(wc -l <$0) = 3";
    for (name, policy, code, runs) in [
        ("patient", "condition any", 0, 3),
        ("once", "condition none", 3, 1),
        ("twice", "max-attempts 1", 3, 2),
    ] {
        let said = create(
            lab,
            host,
            name,
            &format!("--mode replicated-job --restart-{policy}"),
            third_try,
        )?;
        ensure!((said.code, lines(lab, name)?) == (code, runs), "{name}: {}", said.all());
        ensure!(code == 0 || said.stderr.contains("exit status 1"), "{}", said.stderr);
    }
    Ok(())
}

fn reboot_before_the_managers_know(lab: &Lab, manager: &Host, worker: &Host) -> anyhow::Result<()> {
    let stored = |file: &str| Ok(fs::read_to_string(worker.folder().join("state").join(file))?.contains("\"late"));
    let flags = "--mode replicated-job --constraint node.hostname==n2 --detach";
    create(
        lab,
        manager,
        "late",
        flags,
        "echo >>$0; until test -e $0.go; do sleep 0.05; done",
    )?
    .ok()?;
    eventually("the task to start", SETTLED, || Ok(lines(lab, "late")? == 1))?;
    manager.kill_netd()?;
    fs::write(lab.folder().join("late.go"), "")?;
    eventually("its end on the worker's disk", SETTLED, || stored("ended-jobs.json"))?;
    worker.power_cut()?;
    worker.sh("rm -r /run/netd-run /run/netd/assigned.json")?.ok()?;
    worker.power_on()?;
    manager.start_netd()?;
    eventually("the log to have the end", SETTLED, || {
        Ok(inspect_service(manager, "late")?.complete == 1)
    })?;
    Ok(())
}

fn new_leader_and_drain(lab: &Lab, n1: &Host) -> anyhow::Result<()> {
    n1.netctl("node promote n2")?.ok()?;
    all_reached(n1, 2)?;
    n1.netctl("cluster transfer n2")?.ok()?;
    n1.netctl("node drain n1")?.ok()?;
    n1.netctl("node activate n1")?.ok()?;
    // When this job is over, both runners have followed all of the above.
    create(lab, n1, "last", "--mode global-job --after batch", "true")?.ok()?;
    for (name, before) in [("batch", 10), ("each", 4), ("once", 1), ("twice", 2), ("late", 1)] {
        ensure!(lines(lab, name)? == before, "{name} ran again");
    }
    let logs = n1.netctl("service logs batch")?.ok()?.all();
    ensure!((1..=5).all(|slot| logs.contains(&format!("result {slot}"))), "{logs}");
    Ok(())
}
