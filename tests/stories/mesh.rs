//! A published port on every node, and the virtual address in every task.

use std::time::Duration;

use anyhow::{Context, ensure};
use lab::traffic::Tally;
use lab::{Lab, eventually};
use tests::{
    SERVICE, address_kept, all_answered, by_ipvs, create_app_network, create_web, fetch_whole, in_cluster, rate,
    running, start_tally, tally, vip_of,
};

#[test]
fn every_node_answers_everybody() {
    in_cluster("mesh", 3, |lab| {
        let (n1, client) = (lab.host("n1")?, lab.client()?);
        create_app_network(n1)?;
        n1.attach("t1", "app", None)?;
        create_web(lab, "app", 2)?;
        let said = n1.netctl("service publish 80")?.ok()?.all();
        ensure!(
            said.contains(":80 on 3 nodes -> web (2/2 healthy)"),
            "the closing line: {said}"
        );
        n1.netctl("service publish web 80/udp")?.ok()?;
        n1.netctl("service publish web 8080:80")?.ok()?;

        for node in lab.nodes() {
            // From another machine, with its own address, over both backends.
            for (words, tries) in [("", 200), ("--udp", 200)] {
                let seen = address_kept(client, None, &format!("--to {} -n {tries} {words}", node.at(80)))?;
                balanced(&seen).with_context(|| format!("through {} {words}", node.name()))?;
            }
            address_kept(client, None, &format!("--to {} -n 20", node.at(8080)))?;
            // From the node itself.
            all_answered(node, None, &format!("--to {} -n 30", node.at(80)))?;
            all_answered(node, None, "--to 127.0.0.1:80 -n 30")?;
            // One node asks another.
            all_answered(n1, None, &format!("--to {} -n 30", node.at(80)))?;
            // From a task.
            all_answered(n1, Some("t1"), &format!("--to {} -n 30", node.at(80)))?;
            let page = client
                .run(&["curl", "-sS", "--max-time", "5", &format!("http://{}/", node.at(80))])?
                .ok()?;
            ensure!(page.stdout.contains(&client.v4().to_string()), "{page:?}");
            fetch_whole(client, None, &node.at(80), 20_000_000)?;
        }
        let page = n1.run(&["curl", "-sS", "--max-time", "5", "http://localhost/"])?.ok()?;
        ensure!(page.stdout.contains("/web."), "{page:?}");

        by_one_port(lab)?;

        // Two connections from the same port through two nodes collide at a backend (docs/design/contracts.md, "On the
        // wire").
        // User-Mode Linux cannot carry 800 connections a second, not even through one node.
        let (mut both, often) = (Vec::new(), rate(if by_ipvs() { 100 } else { 400 }));
        for node in ["n2", "n3"] {
            let to = lab.host(node)?.at(80);
            let words = format!("--to {to} --rate {often} --duration 5");
            both.push(start_tally(client, &format!("both-{node}"), &words)?);
        }
        for mut load in both {
            let seen: Tally = load.report(Duration::from_secs(30))?;
            ensure!(seen.errors() == 0, "{seen}");
        }

        // The virtual address, from a task, both families, both protocols; by its name too.
        let vip = vip_of(n1, SERVICE)?;
        let v6 = vip.v6.context("web has no IPv6 VIP")?;
        for to in [format!("{}:80", vip.v4), format!("[{v6}]:80")] {
            for udp in ["", "--udp"] {
                let seen = address_kept(n1, Some("t1"), &format!("--to {to} -n 200 {udp}"))?;
                balanced(&seen).with_context(|| format!("VIP {to} {udp}"))?;
            }
        }
        n1.in_netns("t1", &["ping", "-c", "2", "-i", "0.05", "-W", "1", &vip.v4.to_string()])?
            .ok()?;
        ensure!(
            !client.sh(&format!("ping -c 1 -W 1 {}", vip.v4))?.success(),
            "a VIP is not on the underlay"
        );

        // Scaled up, the new ones take part; scaled down under load, nobody is refused.
        n1.netctl("service scale web=4")?.ok()?;
        running(n1, 4)?;
        eventually("four backends to answer", Duration::from_secs(10), || {
            Ok(all_answered(client, None, &format!("--to {} -n 200", n1.at(80)))?
                .answered
                .len()
                == 4)
        })?;
        let words = format!("--to {} --rate {} --duration 8", n1.at(80), rate(100));
        let mut load = start_tally(client, "drain", &words)?;
        n1.netctl("service scale web=2")?.ok()?;
        let seen: Tally = load.report(Duration::from_secs(30))?;
        ensure!(seen.errors() == 0, "drained without a loss: {seen}");

        // Without a backend, connections are refused at once. After unpublishing, the port is closed.
        n1.netctl("service scale web=0")?.ok()?;
        eventually("a refusal", Duration::from_secs(10), || {
            Ok(
                tally(client, None, &format!("--to {} -n 3 --timeout-ms 500", n1.at(80)))?
                    .failed
                    .contains_key("refused"),
            )
        })?;
        n1.netctl("service scale web=2")?.ok()?;
        running(n1, 2)?;
        for port in ["80", "80/udp", "8080"] {
            n1.netctl(&format!("service unpublish web {port}"))?.ok()?;
        }
        for node in lab.nodes() {
            let closed = tally(client, None, &format!("--to {} -n 3 --timeout-ms 300", node.at(80)))?;
            ensure!(closed.ok() == 0, "{} still answers: {closed}", node.name());
        }
        Ok(())
    });
}

/// A client reuses the same ports through one node after another. Every node picks the same backend. Each reply must
/// return through the node that the client asked.
fn by_one_port(lab: &Lab) -> anyhow::Result<()> {
    let client = lab.client()?;
    let nodes: Vec<_> = lab.nodes().iter().collect();
    for node in &nodes {
        for to in [node.at(80), format!("[{}]:80", node.v6())] {
            // For TCP, the client holds each port towards each node for a minute.
            address_kept(client, None, &format!("--to {to} -n 20 --ports 20000-20019"))?;
        }
    }
    for node in nodes.iter().chain(nodes.iter().rev()) {
        for to in [node.at(80), format!("[{}]:80", node.v6())] {
            address_kept(client, None, &format!("--to {to} -n 20 --ports 21000-21019 --udp"))?;
        }
    }
    Ok(())
}

fn balanced(seen: &Tally) -> anyhow::Result<()> {
    let least = seen.answered.values().min().copied().unwrap_or(0);
    ensure!(
        seen.answered.len() == 2 && least * 3 >= seen.tried,
        "not balanced: {seen}"
    );
    Ok(())
}
