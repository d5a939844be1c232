//! Neither a distant node nor a starved one is taken for dead.

use std::time::Duration;

use anyhow::{Context, ensure};
use lab::eventually;
use model::api::NodeHealth;
use tests::{
    encryption::SWITCHED,
    in_cluster, in_lab_with, inspect_node,
    sites::{accusations, join_with, put_behind, start_daemons, with_routers},
};

/// How long each story counts.
const WATCHED: Duration = Duration::from_secs(120);

/// Two providers and two homes. Each direction has the delay and the loss.
#[test]
#[ignore = "lane ipvs"]
fn nobody_dies_of_150_ms_and_one_percent_loss() {
    in_lab_with("distant", with_routers(4, 2), |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        for (router, node) in [("client2", "n3"), ("client3", "n4")] {
            put_behind(lab, lab.host(router)?, &[lab.host(node)?])?;
        }
        let script =
            "for port in n1 n2 client2 client3; do tc qdisc add dev $port root netem delay 150ms loss 1%; done";
        lab.switch().script(script, &[])?;
        start_daemons(lab)?;
        n1.netctl("cluster init --encrypt")?.ok()?;
        for (node, flags) in [("n2", ""), ("n3", "--behind-nat"), ("n4", "--behind-nat")] {
            join_with(lab.host(node)?, n1, n1, flags)?.ok()?;
        }
        for node in lab.nodes() {
            node.sees_ready(4, SWITCHED)?;
        }
        let before = accusations(lab)?;
        std::thread::sleep(WATCHED);
        let accused = accusations(lab)? - before;
        println!("{before} accusations during the joins, {accused} in {WATCHED:?}");
        ensure!(accused == 0);
        let inspected = lab.host("n3")?.netctl("node inspect n4 -o json")?.ok()?;
        ensure!(
            inspected.stdout.contains("withheld"),
            "no call passes from home to home: {inspected:?}"
        );

        n2.cut()?;
        let took = eventually("a real death", Duration::from_secs(30), || {
            Ok(inspect_node(n1, "n2")?.health == NodeHealth::Down)
        })?;
        println!("a real death took {took:.1?}");
        Ok(())
    });
}

/// Lets a process run for 20 ms at a time. The pauses between grow up to 4 s.
const STARVE: &str = "
import os, random, signal, sys, time
pid, began = int(sys.argv[1]), time.monotonic()
random.seed(sys.argv[3])
while (age := time.monotonic() - began) < int(sys.argv[2]):
    os.kill(pid, signal.SIGSTOP)
    time.sleep(random.random() ** 2 * min(4, 1 + age / 5))
    os.kill(pid, signal.SIGCONT)
    time.sleep(0.02)";

#[test]
#[ignore = "lane ipvs"]
fn starved_nodes_do_not_accuse_each_other() {
    in_cluster("starved", 2, |lab| {
        let before = accusations(lab)?;
        let seconds = WATCHED.as_secs().to_string();
        let mut starvers = Vec::new();
        for node in lab.nodes() {
            let status = std::fs::read_to_string(format!("/proc/{}/status", node.netd_pid()?))?;
            let in_host = status
                .lines()
                .find_map(|line| line.strip_prefix("NSpid:")?.split_whitespace().last());
            let pid = in_host.context("netd has no pid")?;
            starvers.push(node.spawn(
                "starve",
                &["/usr/bin/python3", "-c", STARVE, pid, &seconds, node.name()],
            )?);
        }
        for starver in &mut starvers {
            starver.wait(2 * WATCHED)?.ok()?;
        }
        let accused = accusations(lab)? - before;
        println!("{accused} accusations in {WATCHED:?}");
        ensure!(accused == 0);
        Ok(())
    });
}
