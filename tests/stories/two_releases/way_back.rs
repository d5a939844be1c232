//! A cluster under traffic is upgraded, used, and taken back. Only the operator closes that way.

use std::path::Path;

use anyhow::ensure;
use lab::{Host, Lab, eventually};
use serde_json::{Value, json};
use tests::load::{Datagrams, Load};
use tests::managers::{SETTLED, all_reached, http, leader};
use tests::{SERVICE, create_app_network, desired_tasks, in_lab, inspect_service};

use super::{
    FEATURE_OF_0_5, OLD_FORMAT, UNENCRYPTED, change_and_remove, create_and_publish, finish, form, old_programs,
    read_everywhere, start_netd,
};

/// Long enough for both rounds through four nodes with debug programs.
const LOAD_SECONDS: u32 = 100;

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn an_upgrade_and_a_downgrade_keep_tasks_and_connections() {
    in_lab("upgrade", 4, |lab| {
        form(lab, &["n1", "n2", "n3", "n4"], 3)?;
        let n1 = lab.host("n1")?;
        create_and_publish(lab, n1)?;
        n1.netctl(&format!("service publish {SERVICE} 80/udp"))?.ok()?;
        let mut load = Load::start(lab.client()?, "upgrade", &n1.at(80), LOAD_SECONDS)?;
        let datagrams = Datagrams::start(lab.client()?, "datagrams", &n1.at(80), 500, LOAD_SECONDS)?;
        await_grown_maps(lab)?;

        install_everywhere(lab, None)?;
        use_as_before(n1)?;
        let stored = read_stored(n1)?;
        install_everywhere(lab, Some(&old_programs()?))?;
        for node in lab.nodes() {
            ensure!(read_stored(node)? == stored, "{} reads something else", node.name());
        }
        ensure!(load.runs(), "the load ended before the downgrade did");
        load.unharmed("the upgrade and the downgrade")?;
        datagrams.unharmed("the upgrade and the downgrade")?;

        for name in ["once", "2048", "new"] {
            n1.netctl(&format!("service rm {name}"))?.ok()?;
        }
        install_everywhere(lab, None)?;
        finish(n1, &format!("{UNENCRYPTED} --set worker-access=operate"))?;
        read_everywhere(lab, leader(lab, n1)?)?;
        change_and_remove(lab, n1)?;
        let late = lab.client()?;
        late.use_programs(Some(&old_programs()?))?;
        start_netd(late, true)?;
        let refused = late.join(n1, &n1.join_token()?)?;
        ensure!(refused.stderr.contains("needs 0.7 or newer"), "{refused:?}");
        Ok(())
    });
}

/// The steps of docs/guides/upgrades.md.
#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn a_backup_leads_back_from_a_finished_upgrade() {
    in_lab("restore-old", 2, |lab| {
        lab.form_cluster_with(OLD_FORMAT)?;
        let n1 = lab.host("n1")?;
        let n2 = lab.host("n2")?;
        create_app_network(n1)?;
        std::fs::write(lab.folder().join("key"), "seals the backup of a test")?;
        let files = format!("{0}/backup --key-file {0}/key", lab.folder().display());
        n1.netctl(&format!("cluster backup {files}"))?.ok()?;
        finish(n1, UNENCRYPTED)?;
        for line in [FEATURE_OF_0_5, "cluster leave --force"] {
            n1.netctl(line)?.ok()?;
        }
        install(n1, Some(&old_programs()?))?;
        n1.netctl(&format!("cluster restore {files} --advertise-addr {}", n1.v4()))?
            .ok()?;
        n1.sees_ready(2, SETTLED)?;
        install(n2, Some(&old_programs()?))?;
        n2.sees_ready(2, SETTLED)?;
        create_and_publish(lab, n1)
    });
}

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn the_old_release_is_refused_after_the_upgrade_and_loses_nothing() {
    in_lab("too-old", 2, |lab| {
        lab.form_cluster()?;
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;

        for node in lab.nodes() {
            install(node, Some(&old_programs()?))?;
            eventually(&format!("the refusal of {}", node.name()), SETTLED, || {
                let status = node.netctl("status")?;
                ensure!(
                    !status.success() && status.all().contains("needs 0.7 or newer"),
                    "{status:?}"
                );
                Ok(true)
            })?;
            install(node, None)?;
            n1.sees_ready(2, SETTLED)?;
        }
        create_and_publish(lab, n1)
    });
}

