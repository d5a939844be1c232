//! Networks that require encryption, nodes that cannot give it, and clusters that begin with it.

use anyhow::{Result, ensure};
use lab::{Host, eventually};
use model::{
    api::{DoctorReport, DoctorVerdict, TaskState},
    encryption::EncryptionPhase,
};
use serde_json::json;
use tests::{
    desired_tasks,
    encryption::{SWITCHED, encryption_of, kernel_has_wireguard, provide_wireguard, set_encryption},
    in_cluster, in_lab,
    managers::http,
    running,
};

use super::scene::{Scene, TUNNEL, listens_for_plain_vxlan, refused, setting};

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
        refused(n1, "cluster update encryption=on --timeout 1s", &["phase receive"])?;
        refused(n1, "doctor", &["the firewall of n2 drops 7947/udp"])?;
        refused(
            n1,
            "cluster update encryption=off",
            &["network secure requires encryption"],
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

/// Starts netd without the lab's opt-out, and enters a cluster by `line`. Without WireGuard that must fail at first.
fn enter(host: &Host, line: &str, ways_out: &[&str]) -> Result<()> {
    host.use_default_encryption()?;
    host.start_netd()?;
    if !kernel_has_wireguard(host)? {
        refused(host, line, &[&["no WireGuard", "wireguard-go"], ways_out].concat())?;
        ensure!(tests::status(host)?.me.is_none(), "{} has entered", host.name());
        provide_wireguard(host)?;
    }
    host.netctl(line)?.ok().map(drop)
}

fn wireguard_listens_on(host: &Host, port: &str) -> Result<()> {
    let listens = host.sh_in(Some(TUNNEL), "wg show nw0 listen-port")?.ok()?.stdout;
    ensure!(listens.trim() == port, "{}: {listens}", host.name());
    Ok(())
}

#[test]
fn a_cluster_begins_encrypted() {
    const TURN_OFF: &str = "cluster update encryption=off encryption-port=7947";

    in_lab("begun", 2, |lab| {
        let n1 = lab.host("n1")?;
        let n2 = lab.host("n2")?;
        enter(n1, "cluster init", &["--no-encryption", "encrypt = false"])?;
        let join = format!("cluster join {} {}", n1.join_token()?, n1.at(2377));
        enter(n2, &join, &[TURN_OFF])?;

        let scene = Scene::with_wireguard(lab)?;
        scene.stays_secret("on the port of VXLAN", || scene.send(n1, "t1").map(drop))?;
        wireguard_listens_on(n2, "4789")?;
        let report: DoctorReport = serde_json::from_str(&n1.netctl("doctor -o json")?.stdout)?;
        for check in ["listeners", "ports", "mtu", "encryption"] {
            let mut findings = report.findings.iter().filter(|finding| finding.check == check);
            ensure!(
                findings.all(|finding| finding.verdict == DoctorVerdict::Ok),
                "{report:#?}"
            );
        }

        n1.netctl("cluster update data-path-port=4790")?.ok()?;
        scene.stays_secret("on a new port", || Ok(()))?;
        wireguard_listens_on(n2, "4790")?;

        refused(n1, "cluster update encryption=off", &[TURN_OFF])?;
        n1.netctl(TURN_OFF)?.ok()?;
        ensure!(scene.markers_during(|| scene.connected())? > 0);

        // Once the switch is over, WireGuard may return to the shared port.
        set_encryption(n1, "on")?;
        n1.netctl("cluster update encryption-port=4790")?.ok()?;
        ensure!(setting(n2, "encryption-port")? == "4790");
        scene.stays_secret("after the way back", || Ok(()))?;

        n2.netctl("cluster leave")?.ok()?;
        n2.script("test ! -e $1; ! ip link | grep netd:", &[TUNNEL])?;
        ensure!(!n2.folder().join("state/identity/wireguard.json").exists());
        Ok(())
    });
}
