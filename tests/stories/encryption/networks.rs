//! Networks that require encryption, nodes that cannot give it, and clusters that begin with it.

use anyhow::{Result, ensure};
use lab::{Host, eventually};
use model::{api::TaskState, encryption::EncryptionPhase};
use serde_json::json;
use tests::{
    answers_ping, desired_tasks,
    encryption::{SWITCHED, encryption_of, kernel_has_wireguard, provide_wireguard},
    in_cluster, in_lab,
    managers::http,
    running,
};

use super::scene::{TUNNEL, listens_for_plain_vxlan};

fn tasks_wait_because(n1: &Host, reason: &str) -> Result<()> {
    eventually("the tasks to give the reason", SWITCHED, || {
        let tasks = desired_tasks(n1)?;
        let waiting = tasks
            .iter()
            .filter(|task| task.state == TaskState::Accepted && task.message.contains(reason));
        ensure!(waiting.count() == 2, "{tasks:?}");
        Ok(true)
    })?;
    Ok(())
}

fn refused(host: &Host, line: &str, text: &str) -> Result<()> {
    let said = host.netctl(line)?;
    ensure!(!said.success() && said.all().contains(text), "{line}: {said:?}");
    Ok(())
}

#[test]
fn tasks_wait_until_every_node_encrypts() {
    in_cluster("required", 2, |lab| {
        let n1 = lab.host("n1")?;
        let n2 = lab.host("n2")?;
        let warns = || Ok::<_, anyhow::Error>(n1.netctl("status")?.stdout.contains("old has the option encrypted"));
        let as_in_0_2 = json!({"annotations": {"docker.network": r#"{"Options":{"encrypted":""}}"#}});
        ensure!(http(&n1.socket(), "PUT", "/v1/networks/old", None, &as_in_0_2.to_string())?.0 == 200);
        ensure!(http(&n1.socket(), "PUT", "/v1/networks/old", None, r#"{"encrypted":true}"#)?.0 == 409);
        n1.attach("old", "old", None)?;
        ensure!(warns()? && encryption_of(n1)?.phase == EncryptionPhase::Off);

        let port = |verb: &str| {
            n2.sh(&format!("iptables-legacy {verb} INPUT -p udp --dport 7947 -j DROP"))?
                .ok()
        };
        port("-I")?;
        provide_wireguard(n1)?;
        let created = n1.netctl("network create secure --encrypted --detach")?.ok()?;
        ensure!(created.all().contains("whole cluster"), "{created:?}");
        let netns = n1.make_netns("early")?;
        let mut early = n1.spawn(
            "early",
            &[
                "netctl",
                "endpoint",
                "add",
                "early",
                "--netns",
                &netns,
                "--network",
                "secure",
            ],
        )?;
        n1.netctl(&format!(
            "service create web --network secure --replicas 2 --detach -- {} serve",
            n1.tool()
        ))?
        .ok()?;
        if !kernel_has_wireguard(n2)? {
            tasks_wait_because(n1, "n2: this kernel has no WireGuard")?;
            n1.netctl("network create unaffected")?.ok()?;
            provide_wireguard(n2)?;
        }
        tasks_wait_because(n1, "n1 gets no answer from n2 through WireGuard on 7947/udp")?;
        refused(n1, "cluster update encryption=on --timeout 1s", "phase receive")?;
        refused(n1, "doctor", "the firewall of n2 drops 7947/udp")?;
        refused(
            n1,
            "cluster update encryption=off",
            "network secure requires encryption",
        )?;
        let early = early.wait(SWITCHED)?;
        ensure!(
            !early.success() && early.all().contains("waits for encryption"),
            "{early:?}"
        );

        n1.netctl("cluster update encryption-port=7948")?.ok()?;
        running(n1, 2)?;
        ensure!(!warns()? && !listens_for_plain_vxlan(n2)?);
        Ok(())
    });
}

#[test]
fn a_cluster_begins_encrypted() {
    in_lab("begun", 2, |lab| {
        let n1 = lab.host("n1")?;
        let n2 = lab.host("n2")?;
        let enter = |host: &Host, line: &str| {
            host.start_netd()?;
            if !kernel_has_wireguard(host)? {
                refused(host, line, "no WireGuard")?;
                provide_wireguard(host)?;
            }
            host.netctl(line)?.ok()?;
            let task = host.attach("task", "default", None)?;
            ensure!(!listens_for_plain_vxlan(host)?);
            Ok(task.v4)
        };
        let first = enter(n1, "cluster init --encrypt")?;
        enter(n2, &format!("cluster join {} {}", n1.join_token()?, n1.at(2377)))?;
        eventually("the tasks to meet", SWITCHED, || {
            answers_ping(n2, "task", &first).map(|_| true)
        })?;
        n2.netctl("cluster leave")?.ok()?;
        n2.script("test ! -e $1; ! ip link | grep netd:", &[TUNNEL])?;
        ensure!(!n2.folder().join("state/identity/wireguard.json").exists());
        Ok(())
    });
}
