//! Both data paths in one cluster: n1 and n2 use eBPF, n3 uses IPVS. Every client must reach tasks on all three and
//! keep its address.
//!
//! Needs a kernel with both: `cargo xtask test --lane kernel61 --e2e`. On others, netd on n3 reports the missing
//! feature.

use std::time::Duration;

use anyhow::{Context, ensure};
use lab::traffic::Tally;
use lab::{Attached, Host, Lab};
use model::row::Datapath;
use tests::{
    SERVICE, address_kept, all_answered, counter, create_app_network, create_web, fetch_whole, homes, in_lab,
    inspect_node, known, ports_apart, rate, running, start_tally, status, vip_of,
};

/// One node's data path each.
const MODES: [(&str, &str, Datapath); 3] = [
    ("n1", "ebpf", Datapath::Ebpf),
    ("n2", "ebpf", Datapath::Ebpf),
    ("n3", "ipvs", Datapath::Ipvs),
];

/// Client ports per path.
const PORTS: u16 = 250;
/// Client ports per load.
const LOAD: u16 = 2000;

#[test]
#[ignore = "needs a kernel with both data paths: cargo xtask test --lane kernel61 --e2e"]
fn a_gateway_forwards_between_both() {
    crate::gateways::cross_datapaths();
}

#[test]
#[ignore = "needs a kernel with both data paths: cargo xtask test --lane kernel61 --e2e"]
fn an_egress_address_serves_the_other() {
    crate::egress::cross_datapaths();
}

#[test]
#[ignore = "needs a kernel with both data paths: cargo xtask test --lane kernel61 --e2e"]
fn the_proxy_reaches_tasks_on_both() {
    crate::proxy_reach::cross_datapaths();
}

#[test]
#[ignore = "needs a kernel with both data paths: cargo xtask test --lane kernel61 --e2e"]
fn flows_from_one_port_cross_the_data_paths() {
    for modes in [["ebpf", "ipvs"], ["ipvs", "ebpf"]] {
        in_lab("collide-mixed", 2, |lab| {
            for (node, mode) in lab.nodes().iter().zip(modes) {
                node.use_data_path(mode)?;
            }
            crate::colliding_flows::all_steps(lab)
        });
    }
}