/// In the order of docs/guides/upgrades.md: the runner first.
pub(super) fn install(node: &Host, programs: Option<&Path>) -> anyhow::Result<()> {
    node.use_programs(programs)?;
    ensure!(node.stop_runner()? == 0, "netd-run failed on SIGTERM");
    node.start_runner()?;
    ensure!(node.stop_netd()? == 0, "netd failed on SIGTERM");
    start_netd(node, programs.is_some())
}

/// Restarts node after node with these programs, or today's. No task may notice.
fn install_everywhere(lab: &Lab, programs: Option<&Path>) -> anyhow::Result<()> {
    let processes = |host: &Host| -> anyhow::Result<Vec<_>> {
        let tasks = desired_tasks(host)?.into_iter();
        Ok(tasks
            .map(|t| (t.id, t.node, t.state, t.pid, t.restarts, t.addresses))
            .collect())
    };
    let before = processes(lab.host("n1")?)?;
    for node in lab.nodes() {
        install(node, programs)?;
        node.sees_ready(4, SETTLED)?;
        all_reached(node, 3)?;
        eventually(&format!("the same tasks on {}", node.name()), SETTLED, || {
            let now = processes(node)?;
            ensure!(now == before, "{now:?} instead of {before:?}");
            Ok(true)
        })?;
    }
    Ok(())
}

/// Uses what the old release offered, and above all what the new one stores otherwise. Snapshots hold it too.
fn use_as_before(manager: &Host) -> anyhow::Result<()> {
    let from_docker = json!({"replicas": 0, "run": {"image": "web"}, "ports_optional": true, "monitor_overlaps": true});
    let path = "/v1/services/2048?resolve_image=false";
    let (status, answer) = http(&manager.socket(), "PUT", path, None, &from_docker.to_string())?;
    ensure!(status == 200, "{answer}");
    for line in [
        "cluster update snapshot-interval=10 worker-access=read privileged-tasks=deny",
        "network create small --subnet 10.81.0.0/28",
        "service create once --network small --restart-condition none --detach -- true",
    ] {
        manager.netctl(line)?.ok()?;
    }
    eventually("a task to end for good", SETTLED, || {
        Ok(inspect_service(manager, "once")?.complete == 1)
    })?;
    manager.netctl(FEATURE_OF_0_5)?.ok()?;
    for round in 0..12 {
        manager.netctl(&format!("node label n1 round={round}"))?.ok()?;
    }
    Ok(())
}

fn read_stored(node: &Host) -> anyhow::Result<Vec<Value>> {
    let mut stored = Vec::new();
    for (line, part) in [
        ("service inspect 2048", "spec"),
        ("service inspect new", "spec"),
        ("service inspect once", "complete"),
        ("network inspect small", "subnet"),
        ("node inspect n4", "access"),
        ("cluster inspect", "settings"),
    ] {
        let mut answer: Value = node.netctl(&format!("{line} -o json"))?.json()?;
        ensure!(!answer[part].is_null(), "{line} lacks {part}");
        stored.push(answer[part].take());
    }
    Ok(stored)
}

/// A node in use has maps of full size. A stop during their growth would wait for the verifier.
fn await_grown_maps(lab: &Lab) -> anyhow::Result<()> {
    if tests::by_ipvs() {
        return Ok(());
    }
    for node in lab.nodes() {
        eventually("the maps of flows to grow", 3 * SETTLED, || {
            Ok(node.netd_log()?.contains("the eBPF maps have grown"))
        })?;
    }
    Ok(())
}
