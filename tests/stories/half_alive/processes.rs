//! Hosts whose programs hang, end, stay locked, or run twice.

use std::{fs, time::Duration};

use anyhow::ensure;
use lab::{Options, eventually, traffic::Tally};
use model::api::NodeHealth;
use tests::{
    half_alive::HalfFault, homes, in_cluster, in_lab, in_lab_with, inspect_node, managers, placed_elsewhere, running,
    start_tally,
};

use super::{LIMIT, all_is_well, publish_web, recovers, says, wait_for_backends};

/// Twice the promise, because other stories run beside these. `bench faults` measures.
const WITHDRAWN: Duration = Duration::from_secs(20);

#[test]
fn a_frozen_worker_loses_its_traffic_and_its_tasks() {
    in_cluster("frozen", 3, |lab| {
        let [n1, n2, n3] = lab.nodes() else { unreachable!() };
        publish_web(lab)?;
        ensure!(n1.netctl("node log-level n1 loud")?.code == 2);
        n1.netctl("node log-level n1 INFO,netd::decisions=debug")?.ok()?;
        says(n1, "node log-level n2", "n2 logs at info")?;
        for entrance in [n1, n2] {
            wait_for_backends(lab, entrance, &["n1", "n2", "n3"])?;
        }
        // netd may avoid n3 before the first try of a client that starts after the freeze.
        let end = lab.folder().join("load-ends");
        let words = format!("--to {} --rate 100 --duration 3 --until {}", n1.at(80), end.display());
        let mut load = start_tally(lab.client()?, "before-freeze", &words)?;
        n3.freeze()?;
        let failed_for = recovers(lab, &[n1.at(80), n2.at(80)])?;
        fs::write(end, "")?;
        let seen: Tally = load.report(LIMIT)?;
        ensure!(seen.errors() > 0, "no request met the fault: {seen}");
        println!("{} requests met the fault", seen.errors());
        println!("requests failed for {failed_for:.1?}");
        ensure!(failed_for < WITHDRAWN, "requests failed for {failed_for:?}");
        ensure!(says(n1, "status", "n3 hangs")? != 0);
        says(n1, "node inspect n3 --from n2", "does not react to a connection")?;
        ensure!(managers::fresh(n1, "/v1/metrics")?.contains("finding=\"hung\"} 1"));
        for entrance in [n1, n2] {
            // The verdict has replaced the suspicion, and must keep the task out by itself.
            entrance.suspects_nobody(LIMIT)?;
            wait_for_backends(lab, entrance, &["n1", "n2"])?;
        }
        placed_elsewhere(n1, n3)?;
        running(n1, 3)?;
        let log = n1.netd_log()?;
        ensure!(
            log.contains("verdict{node=@3}") && log.contains("slots leave: the node is down"),
            "no decision is logged"
        );
        n3.thaw()?;
        all_is_well(lab)
    });
}

#[test]
fn the_suspicion_of_a_healthy_node_costs_nothing() {
    in_cluster("goodday", 3, |lab| {
        let [n1, _, n3] = lab.nodes() else { unreachable!() };
        tests::create_app_network(n1)?;
        tests::half_alive::check_suspicions_cost_nothing(lab, n1, n3)
    });
}

#[test]
fn a_node_without_daemons_keeps_its_traffic_as_long_as_its_tasks() {
    in_cluster("daemonless", 3, |lab| {
        let [n1, n2, n3] = lab.nodes() else { unreachable!() };
        publish_web(lab)?;
        let entrances = [n1.at(80), n2.at(80)];
        n3.kill_netd()?;
        says(n1, "node inspect n3", "answers; tasks without a process: 0")?;
        n3.kill_runner()?;
        says(n1, "node inspect n3", "unanswered questions: 6")?;
        ensure!(inspect_node(n1, "n3")?.health == NodeHealth::DaemonDown && homes(n1)?.contains("n3"));
        n3.kill_processes()?;
        ensure!(recovers(lab, &entrances)? < WITHDRAWN);
        ensure!(says(n1, "status", "its tasks are gone")? != 0);
        placed_elsewhere(n1, n3).map(drop)
    });
}