#[test]
#[ignore = "needs a kernel with both data paths: cargo xtask test --lane kernel61 --e2e"]
fn nodes_of_both_data_paths_carry_each_others_traffic() {
    in_lab("mixed", 3, |lab| {
        for (name, mode, _) in MODES {
            lab.host(name)?.use_data_path(mode)?;
        }
        lab.form_cluster().context("a kernel with both data paths?")?;
        let n1 = lab.host("n1")?;
        for (name, _, wanted) in MODES {
            let seen = inspect_node(n1, name)?;
            ensure!(
                seen.datapath == Some(wanted),
                "{name}: {:?}, {:?}",
                seen.datapath,
                seen.datapath_why
            );
        }
        create_app_network(n1)?;
        let mut tasks = Vec::new();
        for node in lab.nodes() {
            let name = format!("t-{}", node.name());
            let at = node.attach(&name, "app", None)?;
            tasks.push((node, name, at));
        }
        create_web(lab, "app", 3)?;
        ensure!(homes(n1)?.len() == 3, "a task on each node: {:?}", homes(n1)?);
        for port in ["8080:80", "8080:80/udp"] {
            n1.netctl(&format!("service publish web {port}"))?.ok()?;
        }
        between_tasks(&tasks)?;
        virtual_address(lab, &tasks)?;
        published(lab, &tasks)?;
        scaled_under_load(lab)?;
        for node in lab.nodes() {
            let problems = status(node)?.problems;
            ensure!(problems.is_empty(), "{}: {problems:?}", node.name());
        }
        // The counters prove that the traffic took each intended path.
        for name in [
            "service_translated_early",
            "overlay_return_translated",
            "overlay_translated_delivered",
        ] {
            ensure!(counter(n1, name)? > 0, "{name}: {:?}", status(n1)?.counters);
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs a kernel with both data paths: cargo xtask test --lane kernel61 --e2e"]
fn translated_clients_cross_between_the_data_paths() {
    for (modes, flags) in [(["ipvs", "ebpf"], ""), (["ebpf", "ipvs"], "--set encryption=on")] {
        in_lab("mixed-nat64", 2, |lab| {
            for (node, mode) in lab.nodes().iter().zip(modes) {
                node.use_data_path(mode)?;
            }
            lab.form_cluster_with(flags)?;
            crate::ipv6_clients::publish_on_ipv4_network(lab)?;
            crate::ipv6_clients::large_packets_pass(lab)
        });
    }
}

type Tasks<'a> = [(&'a Host, String, Attached)];

/// Direct traffic between all tasks: both families and protocols, with payload checks.
fn between_tasks(tasks: &Tasks<'_>) -> anyhow::Result<()> {
    for (node, name, _) in tasks {
        node.serve_in_netns(name, &format!("serve-{name}"), &["lab-tool", "serve", "--port", "7000"])?;
    }
    for (node, name, _) in tasks {
        for (_, other, at) in tasks.iter().filter(|(_, other, _)| other != name) {
            let v6 = at.v6.as_ref().context("no IPv6")?;
            for to in [format!("{}:7000", at.v4), format!("[{v6}]:7000")] {
                for udp in ["", "--udp"] {
                    address_kept(node, Some(name.as_str()), &format!("--to {to} -n 10 {udp}"))
                        .with_context(|| format!("{name} to {other}"))?;
                }
                fetch_whole(node, Some(name.as_str()), &to, 300_000)?;
            }
        }
    }
    Ok(())
}

/// From a task of each node, also by a port that is not published.
fn virtual_address(lab: &Lab, tasks: &Tasks<'_>) -> anyhow::Result<()> {
    let vip = vip_of(lab.host("n1")?, SERVICE)?;
    let v6 = vip.v6.context("web has no IPv6 VIP")?;
    for (node, name, _) in tasks {
        for port in [8080, 80] {
            for to in [format!("{}:{port}", vip.v4), format!("[{v6}]:{port}")] {
                for udp in ["", "--udp"] {
                    ports_apart(node, Some(name.as_str()), PORTS)?;
                    let seen = address_kept(node, Some(name.as_str()), &format!("--to {to} -n 40 {udp}"))
                        .with_context(|| format!("from {name}"))?;
                    all_three(&seen)?;
                }
                fetch_whole(node, Some(name.as_str()), &to, 300_000)?;
            }
        }
    }
    Ok(())
}

/// From outside, from the nodes themselves and each other, and from tasks, through every node.
fn published(lab: &Lab, tasks: &Tasks<'_>) -> anyhow::Result<()> {
    let client = lab.client()?;
    for through in lab.nodes() {
        for to in [through.at(8080), through.at_v6(8080)] {
            for udp in ["", "--udp"] {
                ports_apart(client, None, PORTS)?;
                let seen = address_kept(client, None, &format!("--to {to} -n 40 {udp}"))?;
                all_three(&seen)?;
                for node in lab.nodes() {
                    ports_apart(node, None, PORTS)?;
                    let seen = all_answered(node, None, &format!("--to {to} -n 40 {udp}"))
                        .with_context(|| format!("from {}", node.name()))?;
                    all_three(&seen)?;
                }
                for (node, name, _) in tasks {
                    ports_apart(node, Some(name.as_str()), PORTS)?;
                    let seen = all_answered(node, Some(name.as_str()), &format!("--to {to} -n 40 {udp}"))
                        .with_context(|| format!("from {name}"))?;
                    all_three(&seen)?;
                }
            }
            // Some of them reach a task elsewhere.
            for _ in 0..4 {
                fetch_whole(client, None, &to, 300_000)?;
            }
        }
        all_three(&all_answered(through, None, "--to 127.0.0.1:8080 -n 40")?)?;
    }
    Ok(())
}

/// Scales up and down without loss, through a node of each data path.
fn scaled_under_load(lab: &Lab) -> anyhow::Result<()> {
    let (n1, client, often) = (lab.host("n1")?, lab.client()?, rate(100));
    for through in ["n1", "n3"] {
        n1.netctl("service scale web=6")?.ok()?;
        running(n1, 6)?;
        known(lab, SERVICE, 6)?;
        let to = lab.host(through)?.at(8080);
        ports_apart(client, None, LOAD)?;
        let words = format!("--to {to} --rate {often} --duration 15");
        let mut load = start_tally(client, &format!("load-{through}"), &words)?;
        n1.netctl("service scale web=3")?.ok()?;
        let seen: Tally = load.report(Duration::from_secs(60))?;
        ensure!(
            seen.errors() == 0 && seen.tried > 0,
            "through {through}, drained without a loss: {seen}"
        );
        running(n1, 3)?;
    }
    Ok(())
}

/// A task of each node answered.
fn all_three(seen: &Tally) -> anyhow::Result<()> {
    ensure!(seen.hosts().len() == 3, "not a task of every node answers: {seen}");
    Ok(())
}
