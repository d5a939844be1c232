//! The border between tasks and the outside: flows from one client port through several nodes, and what stays closed.
//!
//! The only backend runs on n2.

use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Attached, Host, Lab, OUTSIDE_V4, eventually};
use tests::{all_answered, create_app_network, in_cluster, tally};

const ONE_PORT: [&str; 4] = ["/usr/bin/python3", "-S", "-c", include_str!("one_port.py")];
/// An address that the lab's switch holds, and one that a node holds.
const LINK_LOCAL: [&str; 2] = ["169.254.7.7", "169.254.7.8"];

#[test]
fn one_client_port_comes_through_several_nodes() {
    in_cluster("oneport", 3, |lab| {
        let (n1, n2, n3, client) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?, lab.client()?);
        attach_backend(lab)?;
        let protocols = if has_sctp(client)? { "tcp,udp,sctp" } else { "tcp,udp" };
        n2.serve_in_netns("web", "serve", &[&ONE_PORT[..], &["serve", protocols]].concat())?;
        for protocol in protocols.split(',') {
            publish(n1, &format!("7/{protocol}"))?;
        }
        // The backend's own node comes last, then first.
        let orders = [[n1, n3, n2], [n2, n1, n3]];
        let v4 = orders.map(|nodes| nodes.map(|node| node.v4().to_string()).join(","));
        let v6 = orders.map(|nodes| nodes.map(|node| node.v6().to_string()).join(","));
        let mut argv = [&ONE_PORT[..], &["ask", protocols, "20000"]].concat();
        argv.extend(v4.iter().chain(&v6).map(String::as_str));
        print!("{}", client.run(&argv)?.ok()?.stdout);
        Ok(())
    });
}

#[test]
fn members_reach_only_published_targets() {
    in_cluster("targets", 2, |lab| {
        let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
        let backend = attach_backend(lab)?;
        n1.attach("task", "app", None)?;
        for port in ["80", "9000"] {
            n2.serve_in_netns("web", port, &["lab-tool", "serve", "--port", port])?;
        }
        publish(n1, "80")?;
        all_answered(n1, None, &format!("--to {} -n 3", n1.at(80)))?;
        let v6 = backend.v6.context("the backend has no IPv6 address")?;
        for to in [format!("{}:9000", backend.v4), format!("[{v6}]:9000")] {
            for flag in ["", "--udp"] {
                all_answered(n1, Some("task"), &format!("--to {to} -n 3 {flag}"))?;
                // The host's own address is outside the network.
                is_closed(n1, None, &format!("{to} {flag}"))?;
            }
        }
        Ok(())
    });
}

#[test]
fn tasks_reach_no_link_local_address() {
    in_cluster("linklocal", 1, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        n1.attach("task", "app", None)?;
        start_task_as_for_docker(n1)?;
        for (holder, address) in [lab.switch(), n1].into_iter().zip(LINK_LOCAL) {
            holder.sh(&format!("ip addr add {address}/32 dev lo"))?.ok()?;
            holder.serve("serve", &["lab-tool", "serve", "--port", "8000"])?;
            all_answered(n1, None, &format!("--to {address}:8000 -n 3"))?;
            for flag in ["", "--udp"] {
                is_closed(n1, Some("task"), &format!("{address}:8000 {flag}"))?;
                is_closed(n1, Some("dockers"), &format!("{address}:8000 {flag}"))?;
            }
        }
        all_answered(n1, Some("task"), &format!("--to {OUTSIDE_V4}:8000 -n 3"))?;
        let route = n1.sh_in(Some("dockers"), "ip -4 route show default")?.ok()?.stdout;
        let switch = lab.switch().at(8000);
        let gateway = route.split(' ').nth(2).unwrap_or_default();
        for flag in ["", "--udp"] {
            all_answered(n1, Some("dockers"), &format!("--to {gateway}:8000 -n 3 {flag}"))?;
            all_answered(n1, Some("dockers"), &format!("--to {switch} -n 3 {flag}"))?;
        }
        // The kernel of the lane ipvs lacks the rules that free this port.
        let holds_port = n1.sh_in(Some("task"), "cat /proc/net/udp")?.stdout.contains(":0035 ");
        let status = n1.netctl("status")?.all();
        ensure!(status.contains("cannot bind 0.0.0.0:53") == holds_port, "{status}");
        ensure!(!status.contains("verifier"), "{status}");
        Ok(())
    });
}

