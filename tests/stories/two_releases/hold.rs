//! A node is upgraded although its cluster has not finished the previous upgrade. It holds until the operator has.

use anyhow::ensure;
use lab::{Host, Lab, eventually};
use model::{api::UpgradeView, format::FINISH_COMMAND};
use tests::load::Load;
use tests::managers::SETTLED;
use tests::{address_kept, create_app_network, in_lab, status};

use super::way_back::install;
use super::{UNENCRYPTED, change_and_remove, create_and_publish, finish, form_with, old_programs, upgrade};

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn a_worker_holds_without_loss_until_the_old_leader_finishes() {
    in_lab("hold-worker", 2, |lab| {
        let (n1, n2) = serve_in_format(lab, "0.5")?;
        let tasks = n2.processes("lab-tool serve")?;
        let mut load = Load::start(lab.client()?, "hold", &n2.at(80), 30)?;

        upgrade(n2)?;
        holds(lab, n2)?;
        finish(n1, "")?;
        is_released(n2)?;

        ensure!(load.runs(), "the load ended before the hold did");
        load.unharmed("the hold and its end")?;
        ensure!(n2.processes("lab-tool serve")? == tasks, "a task was replaced");
        change_and_remove(lab, n1)
    });
}

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn a_leader_on_hold_can_go_back_or_finish_beside_an_old_worker() {
    in_lab("hold-leader", 2, |lab| {
        let (n1, n2) = serve_in_format(lab, "0.3")?;

        upgrade(n1)?;
        holds(lab, n1)?;
        install(n1, Some(&old_programs()?))?;
        n1.sees_ready(2, SETTLED)?;
        n1.netctl("node label n2 downgraded=yes")?.ok()?;

        upgrade(n1)?;
        holds(lab, n1)?;
        finish(n1, "")?;
        is_released(n1)?;

        upgrade(n2)?;
        finish(n1, UNENCRYPTED)?;
        opens_no_port_to_ipv6_clients(n1)?;
        change_and_remove(lab, n1)
    });
}

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn a_manager_on_hold_recovers_a_lost_quorum() {
    in_lab("hold-quorum", 3, |lab| {
        form_with(lab, &["n1", "n2", "n3"], 2, "--set format=0.5")?;
        let n1 = lab.host("n1")?;
        install(n1, None)?;
        lab.host("n2")?.stop_netd()?;

        eventually("the recovery", SETTLED, || {
            n1.netctl("cluster init --force-new")?.ok().map(|_| true)
        })?;
        ensure!(reports_hold(n1)?, "only the operator finishes an upgrade");
        n1.netctl("node rm --force n2")?.ok()?;
        finish(n1, "")?;
        is_released(n1)?;
        n1.netctl("network create x")?.ok().map(drop)
    });
}

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn a_new_node_says_that_it_is_on_hold() {
    in_lab("hold-join", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        n1.use_programs(Some(&old_programs()?))?;
        n1.start_netd()?;
        n2.start_netd()?;
        n1.init_cluster_with("--set format=0.5")?;

        let joined = n2.join(n1, &n1.join_token()?)?.ok()?;
        ensure!(joined.stderr.contains(FINISH_COMMAND), "{joined:?}");

        n1.sees_ready(2, SETTLED)?;
        finish(n1, "")?;
        is_released(n2)
    });
}

/// Lets the old programs serve a task on the manager and one on the worker. Returns these nodes.
fn serve_in_format<'a>(lab: &'a Lab, format: &str) -> anyhow::Result<(&'a Host, &'a Host)> {
    let (manager, worker) = (lab.host("n1")?, lab.host("n2")?);
    for node in lab.nodes() {
        node.use_programs(Some(&old_programs()?))?;
    }
    lab.form_cluster_with(&format!("--set format={format}"))?;
    create_app_network(manager)?;
    create_and_publish(lab, manager)?;
    Ok((manager, worker))
}

fn reports_hold(node: &Host) -> anyhow::Result<bool> {
    let problems = status(node)?.problems;
    Ok(problems.iter().any(|problem| problem.contains(FINISH_COMMAND)))
}

/// `node` refuses changes and writes nothing to its kernel, while both tasks answer through both nodes.
fn holds(lab: &Lab, node: &Host) -> anyhow::Result<()> {
    ensure!(reports_hold(node)?);
    let refused = node.netctl("network create x")?;
    ensure!(
        refused.code == 1 && refused.stderr.contains(FINISH_COMMAND),
        "{refused:?}"
    );

    for entry in lab.nodes() {
        let answers = address_kept(lab.client()?, None, &format!("--to {} -n 100", entry.at(80)))?;
        ensure!(answers.answered.len() == 2, "through {}: {answers}", entry.name());
    }
    ensure!(status(node)?.writes.runs == 0);
    Ok(())
}

/// `node` serves in the previous release's format.
fn is_released(node: &Host) -> anyhow::Result<()> {
    eventually("the hold to end", SETTLED, || {
        Ok(status(node)?.writes.runs > 0 && !reports_hold(node)?)
    })?;
    let upgrade: UpgradeView = node.netctl("cluster upgrade -o json")?.json()?;
    ensure!(upgrade.format == "0.6" && !upgrade.on_hold, "{upgrade:?}");
    Ok(())
}

/// A cluster from before the setting `nat64` keeps it off, and the doctor names the ports that it would open.
fn opens_no_port_to_ipv6_clients(manager: &Host) -> anyhow::Result<()> {
    manager.netctl("network create four")?.ok()?;
    manager.netctl("service create four --network four")?.ok()?;
    manager.netctl("service publish four 8080")?.ok()?;
    let report = manager.netctl("doctor")?.stdout;
    ensure!(
        report.contains("8080/tcp of four") && report.contains("nat64=on"),
        "{report}"
    );
    manager.netctl("service rm four")?.ok().map(drop)
}
