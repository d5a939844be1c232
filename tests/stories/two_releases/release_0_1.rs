//! Features of release 0.2 beside the nodes and the runner of 0.1.

use anyhow::ensure;
use lab::{Host, Lab, eventually};
use tests::known;
use tests::managers::SETTLED;

use super::{form, in_lab_beside, old_programs, start_netd};

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn refusals_name_a_worker_of_0_1() {
    in_lab_beside("0.1", "old-named", 3, |lab| {
        form(lab, &["n3"], 2)?;
        rows_stay_readable(lab)?;
        exec_names_the_old_node(lab.host("n1")?)?;
        let report = lab.host("n1")?.netctl("doctor")?.stdout;
        let skips = |line: &str| line.contains("skipped  n3") && line.contains("n3 runs 0.1");
        ensure!(report.lines().any(skips), "{report}");
        Ok(())
    });
}

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn old_programs_meet_a_new_cluster() {
    in_lab_beside("0.1", "old-meets-new", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        n1.start_netd()?;
        n1.init_cluster_with("")?;
        n1.netctl("service create vm --runner mine --replicas 0")?.ok()?;
        old_runner_gets_plain_tasks_only(n1)?;
        n2.use_programs(Some(&old_programs()?))?;
        start_netd(n2, true)?;
        let refused = n2.join(n1, &n1.join_token()?)?;
        ensure!(
            refused.code == 1 && refused.stderr.contains("service vm needs netd 0.2"),
            "{refused:?}"
        );
        n1.netctl("service rm vm")?.ok()?;
        for kind in ["service", "network"] {
            n1.netctl(&format!("{kind} create a_b"))?.ok()?;
            let refused = n2.join(n1, &n1.join_token()?)?;
            ensure!(
                refused.stderr.contains(&format!("{kind} a_b needs netd 0.2")),
                "{refused:?}"
            );
            n1.netctl(&format!("{kind} rm a_b"))?.ok()?;
        }
        n2.join(n1, &n1.join_token()?)?.ok()?;
        for line in [
            "network create a_b",
            "service create a_b",
            "service create a --network a_b",
            "service create a --alias b",
        ] {
            let refused = n1.netctl(line)?;
            ensure!(refused.stderr.contains("upgrade netd on n2"), "{refused:?}");
        }
        n1.netctl("network create labelled --label a=b")?.ok()?;
        let refused = n1.netctl("service create vm --user 7 -- sleep 1")?;
        ensure!(refused.stderr.contains("upgrade netd on n2"), "{refused:?}");

        n2.stop_netd()?;
        n2.use_programs(None)?;
        start_netd(n2, false)?;
        eventually(
            "the upgraded worker to get the labels that 0.1 ignored",
            SETTLED,
            || {
                let network: serde_json::Value = n2.netctl("network inspect labelled")?.json()?;
                Ok(network["labels"]["a"] == "b")
            },
        )
        .map(drop)
    });
}

fn exec_names_the_old_node(manager: &Host) -> anyhow::Result<()> {
    manager
        .netctl("service create old --network app --constraint node.hostname==n3 -- sleep 999")?
        .ok()?;
    let refused = manager.netctl("exec old -- true")?;
    ensure!(
        refused.code == 1 && refused.stderr.contains("n3 runs 0.1"),
        "{refused:?}"
    );
    manager.netctl("service rm old")?.ok().map(drop)
}

fn old_runner_gets_plain_tasks_only(node: &Host) -> anyhow::Result<()> {
    node.use_programs(Some(&old_programs()?))?;
    node.start_runner()?;
    let newer = |method, body| tests::managers::http(&node.socket(), method, "/v1/services/a_b", None, body);
    ensure!(newer("PUT", r#"{"command":["sleep","600"]}"#)?.0 == 200);
    node.netctl("service create first -- sleep 600")?.ok()?;
    newer("DELETE", "")?;
    node.use_programs(None)?;
    node.netctl("service create confined --detach --user 7 -- sleep 601")?
        .ok()?;
    node.netctl("service create plain -- sleep 602")?.ok()?;
    ensure!(node.processes("sleep 601")?.is_empty(), "it runs as root");
    for name in ["first", "confined", "plain"] {
        node.netctl(&format!("service rm {name}"))?.ok()?;
    }
    Ok(())
}

/// The old n3 must see an endpoint whose row would have extras among new nodes.
fn rows_stay_readable(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    n1.netctl("service create db --network app")?.ok()?;
    n1.attach("db", "app", Some("db"))?;
    let newer = [
        "endpoint update db --weight 2",
        "service update db --runner vm",
        "service update db --sticky source-ip",
    ];
    let newer_with_ebpf = (!tests::by_ipvs()).then_some("service update db --lb rr");
    for words in newer.into_iter().chain(newer_with_ebpf) {
        let refused = n1.netctl(words)?;
        ensure!(refused.stderr.contains("upgrade netd on n3"), "{refused:?}");
    }
    for healthy in [true, false, true] {
        n1.netctl(&format!("endpoint update db --healthy {healthy}"))?.ok()?;
        known(lab, "db", healthy.into())?;
    }
    n1.netctl("endpoint rm db")?.ok()?;
    n1.netctl("service rm db")?.ok().map(drop)
}
