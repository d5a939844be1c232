//! Hosts with two cards that forward nothing by themselves: tasks reach what is behind either, and are reached by either.

use std::time::Duration;

use anyhow::ensure;
use lab::{HostKind, Options, eventually};
use tests::{address_kept, all_answered, create_app_network, create_web, in_lab_with};

#[test]
fn a_second_card_leads_to_tasks_and_back() {
    let options = Options {
        nodes: 2,
        kind: Some(HostKind::TwoCards),
        ..Options::default()
    };
    in_lab_with("cards", options, |lab| {
        // Each host has two addresses, so the cluster is told which.
        lab.form_cluster()?;
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        n1.attach("t1", "app", None)?;
        lab.switch().serve("beyond", &["lab-tool", "serve", "--port", "7000"])?;
        let (v4, v6) = n1.beyond();
        for to in [format!("{v4}:7000"), format!("[{v6}]:7000")] {
            for udp in ["", "--udp"] {
                all_answered(n1, Some("t1"), &format!("--to {to} -n 20 {udp}"))?;
            }
        }

        create_web(lab, "app", 2)?;
        n1.netctl("service publish web 40000:80")?.ok()?;
        for node in lab.nodes() {
            let (v4, v6) = node.second();
            for to in [format!("{v4}:40000"), format!("[{v6}]:40000")] {
                let seen = address_kept(lab.switch(), None, &format!("--to {to} -n 40"))?;
                ensure!(seen.answered.len() == 2, "both tasks answer at {}: {seen}", node.name());
            }
        }
        // A reply to a task must not be taken for a client's packet.
        let reserved = "nsenter --net=/run/netns/t1 -- cat /proc/sys/net/ipv4/ip_local_reserved_ports";
        let is_reserved = |port: &'static str| {
            eventually(
                "the task's namespace to follow what is published",
                Duration::from_secs(10),
                || Ok(n1.sh(reserved)?.ok()?.stdout.trim() == port),
            )
        };
        is_reserved("40000")?;
        n1.kill_netd()?;
        n1.start_netd()?;
        n1.netctl("service unpublish 40000")?.ok()?;
        is_reserved("")?;
        Ok(())
    });
}
