//! IPv6 clients reach published ports whose network or program has only IPv4.

use std::time::Duration;

use anyhow::ensure;
use lab::{Host, Lab, Process, eventually};
use model::api::HopKind;
use nix::sys::signal::Signal;
use serde_json::json;
use tests::{create_app_network, hops_text, in_cluster, in_lab, known, no_problems, trace_fails, trace_passes};

use crate::cni::plugin::Container;

const PEER: [&str; 4] = ["/usr/bin/python3", "-S", "-c", include_str!("peer.py")];
const LIMIT: Duration = Duration::from_secs(40);

// The results that `peer.py` prints.
const TRANSLATED: &str = "240.";
const REFUSED: &str = "refused";
const SILENT: &str = "silent";

#[test]
fn ipv6_clients_reach_tasks_that_have_only_ipv4() {
    in_cluster("nat64", 2, |lab| {
        publish_on_ipv4_network(lab)?;
        every_kind_of_port_answers(lab)?;
        large_packets_pass(lab)?;
        the_original_client_is_judged(lab)?;
        one_port_changes_beside_another(lab)?;
        a_connection_outlives_netd(lab)?;
        listeners_on_ipv6_see_the_client(lab)?;
        port_mappings_answer(lab)?;
        foreign_masquerading_takes_no_client(lab)?;
        lab.nodes().iter().try_for_each(|node| no_problems(node, LIMIT))
    });
}

#[test]
fn large_replies_pass_the_narrowest_path() {
    in_cluster("nat64-1280", 2, |lab| {
        publish_on_ipv4_network(lab)?;
        let places = Vec::from_iter(lab.nodes().iter().map(|node| node.at_v6(8080)));
        wait_for(lab.client()?, &places, TRANSLATED)?;
        large_replies_pass(lab, &places, 1280)
    });
}

#[test]
fn the_setting_opens_and_closes_the_ports() {
    in_lab("nat64-off", 2, |lab| {
        let n1 = lab.host("n1")?;
        let client = lab.client()?;
        lab.form_cluster_with("--set nat64=off")?;
        publish_on_ipv4_network(lab)?;
        expect(client, &[n1.at_v6(8080)], REFUSED)?;
        let to = format!("n2 {}", n1.at_v6(8080));
        trace_fails(n1, &to, (HopKind::Port, "n1", "ipv4_only"), "nat64 is off")?;

        // A client that keeps its socket follows the setting, whatever conntrack remembers.
        let mut kept = client.spawn("kept", &peer(&["repeat", &n1.at_v6(8080)]))?;
        kept.line(REFUSED, LIMIT)?;
        n1.netctl("cluster update nat64=on")?.ok()?;
        wait_for(client, &[n1.at_v6(8080)], TRANSLATED)?;
        kept.line(TRANSLATED, LIMIT)?;

        n1.netctl("cluster update nat64=off")?.ok()?;
        wait_for(client, &[n1.at_v6(8080)], REFUSED)?;
        kept.line("refused after 240.", LIMIT)?;
        eventually("the translator to go", LIMIT, || {
            let objects = n1.script("ip link; ls /sys/fs/bpf; nft list tables || true", &[])?;
            Ok(!objects.stdout.contains("nat64"))
        })?;
        no_problems(n1, LIMIT)
    });
}

fn peer<'a>(words: &[&'a str]) -> Vec<&'a str> {
    [&PEER, words].concat()
}

/// Sends `size` bytes by UDP, and 100 times as many by TCP, to each of `places`. All results must be the same, and
/// begin with `wanted`.
fn exchange(client: &Host, netns: Option<&str>, size: &str, places: &[String], wanted: &str) -> anyhow::Result<()> {
    let mut argv = vec!["env", if wanted == SILENT { "TIMEOUT=0.5" } else { "TIMEOUT=10" }];
    argv.extend(peer(&["ask", size]));
    argv.extend(places.iter().map(String::as_str));
    let output = match netns {
        Some(netns) => client.in_netns(netns, &argv)?,
        None => client.run(&argv)?,
    };

    let results = Vec::from_iter(output.stdout.lines());
    ensure!(
        output.success()
            && results
                .iter()
                .all(|result| result.starts_with(wanted) && *result == results[0]),
        "{size} bytes from {} to {places:?}: {results:?} instead of {wanted} {}",
        client.name(),
        output.stderr
    );
    Ok(())
}

