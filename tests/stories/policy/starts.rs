//! Policy from an endpoint's first packet.

use anyhow::{Result, ensure};
use serde_json::json;

use super::scene::{LIMIT, Scene, expect};

pub(super) fn an_address_brings_no_rights(scene: &Scene<'_>) -> Result<()> {
    scene.allow(&["web db:80"])?;
    scene.modes("enforce", "off")?;
    let n1 = scene.n1;
    for (service, result) in [("web", "passes"), ("cron", "dropped")] {
        let netns = n1.make_netns(&format!("heir-{service}"))?;
        let body = json!({"network": "app", "service": service, "netns": netns, "interface": "eth0", "owner": "test", "addresses": ["10.77.9.9"]});
        let (status, answer) =
            tests::managers::http(&n1.socket(), "PUT", "/v1/attachments/heir", None, &body.to_string())?;
        ensure!(status == 200 && answer.contains("10.77.9.9"), "{answer}");
        expect(n1, Some(&netns), &[scene.to_db(80, result)])?;
        scene.netctl("endpoint rm heir")?;
    }
    Ok(())
}

/// Each job sends a single datagram, so no retransmission hides a late rule.
pub(super) fn the_first_packet_is_judged_rightly(scene: &Scene<'_>) -> Result<()> {
    scene.modes("enforce", "off")?;
    let outside = scene.lab.client()?.v4();
    for (name, count, label, to, wait_ms) in [
        (
            "good",
            100,
            "netd.allow.to=db:90/udp",
            format!("{}:90", scene.vip.v4),
            10_000,
        ),
        (
            "stranger",
            50,
            "netd.policy.out=off",
            format!("{}:90", scene.vip.v4),
            300,
        ),
        (
            "shut-in",
            50,
            "netd.policy.out=enforce",
            format!("{outside}:80"),
            10_000,
        ),
    ] {
        let (count, file) = (tests::rate(count).parse::<usize>()?, scene.lab.folder().join(name));
        let script = format!(
            "exec {} tally --udp -n 1 --timeout-ms {wait_ms} --to {to} >>{}",
            scene.n1.tool(),
            file.display()
        );
        let line = format!(
            "netctl service create {name} -d --mode replicated-job --replicas {count} --max-concurrent 10 --network app --label {label} -- sh -c '{script}'"
        );
        scene.n1.script(&line, &[])?;
        lab::eventually("the jobs", LIMIT * 5, || {
            Ok(std::fs::read_to_string(&file)?.lines().count() >= count)
        })?;
        for line in std::fs::read_to_string(&file)?.lines() {
            let tally: lab::traffic::Tally = serde_json::from_str(line)?;
            ensure!(
                tally.ok() == u64::from(name == "good") && line.contains("refused") == (name == "shut-in"),
                "{name}: {line}"
            );
        }
        scene.netctl(&format!("service rm {name}"))?;
    }
    Ok(())
}

#[test]
fn a_node_that_cannot_enforce_keeps_no_task_that_needs_it() {
    tests::in_cluster("policy-unable", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        n2.sh("ln -s nowhere /sys/fs/bpf/netd-policy")?.ok()?;
        n1.netctl("service create web -d --replicas 2 --policy-in enforce -- sleep 1000")?
            .ok()?;
        lab::eventually("both tasks to run on n1", LIMIT * 3, || {
            Ok(n1.script("pgrep -cx sleep", &[])?.stdout.trim() == "2")
        })?;
        ensure!(
            n2.processes("sleep 1000")?.is_empty()
                && n2.netd_log()?.contains(model::reasons::task_messages::CANNOT_ENFORCE)
        );
        Ok(())
    });
}
