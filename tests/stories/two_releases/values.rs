//! A worker that release 0.6 has confined stores the values of all services, until the upgrade is finished.

use anyhow::ensure;
use lab::eventually;
use tests::{create_app_network, in_lab, known, managers::SETTLED};

use super::{UNENCRYPTED, finish, old_programs, upgrade};
use crate::stolen_worker::values::files_with;

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn the_end_of_the_upgrade_takes_foreign_values_from_a_worker_and_restarts_no_task() {
    in_lab("old-values", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        for node in lab.nodes() {
            node.use_programs(Some(&old_programs()?))?;
        }
        lab.form_cluster_with("")?;
        create_app_network(n1)?;
        for (name, node, word) in [("db", "n1", "HIDDEN"), ("own", "n2", "MINE")] {
            let flags = format!("--network app --constraint node.hostname=={node} -e WORD={word}");
            n1.netctl(&format!("service create {name} {flags} -- sleep 601"))?
                .ok()?;
        }
        let tasks = || anyhow::Ok([n1.processes("sleep 601")?, n2.processes("sleep 601")?]);
        let before = tasks()?;

        upgrade(n1)?;
        upgrade(n2)?;
        ensure!(files_with(n2, "HIDDEN")?.contains("intent"));
        finish(n1, UNENCRYPTED)?;
        eventually("the worker to rewrite its files", SETTLED, || {
            Ok(files_with(n2, "HIDDEN")?.is_empty())
        })?;
        ensure!(files_with(n2, "MINE")?.contains("intent"));

        known(lab, "own", 1)?;
        ensure!(before.iter().all(|pids| pids.len() == 1) && tasks()? == before);
        Ok(())
    });
}