#[test]
fn a_node_that_cannot_probe_the_tasks_of_a_stopped_one_prefers_others() {
    in_cluster("unwatched", 3, |lab| {
        let [n1, _, n3] = lab.nodes() else { unreachable!() };
        // The leader has no endpoint from which it could probe.
        n1.netctl("node drain n1")?.ok()?;
        tests::create_app_network(n1)?;
        tests::create_web(lab, "app", 2)?;
        n1.netctl("service publish web 80")?.ok()?;
        n3.stop_netd()?;
        n3.stop_runner()?;
        n3.kill_processes()?;
        ensure!(recovers(lab, &[n1.at(80)])? < WITHDRAWN);
        ensure!(homes(n1)?.contains("n3"), "a task has moved without evidence");
        Ok(())
    });
}

#[test]
fn the_dead_tasks_of_a_locked_manager_stay_out() {
    in_lab("lockedout", 3, |lab| {
        let [n1, n2, n3] = lab.nodes() else { unreachable!() };
        managers::form(lab, 3)?;
        publish_web(lab)?;
        let unlock = HalfFault::LockedManager.begin(lab, n3, n1)?;
        ensure!(recovers(lab, &[n1.at(80), n2.at(80)])? < WITHDRAWN);
        n3.cut()?;
        for node in [n1, n2] {
            says(node, "node inspect n3", "neither it nor its host answers")?;
        }
        n3.heal()?;
        ensure!(
            recovers(lab, &[n1.at(80), n2.at(80)])?.is_zero(),
            "its tasks got traffic again"
        );
        says(n1, "status", "the host n3 is up, but")?;
        unlock()?;
        all_is_well(lab)
    });
}

#[test]
fn a_copy_of_a_worker_stands_down_and_can_be_reset() {
    let options = Options {
        nodes: 2,
        clients: 2,
        ..Options::default()
    };
    in_lab_with("copied", options, |lab| {
        let ([n1, n2], copy) = ([lab.host("n1")?, lab.host("n2")?], lab.host("client2")?);
        lab.form_cluster()?;
        publish_web(lab)?;
        let task = n2.processes("lab-tool serve")?;
        let reset = HalfFault::Clone.begin(lab, n2, n1)?;
        for host in [n1, n2, copy] {
            ensure!(
                says(
                    host,
                    "status",
                    &format!("it keeps {}, and has refused {}", n2.v4(), copy.v4())
                )? != 0
            );
        }
        eventually("the copy to run no task", LIMIT, || {
            Ok(copy.processes("lab-tool serve")?.is_empty())
        })?;
        ensure!(
            !copy.join(n1, &n1.join_token()?)?.success(),
            "it joined with the key of n2"
        );
        reset()?;
        n1.sees_ready(2, LIMIT)?;
        recovers(lab, &[n1.at(80), n2.at(80)])?;
        ensure!(n2.processes("lab-tool serve")? == task, "the original lost its task");
        copy.power_on()?;
        copy.join(n1, &n1.join_token()?)?.ok()?;
        n1.sees_ready(3, LIMIT).map(drop)
    });
}

#[test]
fn tasks_leave_a_node_whose_runner_has_died_with_them() {
    in_cluster("runnerless", 2, |lab| {
        let [n1, n2] = lab.nodes() else { unreachable!() };
        publish_web(lab)?;
        n2.kill_runner()?;
        says(n1, "status", "netd-run on n2 does not answer")?;
        says(n1, "node ls", "no new tasks: netd-run does not run")?;
        n1.netctl("service scale -d web=4")?.ok()?;
        running(n1, 4)?;
        ensure!(homes(n1)?.contains("n2"), "a running task has moved");
        n2.script("kill -9 $(pidof lab-tool)", &[])?;
        placed_elsewhere(n1, n2)?;
        n2.start_runner()?;
        all_is_well(lab)
    });
}

#[test]
fn the_namespace_of_an_interrupted_detach_is_removed() {
    in_cluster("orphan", 1, |lab| {
        let [n1] = lab.nodes() else { unreachable!() };
        n1.kill_netd()?;
        n1.script(
            "mkdir -p /run/netd/netns && cd /run/netd/netns && touch web.7 && unshare --net=web.7 true",
            &[],
        )?;
        ensure!(tests::attached(n1)?.0.len() == 1);
        n1.start_netd()?;
        eventually("the namespace to go", LIMIT, || Ok(tests::attached(n1)?.0.is_empty())).map(drop)
    });
}
