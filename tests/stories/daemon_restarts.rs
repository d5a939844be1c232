//! Daemons are stopped, killed and started again in any order. Tasks, addresses and requests do not notice.

use std::time::Duration;

use anyhow::ensure;
use lab::{Host, Lab, eventually};
use model::api::{TaskState, TaskView};
use tests::load::{Load, command};
use tests::{SERVICE, create_app_network, desired_tasks, in_cluster, known, list_nodes};

/// Timeout for restarted daemons to agree.
const BACK: Duration = Duration::from_secs(30);

/// Waits until a host sees the tasks as they were: the same processes on the same nodes, with the same addresses, and
/// nothing to say of them.
fn unchanged(host: &Host, before: &[TaskView], after: &str) -> anyhow::Result<()> {
    let same = |a: &TaskView, b: &TaskView| {
        let of = |t: &TaskView| (t.id.clone(), t.node, t.state, t.pid, t.restarts, t.addresses.clone());
        of(a) == of(b) && a.message.is_empty()
    };
    eventually(&format!("the tasks to be as they were after {after}"), BACK, || {
        let now = desired_tasks(host)?;
        let unchanged = now.len() == before.len() && now.iter().zip(before).all(|(a, b)| same(a, b));
        ensure!(unchanged, "{now:?} instead of {before:?}");
        Ok(true)
    })?;
    Ok(())
}

/// How a daemon is ended.
#[derive(Debug, Clone, Copy)]
enum Signal {
    Term,
    Kill,
}

fn end_netd(host: &Host, signal: Signal) -> anyhow::Result<()> {
    match signal {
        Signal::Kill => host.kill_netd(),
        Signal::Term => {
            ensure!(host.stop_netd()? == 0, "SIGTERM is a good end");
            Ok(())
        }
    }
}

fn end_runner(host: &Host, signal: Signal) -> anyhow::Result<()> {
    match signal {
        Signal::Kill => host.kill_runner(),
        Signal::Term => {
            ensure!(host.stop_runner()? == 0, "SIGTERM is a good end");
            Ok(())
        }
    }
}

/// A daemon to end or to start.
#[derive(Debug, Clone, Copy)]
enum Step {
    EndNetd,
    StartNetd,
    EndRunner,
    StartRunner,
}
use Step::{EndNetd, EndRunner, StartNetd, StartRunner};

/// The steps on each node before its tasks are checked. Both daemons restart separately and together, in both orders.
const STEPS: [&[&[Step]]; 3] = [
    &[&[EndNetd, StartNetd], &[EndRunner, StartRunner]],
    &[&[EndNetd, EndRunner, StartRunner, StartNetd]],
    &[&[EndRunner, EndNetd, StartNetd, StartRunner]],
];

#[test]
fn daemons_come_and_go_and_tasks_stay() {
    in_cluster("restarts", 3, |lab: &Lab| {
        let (n1, client) = (lab.host("n1")?, lab.client()?);
        create_app_network(n1)?;
        let line = format!(
            "service create {SERVICE} --network app --replicas 6 --publish 80 -- {}",
            command(n1, "one")
        );
        n1.netctl(&line)?.ok()?;
        known(lab, SERVICE, 6)?;
        let before = desired_tasks(n1)?;
        let runs = |t: &TaskView| t.state == TaskState::Running && t.pid.is_some() && !t.addresses.is_empty();
        ensure!(before.len() == 6 && before.iter().all(runs), "{before:?}");
        let mut load = Load::start(client, "restarts", &lab.host("n2")?.at(80), 10)?;
        for signal in [Signal::Term, Signal::Kill] {
            for (node, rounds) in lab.nodes().iter().zip(STEPS) {
                for steps in rounds {
                    for step in *steps {
                        match step {
                            EndNetd => end_netd(node, signal)?,
                            StartNetd => drop(node.start_netd()?),
                            EndRunner => end_runner(node, signal)?,
                            StartRunner => node.start_runner()?,
                        }
                    }
                    unchanged(n1, &before, &format!("{steps:?} by {signal:?} on {}", node.name()))?;
                }
            }
        }
        ensure!(load.runs(), "the load ended too early: nothing is proved");
        load.unharmed("restarts of all daemons")
    });
}

#[test]
fn a_new_name_is_shown_after_the_restart() {
    in_cluster("renamed", 2, |lab: &Lab| {
        lab.trust_workers()?;
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        ensure!(n2.stop_netd()? == 0, "SIGTERM is a good end");
        let config = n2.folder().join("netd.toml").display().to_string();
        let argv = ["env", "NETD_NODE__NAME=gamma", "netd", "--config", &config];
        n2.keep(n2.spawn("renamed", &argv)?)?;
        eventually("the new name", BACK, || {
            let nodes = list_nodes(n1)?;
            let names: Vec<&str> = nodes.iter().map(|n| n.hostname.as_str()).collect();
            Ok(names == ["n1", "gamma"])
        })?;
        n1.netctl("node inspect gamma")?.ok()?;
        Ok(())
    });
}

#[test]
fn an_update_goes_on_after_the_restart_of_the_only_manager() {
    in_cluster("resumed", 1, |lab: &Lab| {
        let n1 = lab.host("n1")?;
        n1.netctl("service create idle --replicas 2 --update-delay 4s -- sleep 9998")?
            .ok()?;
        n1.netctl("service update idle --detach -- sleep 9999")?.ok()?;
        let count_new_tasks = || anyhow::Ok(n1.processes("sleep 9999")?.len());
        eventually("the first new task", BACK, || Ok(count_new_tasks()? > 0))?;

        n1.kill_netd()?;
        n1.start_netd()?;
        eventually("the second new task", BACK, || Ok(count_new_tasks()? == 2)).map(drop)
    });
}