fn expect(client: &Host, places: &[String], wanted: &str) -> anyhow::Result<()> {
    exchange(client, None, "9", places, wanted)
}

fn wait_for(client: &Host, places: &[String], wanted: &str) -> anyhow::Result<()> {
    eventually(wanted, LIMIT, || expect(client, places, wanted).map(|()| true)).map(drop)
}

/// The flags that publish each of `ports` for TCP and UDP.
fn publish_flags(flag: &str, ports: &[&str]) -> String {
    Vec::from_iter(ports.iter().map(|port| format!("{flag} {port} {flag} {port}/udp"))).join(" ")
}

/// Creates the service `four`, with one task on n2.
pub(crate) fn publish_on_ipv4_network(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    n1.netctl("network create old")?.ok()?;
    let ports = publish_flags("--publish", &["8080:80", "10000-12000"]);
    n1.netctl(&format!("service create four --network old {ports}"))?.ok()?;
    n2.attach("four", "old", Some("four"))?;
    n2.serve_in_netns("four", "four", &peer(&["serve", "0.0.0.0:80", "0.0.0.0:11000"]))?;
    known(lab, "four", 1)
}

fn every_kind_of_port_answers(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    let client = lab.client()?;
    let bound = publish_flags("--publish-add", &[&(n1.at_v6(8086) + ":80"), &(n1.at(8084) + ":80")]);
    let host_mode = "--publish-add published=8081,target=80,mode=host";
    n1.netctl(&format!(
        "service update four {bound} {host_mode} {host_mode},protocol=udp"
    ))?
    .ok()?;

    // The task sees one address through all nodes and ports, which is what `--sticky` needs.
    let open = [
        n1.at_v6(8080),
        n2.at_v6(8080),
        n1.at_v6(11_000),
        n2.at_v6(11_000),
        n2.at_v6(8081),
        n1.at_v6(8086),
    ];
    wait_for(client, &open, TRANSLATED)?;
    for node in lab.nodes() {
        expect(node, &open, TRANSLATED)?;
    }
    // For the last port, the task's own refusal is translated.
    let closed = [
        n1.at_v6(8081),
        n2.at_v6(8086),
        n1.at(8086),
        n1.at_v6(8084),
        n1.at_v6(11_001),
    ];
    expect(client, &closed, REFUSED)?;

    for port in ["tcp", "udp"].map(|proto| format!("{}/{proto}", n1.at_v6(8080))) {
        let hops = hops_text(&trace_passes(n1, &format!("n2 {port}"))?);
        ensure!(
            hops.contains("translated to IPv4 as 240.") && hops.contains("delivers 240."),
            "{hops}"
        );
    }
    Ok(())
}

/// Datagrams that exceed only the tunnel, fragments and streams, and then a narrow path back to the client.
pub(crate) fn large_packets_pass(lab: &Lab) -> anyhow::Result<()> {
    let client = lab.client()?;
    let places = Vec::from_iter(lab.nodes().iter().map(|node| node.at_v6(8080)));
    wait_for(client, &places, TRANSLATED)?;
    exchange(client, None, "5000", &places, TRANSLATED)?;
    // A client learns an MTU only from the error for a datagram that is lost. eBPF cannot split a fragment.
    for node in lab.nodes() {
        let route = client.sh(&format!("ip route get {}", node.v6()))?.ok()?.stdout;
        let has_ebpf = tests::inspect_node(lab.host("n1")?, node.name())?.datapath == Some(model::row::Datapath::Ebpf);
        ensure!(has_ebpf || !route.contains("mtu"), "a fragment was too big: {route}");
    }
    exchange(client, None, "1450", &places, TRANSLATED)?;

    let n1 = lab.host("n1")?;
    exchange(n1, None, "5000", &places, TRANSLATED)?;
    // The task is told 28 bytes less, and some kernels ignore an IPv4 path MTU below 1280.
    large_replies_pass(lab, &places, 1312)
}

