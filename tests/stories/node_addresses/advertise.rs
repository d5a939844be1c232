//! A cluster on a loopback address, and `netctl cluster advertise`.

use std::time::Duration;

use anyhow::ensure;
use lab::{Host, eventually};
use model::api::NodeHealth;
use tests::{all_answered, in_lab_with, list_nodes, no_problems, without_addresses};

use super::{backend, change, known_at, made};

fn refuses(host: &Host, line: &str, text: &str) -> anyhow::Result<()> {
    let refused = host.netctl(line)?;
    ensure!(
        !refused.success() && refused.all().contains(text),
        "{line}: {refused:?}"
    );
    Ok(())
}

/// A host without any network runs a cluster on its loopback.
fn alone_on_loopback(n1: &Host) -> anyhow::Result<()> {
    n1.sh("ip address flush dev eth0 scope global")?.ok()?;
    n1.netctl("cluster init --advertise-addr lo --listen-addr 127.0.0.1")?
        .ok()?;
    n1.netctl("network create app")?.ok()?;
    n1.netctl("service create web --network app -p 8080:80")?.ok()?;
    backend(n1, "a", "web")?;
    answers(n1, "127.0.0.1:8080")?;
    n1.sh(&format!("ip address add {}/24 dev eth0", n1.v4()))?.ok()?;
    answers(n1, &n1.at(8080))?;
    answers(n1, "127.0.0.1:8080")?;
    no_problems(n1, Duration::from_secs(20))
}

fn answers(from: &Host, to: &str) -> anyhow::Result<()> {
    let ask = || all_answered(from, None, &format!("--to {to} -n 3")).map(|_| true);
    eventually(to, Duration::from_secs(20), ask).map(drop)
}

#[test]
fn a_lone_manager_gets_another_address() {
    in_lab_with("advertise", without_addresses(2), |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        for node in lab.nodes() {
            node.start_netd()?;
        }
        alone_on_loopback(n1)?;
        let join = format!("cluster join {}", n1.join_token()?);
        refuses(n2, &format!("{join} 127.0.0.1:2377"), "netctl cluster advertise")?;
        n1.netctl("cluster advertise ::1 --listen-addr 0.0.0.0")?.ok()?;
        let join = format!("{join} {}", n1.at(2377));
        refuses(n2, &join, "the manager advertises ::1")?;
        let old = n1.v4().to_string();
        n1.netctl(&format!("cluster advertise {old} --listen-addr {old}"))?
            .ok()?;
        refuses(n2, &format!("{join} --advertise-addr lo"), "cluster of one node")?;
        n2.netctl(&join)?.ok()?;
        answers(n2, &n2.at(8080))?;
        refuses(n1, "cluster advertise lo", "cluster of one node")?;

        n1.kill_netd()?;
        change(n1, &old, "198.18.0.220")?;
        eventually("n2 to give up on n1", Duration::from_secs(30), || {
            Ok(list_nodes(n2)?[0].health == NodeHealth::Down)
        })?;
        n1.start_netd()?;
        refuses(n1, "status", "netctl cluster advertise 198.18.0.220")?;
        let doctor = n1.netctl("doctor")?.all();
        ensure!(doctor.contains("netctl cluster advertise 198.18.0.220"), "{doctor}");
        let blames_links =
            |line: &str| line.contains("FAILED") && (line.starts_with("ports") || line.starts_with("netd"));
        ensure!(!doctor.lines().any(blames_links), "{doctor}");
        let moved = n1.netctl("cluster advertise 198.18.0.220")?.ok()?;
        ensure!(!moved.all().contains("not reached"), "{moved:?}");
        known_at(n2, "n1", "198.18.0.220")?;
        made(n1, "after")?;
        answers(n2, &n2.at(8080))?;
        no_problems(n1, Duration::from_secs(20))?;

        // Both hosts move while neither runs netd.
        for (node, old, new) in [
            (n1, "198.18.0.220", "198.18.0.221"),
            (n2, &n2.v4().to_string(), "198.18.0.222"),
        ] {
            node.kill_netd()?;
            change(node, old, new)?;
        }
        for node in lab.nodes() {
            node.start_netd()?;
        }
        n1.netctl("cluster advertise eth0")?.ok()?;
        n2.netctl("cluster advertise eth0 --manager 198.18.0.221")?.ok()?;
        made(n1, "again")?;
        answers(n2, "198.18.0.222:8080")
    });
}
