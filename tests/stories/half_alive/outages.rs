//! Nodes whose netd is stopped or locked, or whose netd-run is stopped: they keep their tasks, and get no new ones.

use anyhow::{Context, Result, ensure};
use lab::{Host, eventually};
use model::{
    api::{NodeHealth, TaskState},
    intent::RolloutState,
};
use tests::{
    all_answered, create_app_network, desired_tasks, in_cluster, in_lab, inspect_node, managers, running, tasks_of,
};

use super::{LIMIT, all_is_well, publish_web, says};

/// Opens a connection whose SYN has the sequence number 1, and prints whether it is accepted.
const FORGED_PROBE: &str = "import socket, sys
s = socket.socket()
for option, value in [(19, 1), (20, 2), (21, 1), (19, 0)]: s.setsockopt(6, option, value)
s.settimeout(1)
print('accepted' if s.connect_ex((sys.argv[1], 80)) == 0 else 'denied')";

fn slots_on(manager: &Host, node: &str) -> Result<usize> {
    Ok(desired_tasks(manager)?
        .iter()
        .filter(|task| task.hostname == node)
        .count())
}

#[test]
fn probes_pass_policy_and_its_frozen_tables_are_named() {
    in_cluster("probes", 2, |lab| {
        let [n1, n2] = lab.nodes() else { unreachable!() };
        let tool = n1.tool();
        create_app_network(n1)?;
        for (service, node) in [("db", "n2"), ("idle", "n1"), ("web", "n1")] {
            let line = format!(
                "service create {service} --network app --constraint node.hostname=={node} -- {tool} serve --port 80"
            );
            n1.netctl(&line)?.ok()?;
        }
        n1.netctl("policy allow web db:80")?.ok()?;
        says(n1, "policy ls", "not enforced: db has policy-in off")?;
        n1.netctl("service update db --policy-in enforce")?.ok()?;
        n1.netctl("network update app --policy-out enforce")?.ok()?;
        says(n1, "policy learn --labels", "netd.policy.in: \"enforce\"")?;
        let backends = tests::inspect_service(n1, "db")?.backends;
        let db = backends
            .first()
            .and_then(|backend| backend.v4)
            .context("db has no address")?;

        // The knocks come from `idle`, the first endpoint of n1, which no rule lets out or in.
        n2.kill_netd()?;
        n2.kill_runner()?;
        says(n1, "node inspect n2", "db.1 answers")?;
        says(n1, "node inspect n2", "unanswered questions: 5")?;
        ensure!(inspect_node(n1, "n2")?.health == NodeHealth::DaemonDown);
        let vip = tests::vip_of(n1, "db")?.v4;
        all_answered(n1, Some("/run/netd/netns/web.1"), &format!("--to {vip}:80 -n 20"))?;

        // A task that started after the stop is unknown there, and every tool says so.
        n1.attach("late", "app", Some("web"))?;
        says(
            n1,
            "trace late db:80 --timeout 500ms",
            "the policy of db there is frozen",
        )?;
        says(n1, "policy check web db:80", "but netd is stopped on n2")?;
        ensure!(says(n1, "status", "the policy of db there is frozen")? == 5);
        n1.netctl("service update -d web --env RELEASE=2")?.ok()?;
        says(n1, "status", "its policy would deny new tasks of web at db")?;

        n2.start_netd()?;
        n2.start_runner()?;
        eventually("the update to end", LIMIT, || {
            let tasks = tasks_of(n1, "web")?;
            Ok(tasks
                .iter()
                .any(|task| task.desired && task.generation > 1 && task.state == TaskState::Running))
        })?;
        all_is_well(lab)?;
        let learnt = n1.netctl("policy learn")?.ok()?.stdout;
        ensure!(!learnt.contains("idle"), "a probe was counted: {learnt}");

        // Without a guard of its own, a task may send any SYN. The server's guard judges and counts it.
        n1.netctl("network update app --policy-out off")?.ok()?;
        let enter = [
            "nsenter",
            "--net=/run/netd/netns/idle.1",
            "/usr/bin/python3",
            "-S",
            "-c",
        ];
        let forged = n1.run(&[&enter[..], &[FORGED_PROBE, &db.to_string()]].concat())?.ok()?;
        ensure!(forged.stdout.trim() == "denied", "{forged:?}");
        says(n1, "policy learn", "# netctl policy allow idle db:80")?;

        // A task that has really ended is still found out.
        n2.kill_processes()?;
        says(n1, "status", "its tasks are gone").map(drop)
    });
}

