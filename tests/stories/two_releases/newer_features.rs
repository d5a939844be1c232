//! Features of release 0.3 beside the nodes and the clients of 0.2.

use std::collections::BTreeSet;

use anyhow::ensure;
use lab::eventually;
use model::api::ServiceView;
use tests::encryption::{encryption_of, provide_wireguard};
use tests::managers::SETTLED;
use tests::{SERVICE, create_app_network, desired_tasks, running};

use super::{create_and_publish, form, in_lab_beside, old_programs, start_netd};

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn addresses_ports_and_encryption_wait_for_the_last_old_node() {
    const NEWER: [&str; 11] = [
        "network create small --subnet 10.81.0.0/29",
        "network create ranged --subnet 10.82.0.0/24 --ip-range 10.82.0.128/25",
        "network update wide --subnet-add 10.83.0.0/24",
        "service create vip --network wide --vip 10.80.0.53",
        "service create kept --network wide --ip keep --detach -- sleep 600",
        "service create near --network wide --prefer node",
        "service create shm --network wide --image web --no-resolve-image --replicas 0 --shm-size 1G",
        "cluster update privileged-tasks=deny",
        "service create rtp --network wide --publish 10000-30000/udp",
        "address add 198.18.0.80",
        "cluster update encryption=on --detach",
    ];
    in_lab_beside("0.2", "old-gate", 3, |lab| {
        form(lab, &["n3"], 2)?;
        let n1 = lab.host("n1")?;
        let n3 = lab.host("n3")?;
        n1.netctl("network create wide --subnet 10.80.0.0/24")?.ok()?;
        for line in NEWER {
            let refused = n1.netctl(line)?;
            ensure!(refused.stderr.contains("upgrade netd on n3"), "{refused:?}");
        }
        n3.stop_netd()?;
        n3.use_programs(None)?;
        start_netd(n3, false)?;
        for line in NEWER {
            eventually(line, SETTLED, || Ok(n1.netctl(line)?.ok()?.success()))?;
        }
        let late = lab.client()?;
        late.use_programs(Some(&old_programs()?))?;
        start_netd(late, true)?;
        let refused = late.join(n1, &n1.join_token()?)?;
        ensure!(refused.stderr.contains("has used fields of netd 0.3"), "{refused:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn a_worker_of_0_2_joins_a_cluster_that_confines_workers() {
    in_lab_beside("0.2", "old-confined", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        n2.use_programs(Some(&old_programs()?))?;
        for (node, old) in [(n1, false), (n2, true)] {
            start_netd(node, old)?;
            node.start_runner()?;
        }
        n1.init_cluster_with("--set worker-access=read")?;
        n2.join(n1, &n1.join_token()?)?.ok()?;
        n1.sees_ready(2, SETTLED)?;
        create_app_network(n1)?;
        create_and_publish(lab, n1)?;
        let report = n1.netctl("doctor")?.stdout;
        ensure!(report.contains("names and reports of workers"), "{report}");

        n2.stop_netd()?;
        n2.use_programs(None)?;
        start_netd(n2, false)?;
        let netns = n2.make_netns("t1")?;
        let refused = n2.netctl(&format!(
            "endpoint add t1 --netns {netns} --network app --service {SERVICE}"
        ))?;
        ensure!(refused.stderr.contains("--access operate"), "{refused:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn an_encrypted_network_waits_for_a_worker_of_0_2() {
    in_lab_beside("0.2", "old-encrypted", 2, |lab| {
        form(lab, &["n2"], 2)?;
        lab.nodes().iter().try_for_each(provide_wireguard)?;
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        let create = "network create secure --encrypted --detach";
        let refused = n1.netctl(create)?;
        ensure!(refused.stderr.contains("on every manager; n2 runs 0.2"), "{refused:?}");
        n1.netctl("node demote n2")?.ok()?;
        n1.netctl(create)?.ok()?;
        ensure!(n1.netctl("node promote n2")?.stderr.contains("cannot be a manager"));
        n1.netctl("service create web --network secure --replicas 2 --restart-condition none --detach -- sleep 600")?
            .ok()?;
        eventually("the tasks of both nodes to name n2", SETTLED, || {
            let tasks = desired_tasks(n1)?;
            let waiting = tasks.iter().filter(|task| task.message.contains("n2 runs netd 0.2"));
            ensure!(
                BTreeSet::from_iter(waiting.map(|task| task.node)).len() == 2,
                "{tasks:?}"
            );
            Ok(true)
        })?;
        ensure!(n2.attach("early", "secure", None).is_err());
        n1.netctl("network create plain")?.ok()?;
        n2.attach("unaffected", "plain", None)?;

        n2.stop_netd()?;
        n2.use_programs(None)?;
        start_netd(n2, false)?;
        running(n1, 2)?;
        let seen = encryption_of(n2)?;
        ensure!(seen.phase.sends_encrypted() && seen.networks.len() == 1, "{seen:?}");
        Ok(())
    });
}

#[test]
#[ignore = "needs old programs: cargo xtask test --old-release REV"]
fn netctl_0_2_lists_and_updates_a_service_with_newer_fields() {
    in_lab_beside("0.2", "old-netctl", 2, |lab| {
        lab.form_cluster()?;
        lab.trust_workers()?;
        let worker = lab.host("n2")?;
        worker.netctl("network create app --subnet 10.80.0.0/24")?.ok()?;
        // The alias makes netctl 0.2 replace the whole specification.
        worker
            .netctl("service create db --network app --alias sql --vip 10.80.0.53 --prefer node")?
            .ok()?;
        worker.use_programs(Some(&old_programs()?))?;
        for line in [
            "service ls",
            "service update db --label-add a=b",
            "service inspect db",
            "network ls",
            "status -o json",
        ] {
            worker.netctl(line)?.ok()?;
        }
        worker.use_programs(None)?;
        let listed: Vec<ServiceView> = worker.netctl("service ls -o json")?.json()?;
        let spec = &listed[0].service.spec;
        ensure!(
            spec.labels.contains_key("a") && spec.fields.fixed_vips.len() == 1,
            "{spec:?}"
        );
        Ok(())
    });
}