#[test]
fn a_service_reaches_the_link_local_addresses_that_it_names() {
    in_cluster("opened", 1, |lab| {
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        for (holder, address) in [lab.switch(), n1].into_iter().zip(LINK_LOCAL) {
            holder.sh(&format!("ip addr add {address}/32 dev lo"))?.ok()?;
            holder.serve("serve", &["lab-tool", "serve", "--port", "8000"])?;
        }
        n1.netctl(&format!(
            "service create web --network app --allow-link-local {}",
            LINK_LOCAL[0]
        ))?
        .ok()?;
        n1.attach("member", "app", Some("web"))?;
        // The server listens on all addresses, so only this route gives its datagrams the source that was asked.
        lab.switch()
            .sh(&format!("ip route add {} dev br0 src {}", n1.v4(), LINK_LOCAL[0]))?
            .ok()?;
        all_answered(n1, Some("member"), &format!("--to {}:8000 -n 2 --udp", LINK_LOCAL[0]))?;
        n1.attach("other", "app", None)?;
        let only_reaches = |open: &str, closed: &str| {
            all_answered(n1, Some("member"), &format!("--to {open}:8000 -n 2"))?;
            for flag in ["", "--udp"] {
                is_closed(n1, Some("member"), &format!("{closed}:8000 {flag}"))?;
                is_closed(n1, Some("other"), &format!("{open}:8000 {flag}"))?;
            }
            anyhow::Ok(())
        };
        only_reaches(LINK_LOCAL[0], LINK_LOCAL[1])?;
        n1.netctl(&format!("service update web --allow-link-local {}", LINK_LOCAL[1]))?
            .ok()?;
        n1.kill_netd()?;
        only_reaches(LINK_LOCAL[1], LINK_LOCAL[0])?;
        n1.start_netd()?;
        ensure!(
            tests::status(n1)?.writes.total == 0,
            "netd did not recognise its own rules"
        );
        n1.netctl("service update web --allow-link-local none")?.ok()?;
        is_closed(n1, Some("member"), &format!("{}:8000", LINK_LOCAL[1]))
    });
}

/// Such a task has its host as its gateway. Its namespace gets the name `dockers`.
fn start_task_as_for_docker(host: &Host) -> anyhow::Result<()> {
    let spec = r#"{"networks":["app"],"replicas":1,"command":["sleep","999"],"behaviour":"swarm"}"#;
    let (status, answer) = tests::managers::http(&host.socket(), "PUT", "/v1/services/dockers", None, spec)?;
    ensure!(status == 200, "{answer}");
    eventually("the task to run", Duration::from_secs(60), || {
        Ok(host.netctl("exec dockers.1 -- true")?.success())
    })?;
    let (_, answer) = tests::managers::http(&host.socket(), "GET", "/v1/endpoints/dockers.1", None, "")?;
    let endpoint: model::api::EndpointView = serde_json::from_str(&answer)?;
    let named = host.make_netns("dockers")?;
    host.run(&["mount", "--bind", &endpoint.netns, &named])?.ok().map(drop)
}

fn attach_backend(lab: &Lab) -> anyhow::Result<Attached> {
    let n1 = lab.host("n1")?;
    create_app_network(n1)?;
    n1.netctl("service create web --network app")?.ok()?;
    lab.host("n2")?.attach("web", "app", Some("web"))
}

fn publish(host: &Host, port: &str) -> anyhow::Result<()> {
    let published = || Ok(host.netctl(&format!("service publish web {port}"))?.ok()?.success());
    eventually("the port to be published", Duration::from_secs(30), published).map(drop)
}

fn has_sctp(host: &Host) -> anyhow::Result<bool> {
    // The attempt loads the module.
    tally(host, None, &format!("--to {} -n 1 --sctp", host.at(7)))?;
    Ok(std::fs::read_to_string("/proc/net/protocols")?.contains("SCTP"))
}

fn is_closed(host: &Host, netns: Option<&str>, to: &str) -> anyhow::Result<()> {
    let seen = tally(host, netns, &format!("-n 2 --timeout-ms 500 --to {to}"))?;
    ensure!(seen.ok() == 0, "{to} answers: {seen}");
    Ok(())
}