#[test]
fn a_stopped_or_locked_manager_gets_no_new_tasks() {
    in_lab("outages", 3, |lab| {
        let [n1, n2, n3] = lab.nodes() else { unreachable!() };
        managers::form(lab, 3)?;
        publish_web(lab)?;
        n1.netctl("cluster update autolock=true")?.ok()?;
        let key = n1.netctl("cluster unlock-key -q")?.ok()?.stdout;
        eventually("n3 to be sealed", LIMIT, || {
            Ok(n3.folder().join("state/identity/lock").exists())
        })?;
        let task = n3.processes("lab-tool serve")?;

        // The leader gives n3 a slot before it has noticed.
        n3.kill_netd()?;
        n1.netctl("service scale -d web=6")?.ok()?;
        says(n2, "node ls", "no new tasks: netd is stopped")?;
        running(n1, 6)?;
        ensure!(slots_on(n1, "n3")? == 1);

        n3.start_netd()?;
        ensure!(says(n3, "node ls", "is locked")? == 1);
        says(n2, "node ls", "no new tasks: netd is locked")?;
        ensure!(says(n1, "status", "netd is locked on n3")? == 5);
        let scaled = n1.netctl("service scale web=7")?.ok()?;
        ensure!(!scaled.stderr.contains("may fail"), "no task is stopped: {scaled:?}");
        n1.netctl("service create -d pinned --constraint node.hostname==n3 -- sleep 1000")?
            .ok()?;
        says(n1, "status", "outage (netd is locked)")?;
        ensure!(slots_on(n1, "n3")? == 1);
        all_answered(lab.client()?, None, &format!("--to {} -n 30", n1.at(80)))?;

        n3.script("echo $1 | netctl cluster unlock", &[key.trim()])?;
        all_is_well(lab)?;
        ensure!(n3.processes("lab-tool serve")? == task, "its task has not survived");
        n1.netctl("service scale web=8")?.ok()?;
        ensure!(slots_on(n1, "n3")? == 2, "n3 is still avoided");

        println!("step: an update keeps the tasks to which a node without netd sends its clients");
        tests::known(lab, "web", 8)?;
        n3.kill_netd()?;
        let all_at_once = "--update-parallelism 0 --update-monitor 1s --drain-timeout 0s";
        n1.netctl(&format!("service update -d web --env RELEASE=2 {all_at_once}"))?
            .ok()?;
        says(n1, "status", "the update waits for n3, where netd is stopped")?;
        all_answered(lab.client()?, None, &format!("--to {} -n 30", n3.at(80)))?;
        says(n1, "status", "keeps the ready tasks")?;

        println!("step: its rollback replaces no task, and so does not need that node");
        let undone = n1.netctl("service rollback web")?.ok()?;
        ensure!(!undone.stderr.contains("may fail"), "{undone:?}");

        println!("step: the drain of another node keeps its tasks too");
        let drained = n1.netctl("node drain n2 --timeout 7s")?;
        ensure!(
            drained.code == 3 && drained.stderr.contains("a move of its tasks waits for n3"),
            "{drained:?}"
        );
        all_answered(lab.client()?, None, &format!("--to {} -n 30", n3.at(80)))?;
        n1.netctl("node activate -d n2")?.ok()?;

        println!("step: the hint's drain lets an update go on");
        n1.netctl(&format!("service update -d web --env RELEASE=2 {all_at_once}"))?
            .ok()?;
        says(n1, "status", "keeps the ready tasks")?;
        let drained = n1.netctl("node drain n3 --timeout 2s")?;
        ensure!(
            drained.code == 3 && drained.stderr.contains("cannot stop without its netd"),
            "{drained:?}"
        );
        eventually("the update to end", LIMIT, || {
            let rollout = tests::inspect_service(n1, "web")?.service.rollout;
            Ok(rollout.is_some_and(|rollout| rollout.state == RolloutState::Completed))
        })?;

        println!("step: the tasks that the node cannot stop fail only a command that stops the whole service");
        let scaled = n1.netctl("service scale web=7")?.ok()?;
        for words in ["connections through n3 may fail", "may still run on n3"] {
            ensure!(scaled.stderr.contains(words), "{scaled:?}");
        }
        let stopped = n1.netctl("service scale web=0 --timeout 2s")?;
        ensure!(
            stopped.code == 3 && stopped.stderr.contains("on n3 is not stopped yet"),
            "{stopped:?}"
        );
        Ok(())
    });
}