/// Narrows the path from n1 back to the client to `mtu`.
fn large_replies_pass(lab: &Lab, places: &[String], mtu: u32) -> anyhow::Result<()> {
    let client = lab.client()?;
    let narrow = format!("ip route add {} dev eth0 mtu lock {mtu}", client.v6());
    lab.host("n1")?.sh(&narrow)?.ok()?;
    exchange(client, None, "5000", places, TRANSLATED)
}

fn the_original_client_is_judged(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    let client = lab.client()?;
    let places = [n1.at_v6(8080), n1.at_v6(11_000)];
    let from_n2 = format!("n2 {}", places[0]);

    n1.netctl(&format!(
        "service update four --policy-in enforce --allow-from {}",
        client.v6()
    ))?
    .ok()?;
    wait_for(n2, &places, SILENT)?;
    expect(client, &places, TRANSLATED)?;
    expect(n1, &places, TRANSLATED)?;
    trace_fails(n1, &from_n2, (HopKind::Port, "n1", "not_allowed"), &n2.v6().to_string())?;

    // The address that stands for the port on eBPF is no way around the list.
    if !tests::by_ipvs() {
        n2.sh(&format!("ip route add 240.128.0.0/9 via {}", n1.v4()))?.ok()?;
        expect(n2, &["240.128.0.1:8080".to_owned()], SILENT)?;
    }
    n1.netctl("service update four --allow-from 0.0.0.0/0")?.ok()?;
    wait_for(client, &places[..1], SILENT)?;
    n1.netctl("service update four --allow-from all")?.ok()?;

    // Forwarding rules apply to published ports only with nf_tables.
    if n1.sh("nft add table inet user")?.success() {
        let chain = "add chain inet user forward { type filter hook forward priority 0; policy drop; }";
        let rule = format!("insert rule inet user forward ip6 saddr {} drop", n2.v6());
        n1.run(&["nft", &format!("{chain}; {rule}")])?.ok()?;
        wait_for(client, &places, TRANSLATED)?;
        expect(n2, &places[..1], SILENT)?;
        n1.sh("nft flush ruleset")?.ok()?;
    }
    wait_for(n2, &places, TRANSLATED)
}

/// With eBPF, only the first port with an allow list makes netd write the whole table. The second changes by itself.
fn one_port_changes_beside_another(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    let client = lab.client()?;
    let steady = [n1.at_v6(8090)];
    let changing = [n1.at_v6(8091)];
    for (name, port) in [("steady", "8090:80"), ("changing", "8091:80")] {
        let flags = format!("--allow-from {} {}", client.v6(), publish_flags("--publish", &[port]));
        n1.netctl(&format!("service create {name} --network old {flags}"))?
            .ok()?;
        n2.attach(name, "old", Some(name))?;
        n2.serve_in_netns(name, name, &peer(&["serve", "0.0.0.0:80"]))?;
    }
    wait_for(client, &changing, TRANSLATED)?;
    expect(n2, &changing, SILENT)?;

    n1.netctl(&format!("service update changing --allow-from {}", n2.v6()))?
        .ok()?;
    wait_for(n2, &changing, TRANSLATED)?;
    expect(client, &changing, SILENT)?;

    n1.netctl("service rm changing")?.ok()?;
    wait_for(client, &changing, REFUSED)?;
    expect(client, &steady, TRANSLATED)?;
    expect(n2, &steady, SILENT)
}

fn hold_connection(lab: &Lab, name: &str, place: &str) -> anyhow::Result<Process> {
    let mut held = lab.client()?.spawn(name, &peer(&["hold", place]))?;
    held.line("turn 0", LIMIT)?;
    Ok(held)
}

fn use_connection(held: &mut Process, turn: u32) -> anyhow::Result<()> {
    held.signal(Signal::SIGUSR1)?;
    held.line(&format!("turn {turn}"), LIMIT).map(drop)
}

