//! A backup that has aged is restored, among surviving nodes and without them.

mod every_feature;

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use serde_json::Value;
use tests::encryption::{provide_wireguard, set_encryption};
use tests::{all_answered, create_app_network, desired_tasks, in_cluster, in_lab, start_web, status};

const LIMIT: Duration = Duration::from_secs(60);

/// Returns the arguments of a restore.
fn back_up(manager: &Host) -> Result<String> {
    fs::write(manager.folder().join("backup.key"), "a passphrase of no worth")?;
    let backup = format!("{0}/backup --key-file {0}/backup.key", manager.folder().display());
    manager.netctl(&format!("cluster backup {backup}"))?.ok()?;
    Ok(backup)
}

fn lose_state(manager: &Host) -> Result<()> {
    manager.kill_netd()?;
    fs::remove_dir_all(manager.folder().join("state"))?;
    manager.start_netd().map(drop)
}

fn restore(host: &Host, backup: &str) -> Result<String> {
    Ok(host
        .netctl(&format!("cluster restore {backup} --advertise-addr {}", host.v4()))?
        .ok()?
        .all())
}

fn serves(lab: &Lab, through: &Host) -> Result<()> {
    let words = format!("--to {} -n 5", through.at(90));
    eventually("web to answer", LIMIT, || {
        all_answered(lab.client()?, None, &words).map(|_| true)
    })
    .map(drop)
}

#[test]
fn a_restored_manager_listens_on_the_port_that_it_advertises() {
    in_lab("restore-port", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        n1.start_netd()?;
        n2.start_netd()?;
        n1.init_cluster_with("--listen-addr 0.0.0.0:12377")?;
        let (token, at) = (n1.join_token()?, n1.at(12377));
        n2.netctl(&format!("cluster join {token} {at} --advertise-addr {}", n2.v4()))?
            .ok()?;
        let backup = back_up(n1)?;
        lose_state(n1)?;
        let said = n1
            .netctl(&format!("cluster restore {backup} --advertise-addr {at}"))?
            .ok()?
            .all();
        ensure!(!said.contains("no word yet"), "{said}");
        n1.sees_ready(2, LIMIT).map(drop)
    });
}

#[test]
fn survivors_keep_their_addresses_and_their_encryption() {
    in_cluster("restore-survivors", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        lab.nodes().iter().try_for_each(provide_wireguard)?;
        create_app_network(n1)?;
        n1.netctl("node drain n1")?.ok()?;
        // So n2 gets its block of addresses only after the backup.
        n1.netctl("cluster update node-grace=1h daemon-grace=1h")?.ok()?;
        start_web(n1, "app", 0)?;
        n1.netctl("service publish web 90:80")?.ok()?;
        n2.pause_netd()?;
        n1.netctl("service scale web=2 --detach")?.ok()?;
        let backup = back_up(n1)?;
        n2.resume_netd()?;
        n1.netctl("service scale web=2")?.ok()?;
        n1.netctl("network create late")?.ok()?;
        set_encryption(n1, "on")?;
        let tasks = || {
            anyhow::Ok(Vec::from_iter(
                desired_tasks(n1)?.into_iter().map(|task| (task.pid, task.addresses)),
            ))
        };
        let before = tasks()?;

        let shown = n2.netctl(&format!("cluster restore {backup} --dry-run"))?.ok()?.stdout;
        ensure!(
            shown.contains(" ago\nlast change") && shown.contains("services     web") && !shown.contains("late"),
            "{shown}"
        );
        for round in 1..=2 {
            lose_state(n1)?;
            let said = restore(n1, &backup)?;
            ensure!(
                !said.contains("no word") && (round > 1 || said.contains("network late was created")),
                "{said}"
            );
            eventually("n2 to follow", LIMIT, || {
                Ok(status(n2)?.revision == status(n1)?.revision)
            })?;
            serves(lab, n1).with_context(|| format!("restore {round}"))?;
            eventually("the same tasks", LIMIT, || Ok(tasks()? == before))?;
            for node in lab.nodes() {
                let tunnel = serde_json::to_value(status(node)?.encryption)?;
                ensure!(tunnel["phase"] == "on", "{}: {tunnel}", node.name());
            }
        }
        Ok(())
    });
}

#[test]
fn every_feature_is_restored_on_surviving_hosts_and_on_a_new_one() {
    in_lab("restore-features", 3, |lab| {
        let (n1, n2, n3) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?);
        n1.start_netd()?;
        n1.init_cluster_with("--set node-grace=1s")?;
        every_feature::fill(n1, n2)?;
        n1.netctl("service publish web 90:80")?.ok()?;
        let specs = |host: &Host| -> Result<Vec<Value>> {
            every_feature::SERVICES
                .iter()
                .map(|name| Ok(every_feature::service(host, name)?["spec"].take()))
                .collect()
        };
        let (before, backup) = (specs(n1)?, back_up(n1)?);
        for line in ["service scale web=2", "network create late", "node rekey n2"] {
            n1.netctl(line)?.ok()?;
        }

        lose_state(n1)?;
        let said = restore(n1, &backup)?;
        ensure!(
            said.contains("service web was changed") && specs(n1)? == before,
            "{said}"
        );
        serves(lab, n2).context("on surviving hosts")?;

        n1.power_cut()?;
        n2.power_cut()?;
        provide_wireguard(n3)?;
        n3.start_netd()?;
        n3.start_runner()?;
        let said = restore(n3, &backup)?;
        ensure!(
            said.contains("no word yet from n1, n2") && specs(n3)? == before,
            "{said}"
        );
        serves(lab, n3).context("on a new host")?;
        n3.netctl("service create new --network app --user nobody -- sleep 600")?
            .ok()
            .map(drop)
    });
}
