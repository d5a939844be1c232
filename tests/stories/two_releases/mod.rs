//! The programs of the previous release run beside today's in one cluster, and are upgraded in place.
//!
//! `NETD_OLD_BIN_DIR` names the folder of the old programs. `cargo xtask test --old-release REV` builds and sets it.

mod containers;
mod forward;
mod gateways;
mod hold;
mod values;
mod way_back;

use std::collections::BTreeSet;
use std::path::PathBuf;

use anyhow::{Context, ensure};
use lab::{Host, Lab, eventually};
use model::api::{ServiceView, TaskState, TaskView};
use tests::load::{command, releases};
use tests::managers::{SETTLED, all_reached, leader, voters};
use tests::{
    SERVICE, address_kept, create_app_network, desired_tasks, in_lab, known, list_nodes, running, status, tally,
};

/// The flags with which a new cluster admits the old programs, and lets workers do what the old release lets them.
const OLD_FORMAT: &str = "--set format=0.6 --set worker-access=operate";
/// The flag for `cluster upgrade --finish` on hosts that may lack WireGuard.
const UNENCRYPTED: &str = "--set encryption=off";
/// A command that needs the format of release 0.5 or a later one.
const FEATURE_OF_0_5: &str = "service create new --volumes stay-all";

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn after_a_downgrade_the_kernel_gives_no_stale_name() {
    in_lab("old-names", 2, |lab| {
        lab.form_cluster_with(OLD_FORMAT)?;
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        create_app_network(n1)?;
        n1.netctl("service create web --network app")?.ok()?;
        n2.attach("t1", "app", None)?;
        let rcode = || anyhow::Ok(tests::rcode_in(&tests::dig(n2, "t1", "web A")?.stdout).to_owned());
        n2.stop_netd()?;
        ensure!(rcode()? == "NOERROR", "the kernel does not answer");
        n2.use_programs(Some(&old_programs()?))?;
        start_netd(n2, true)?;
        n1.netctl("service rm web")?.ok()?;
        eventually("the name to go", SETTLED, || Ok(rcode()? == "NXDOMAIN"))?;
        n2.stop_netd()?;
        // The kernel is silent about unknown names for 15 s, in case netd is only restarting.
        let mut seen = String::new();
        eventually("the kernel to answer", SETTLED * 2, || {
            seen = rcode()?;
            Ok(seen != "no answer")
        })?;
        ensure!(
            matches!(seen.as_str(), "SERVFAIL" | "NXDOMAIN"),
            "the old table is back: {seen}"
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn an_old_worker_works_with_new_managers() {
    in_lab("old-worker", 3, |lab| {
        form(lab, &["n3"], 2)?;
        use_cluster(lab, "n1", "n2")
    });
}

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn a_new_worker_works_with_old_managers() {
    in_lab("new-worker", 3, |lab| {
        form(lab, &["n1", "n2"], 2)?;
        let n3 = lab.host("n3")?;
        n3.netctl("network create x")?.ok()?;
        let refused = n3.netctl("cluster upgrade --finish")?;
        ensure!(
            refused.code == 1 && refused.stderr.contains("n1 runs 0.6"),
            "{refused:?}"
        );
        n3.netctl(FEATURE_OF_0_5)?.ok()?;
        n3.netctl("service rm new")?.ok()?;
        use_cluster(lab, "n1", "n2")
    });
}

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn an_old_manager_leads_and_hands_over_to_a_new_one() {
    in_lab("old-leader", 4, |lab| each_leads(lab, &["n1", "n3"]));
}

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn a_new_manager_leads_and_hands_over_to_an_old_one() {
    in_lab("new-leader", 4, |lab| each_leads(lab, &["n2", "n3"]));
}

/// The backend's node cannot learn the way back from a client that stays silent.
#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn after_an_upgrade_a_task_reaches_its_silent_client() {
    const SERVER: &str = "
import os, socket, sys, time
listener = socket.create_server(('', 80))
print('ready', flush=True)
client = listener.accept()[0]
client.send(b'before\\n')
while not os.path.exists(sys.argv[1]):
    time.sleep(0.2)
client.send(b'after\\n')
listener.accept()[0].send(b'new\\n')
time.sleep(60)";
    in_lab("silent", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        for node in lab.nodes() {
            node.use_programs(Some(&old_programs()?))?;
        }
        lab.form_cluster_with("")?;
        create_app_network(n1)?;
        n1.netctl("service create web --network app")?.ok()?;
        n2.attach("web", "app", Some("web"))?;
        let upgraded = lab.folder().join("upgraded").display().to_string();
        n2.serve_in_netns("web", "serve", &["/usr/bin/python3", "-S", "-c", SERVER, &upgraded])?;
        eventually("the port to be published", SETTLED, || {
            Ok(n1.netctl("service publish web 80")?.ok()?.success())
        })?;
        let read = format!("cat </dev/tcp/{}/80", n1.v4());
        let mut silent = lab.client()?.spawn("silent", &["bash", "-c", &read])?;
        silent.line("before", SETTLED)?;
        n2.stop_netd()?;
        n2.use_programs(None)?;
        start_netd(n2, false)?;
        n2.sees_ready(2, SETTLED)?;
        std::fs::write(upgraded, "")?;
        silent.line("after", SETTLED)?;
        lab.client()?
            .spawn("new", &["bash", "-c", &read])?
            .line("new", SETTLED)
            .map(drop)
    });
}

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn the_old_netctl_keeps_its_exit_codes() {
    in_lab("old-codes", 1, |lab| {
        let n1 = lab.host("n1")?;
        lab.form_cluster()?;
        n1.netctl(FEATURE_OF_0_5)?.ok()?;
        n1.use_programs(Some(&old_programs()?))?;
        for (line, code) in [
            ("network create app", 0),
            ("network create app", 1),
            ("service create db --network app", 0),
            ("service create db --network app", 1),
            ("service update db --label-add a=b", 0),
            ("service update new --label-add a=b", 0),
            ("service ls", 0),
            ("service rm db", 0),
            ("service rm db", 1),
        ] {
            let output = n1.netctl(line)?;
            ensure!(output.code == code, "{output:?}");
        }
        n1.use_programs(None)?;
        ensure!(tests::inspect_service(n1, "new")?.service.spec.stay_all);
        Ok(())
    });
}

fn old_programs() -> anyhow::Result<PathBuf> {
    let folder = std::env::var("NETD_OLD_BIN_DIR");
    let folder = folder.context("NETD_OLD_BIN_DIR is not set; try: cargo xtask test --old-release REV")?;
    std::fs::canonicalize(&folder).with_context(|| format!("opening NETD_OLD_BIN_DIR={folder}"))
}

/// Starts netd and checks that the process is of the intended release.
fn start_netd(node: &Host, old: bool) -> anyhow::Result<()> {
    node.start_netd()?;
    let program = std::fs::read_link(format!("/proc/{}/exe", node.netd_pid()?))?;
    let is_old = program == old_programs()?.join("netd").canonicalize()?;
    ensure!(is_old == old, "{} runs {}", node.name(), program.display());
    Ok(())
}

/// Restarts the daemons of a node with today's programs, in a cluster of two nodes.
fn upgrade(node: &Host) -> anyhow::Result<()> {
    node.stop_netd()?;
    node.stop_runner()?;
    node.use_programs(None)?;
    start_netd(node, false)?;
    node.start_runner()?;
    node.sees_ready(2, SETTLED).map(drop)
}

/// Runs `cluster upgrade --finish` with `flags`, as soon as the leader has heard that every node is upgraded.
fn finish(manager: &Host, flags: &str) -> anyhow::Result<()> {
    let line = format!("cluster upgrade --finish {flags}");
    eventually("the upgrade to finish", SETTLED, || {
        manager.netctl(line.trim_end())?.ok().map(|_| true)
    })
    .map(drop)
}

/// Forms a cluster whose first nodes are managers. n1 leads, and the workers join through the follower n2.
fn form(lab: &Lab, old: &[&str], managers: usize) -> anyhow::Result<()> {
    form_with(lab, old, managers, if old.contains(&"n1") { "" } else { OLD_FORMAT })
}

/// Like [`form`], with these flags for `cluster init`.
fn form_with(lab: &Lab, old: &[&str], managers: usize, flags: &str) -> anyhow::Result<()> {
    for name in old {
        lab.host(name)?.use_programs(Some(&old_programs()?))?;
    }
    for node in lab.nodes() {
        start_netd(node, old.contains(&node.name()))?;
        node.start_runner()?;
    }
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    n1.init_cluster_with(flags)?;
    let token = n1.netctl("cluster token manager -q")?.ok()?.stdout;
    for manager in &lab.nodes()[1..managers] {
        manager.join(n1, token.trim())?.ok()?;
    }
    all_reached(n2, managers)?;
    for worker in &lab.nodes()[managers..] {
        worker.join(n2, &n2.join_token()?)?.ok()?;
    }
    for node in lab.nodes() {
        node.sees_ready(lab.nodes().len(), SETTLED)?;
    }
    create_app_network(n2).map(drop)
}

/// Two managers and two workers, one of each from the old release.
fn each_leads(lab: &Lab, old: &[&str]) -> anyhow::Result<()> {
    form(lab, old, 2)?;
    use_cluster(lab, "n1", "n2")?;
    lab.host("n2")?.netctl("cluster transfer n2")?.ok()?;
    use_cluster(lab, "n2", "n1")
}

/// Sends every change through the follower, and reads on every node.
fn use_cluster(lab: &Lab, leading: &str, follower: &str) -> anyhow::Result<()> {
    let follower = lab.host(follower)?;
    create_and_publish(lab, follower)?;
    read_everywhere(lab, lab.host(leading)?)?;
    follower.netctl("cluster update site-update-order=start-first")?.ok()?;
    diagnose_everywhere(lab)?;
    change_and_remove(lab, follower)?;
    ensure!(leader(lab, follower)?.name() == leading, "{leading} lost the lead");
    Ok(())
}

/// Runs a task on each node. The port of each node must lead to all of them.
fn create_and_publish(lab: &Lab, manager: &Host) -> anyhow::Result<()> {
    let (count, command) = (lab.nodes().len(), command(manager, "one"));
    manager
        .netctl(&format!(
            "service create {SERVICE} --network app --replicas {count} -- {command}"
        ))?
        .ok()?;
    running(manager, count)?;
    known(lab, SERVICE, count.try_into()?)?;
    manager.netctl(&format!("service publish {SERVICE} 80"))?.ok()?;
    for node in lab.nodes() {
        let answers = address_kept(lab.client()?, None, &format!("--to {} -n 100", node.at(80)))?;
        ensure!(answers.answered.len() == count, "through {}: {answers}", node.name());
    }
    Ok(())
}

fn read_everywhere(lab: &Lab, leading: &Host) -> anyhow::Result<()> {
    for node in lab.nodes() {
        let what = format!("{} to show what the leader {} knows", node.name(), leading.name());
        eventually(&what, SETTLED, || {
            read_tasks(lab, node)?;
            read_nodes(lab, node, leading)?;
            Ok(true)
        })?;
    }
    Ok(())
}

/// These verbs open streams from each release to the other.
fn diagnose_everywhere(lab: &Lab) -> anyhow::Result<()> {
    for node in lab.nodes() {
        for task in desired_tasks(node)? {
            ensure!(tests::containers::in_task(node, &task.id.to_string(), "echo in")? == "in");
        }
        node.netctl(&format!("trace {SERVICE}.1 {SERVICE}:80"))?.ok()?;
        let flows = node.netctl("flows --total")?.ok()?;
        ensure!(flows.stderr.is_empty() && flows.stdout.contains(SERVICE), "{flows:?}");
    }
    Ok(())
}

/// Only the leader has the states and the logs of other nodes' tasks.
fn read_tasks(lab: &Lab, node: &Host) -> anyhow::Result<()> {
    let services: Vec<ServiceView> = node.netctl("service ls -o json")?.json()?;
    let ready: Vec<_> = services.iter().map(|s| (s.name.as_str(), s.ready as usize)).collect();
    ensure!(ready == [(SERVICE, lab.nodes().len())], "service ls: {ready:?}");
    let running_in = |words: &str| -> anyhow::Result<BTreeSet<String>> {
        let tasks: Vec<TaskView> = node.netctl(&format!("{words} -o json"))?.json()?;
        let tasks = tasks.iter().filter(|t| t.desired && t.state == TaskState::Running);
        Ok(tasks.map(|t| format!("{}@{}", t.id, t.hostname)).collect())
    };
    let all = running_in(&format!("service ps {SERVICE}"))?;
    ensure!(all.len() == lab.nodes().len(), "service ps: {all:?}");
    ensure!(running_in("task ls")? == all, "task ls differs from {all:?}");
    let logs = node.netctl(&format!("service logs {SERVICE}"))?.ok()?.stdout;
    for task in &all {
        let (id, home) = task.split_once('@').context("a task without a node")?;
        for words in [format!("node ps {home}"), format!("task inspect {id}")] {
            let found = running_in(&words)?;
            ensure!(found.iter().eq([task]), "{words}: {found:?}");
        }
        let line = format!("{task} | ready");
        ensure!(logs.contains(&line), "service logs lacks {line:?}: {logs}");
        let own = node.netctl(&format!("task logs {id} --tail 1"))?.ok()?.stdout;
        ensure!(
            own.starts_with(&line) && own.lines().count() == 1,
            "task logs {id}: {own}"
        );
    }
    Ok(())
}

fn read_nodes(lab: &Lab, node: &Host, leading: &Host) -> anyhow::Result<()> {
    let (id, nodes) = (status(leading)?.me, list_nodes(node)?);
    let complete = nodes.len() == lab.nodes().len() && nodes.iter().all(|n| n.applied.is_some() && n.tasks == 1);
    ensure!(
        complete && nodes.iter().all(|n| n.leader == (Some(n.id) == id)),
        "node ls: {nodes:?}"
    );
    let own = status(node)?;
    ensure!(
        own.leader == id && own.converged == Some(true) && own.problems.is_empty(),
        "status: {own:?}"
    );
    let voting = voters(node)?;
    ensure!(
        voting.len() > 1 && voting == voters(leading)?,
        "cluster members: {voting:?}"
    );
    Ok(())
}

fn change_and_remove(lab: &Lab, manager: &Host) -> anyhow::Result<()> {
    let (client, voting) = (lab.client()?, voters(manager)?);
    for worker in lab.nodes().iter().filter(|n| !voting.contains(n.name())) {
        let refused = worker.netctl("cluster update node-grace=11s")?;
        ensure!(refused.code == 1 && refused.stderr.contains("manager"), "{refused:?}");
    }
    let refused = manager.netctl("network rm app")?;
    ensure!(refused.code == 1 && refused.stderr.contains(SERVICE), "{refused:?}");

    let update = format!(
        "service update {SERVICE} --update-parallelism 2 -- {}",
        command(manager, "two")
    );
    manager.netctl(&update)?.ok()?;
    manager.netctl(&format!("service scale {SERVICE}=5"))?.ok()?;
    running(manager, 5)?;
    known(lab, SERVICE, 5)?;
    for node in lab.nodes() {
        eventually("only updated tasks to answer", SETTLED, || {
            Ok(releases(client, &node.at(80))? == ["two"])
        })?;
    }
    manager.netctl(&format!("service rm {SERVICE}"))?.ok()?;
    for node in lab.nodes() {
        eventually(&format!("{} to drop the service", node.name()), SETTLED, || {
            let answers = tally(client, None, &format!("--to {} -n 3 --timeout-ms 300", node.at(80)))?;
            Ok(answers.ok() == 0 && node.processes("lab-tool serve")?.is_empty())
        })?;
    }
    Ok(())
}