fn a_connection_outlives_netd(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let mut held = hold_connection(lab, "restart", &n1.at_v6(8080))?;
    n1.kill_netd()?;
    use_connection(&mut held, 1)?;
    expect(lab.client()?, &[n1.at_v6(8080)], TRANSLATED)?;

    n1.start_netd()?;
    n1.sees_ready(2, LIMIT)?;
    eventually("the first pass", LIMIT, || {
        Ok(tests::status(n1)?.converged == Some(true))
    })?;
    ensure!(tests::status(n1)?.writes.total == 0, "the restart wrote to the kernel");
    use_connection(&mut held, 2)
}

/// On a network with IPv6, each port is translated only for as long as no task takes IPv6 on it.
fn listeners_on_ipv6_see_the_client(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let n2 = lab.host("n2")?;
    let client = lab.client()?;
    let own_address = client.v6().to_string();
    create_app_network(n1)?;
    let ports = publish_flags("--publish", &["84", "86", "20000-22000"]);
    n1.netctl(&format!(
        "service create dual --network app --allow-from {own_address} {ports}"
    ))?
    .ok()?;
    n2.attach("first", "app", Some("dual"))?;
    let serve = [
        "serve",
        "0.0.0.0:84",
        "[::]:86",
        "0.0.0.0:21000",
        "[::]:21001",
        "0.0.0.0:21002",
    ];
    n2.serve_in_netns("first", "first", &peer(&serve))?;

    wait_for(
        client,
        &[n1.at_v6(84), n2.at_v6(84), n1.at_v6(21_000), n2.at_v6(21_002)],
        TRANSLATED,
    )?;
    wait_for(client, &[n1.at_v6(86), n2.at_v6(86), n1.at_v6(21_001)], &own_address)?;
    // The allow list does not apply to a task of the service's network.
    exchange(n2, Some("first"), "9", &[n2.at_v6(84)], TRANSLATED)?;
    // It does under policy, which cannot tell a translated task from an outside client.
    for (mode, wanted) in [("enforce", SILENT), ("off", TRANSLATED)] {
        n1.netctl(&format!("network update app --policy-in {mode}"))?.ok()?;
        eventually(wanted, LIMIT, || {
            exchange(n2, Some("first"), "9", &[n2.at_v6(84)], wanted).map(|()| true)
        })?;
    }

    let mut held = hold_connection(lab, "update", &n1.at_v6(84))?;
    n2.attach("second", "app", Some("dual"))?;
    n2.serve_in_netns("second", "second", &peer(&["serve", "[::]:84"]))?;
    wait_for(client, &vec![n1.at_v6(84); 10], &own_address)?;
    use_connection(&mut held, 1)
}

fn port_mappings_answer(lab: &Lab) -> anyhow::Result<()> {
    let n2 = lab.host("n2")?;
    for (network, port) in [("old", 9000), ("app", 9010)] {
        let name = format!("mapped-{network}");
        let container = Container::new(n2, &name)?.key("name", json!(network));
        container
            .mapping(&[("", port), ("0.0.0.0", port + 1)])
            .call("ADD")?
            .ok()?;
        n2.serve_in_netns(&name, &name, &peer(&["serve", "0.0.0.0:80"]))?;
        wait_for(lab.client()?, &[n2.at_v6(port)], TRANSLATED)?;
        expect(lab.client()?, &[n2.at_v6(port + 1)], REFUSED)?;
    }
    Ok(())
}

/// Docker inserts such a rule for a bridge with IPv6.
fn foreign_masquerading_takes_no_client(lab: &Lab) -> anyhow::Result<()> {
    let n1 = lab.host("n1")?;
    let client = lab.client()?;
    let has_nftables = n1.sh("nft list table inet netd")?.success();
    let variant = if has_nftables { "nft" } else { "legacy" };
    n1.sh(&format!(
        "ip6tables-{variant} -w -t nat -I POSTROUTING -s {} ! -o docker0 -j MASQUERADE",
        client.v6()
    ))?
    .ok()?;

    eventually("the client to be translated", LIMIT, || {
        let to = n1.at_v6(8080);
        let argv = [vec!["env", "TIMEOUT=2"], peer(&["ask", "9", &to])].concat();
        Ok(client.run(&argv)?.stdout.matches(TRANSLATED).count() >= 2)
    })
    .map(drop)
}
