//! Underlay families: IPv6-only hosts, hosts separated by different families, and hosts without IPv6.

use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Host, Lab, Options, eventually};
use model::api::MemberView;
use tests::{
    SERVICE, address_kept, all_answered, create_app_network, create_web, fetch_whole, in_lab_with, list_nodes,
    no_problems, status, tally, tunnel, vip_of, without_addresses,
};

/// Nodes that find their addresses by themselves.
fn plain(nodes: u8, ipv4: bool) -> Options {
    Options {
        ipv4,
        ..without_addresses(nodes)
    }
}

/// Waits until a node complains of something that contains `text`.
fn complains(node: &Host, text: &str) -> anyhow::Result<()> {
    let what = format!("{} to complain of {text:?}", node.name());
    eventually(&what, Duration::from_secs(30), || {
        let problems = status(node)?.problems;
        ensure!(
            problems
                .iter()
                .any(|p| p.contains(text) && (p.contains("try: ") || p.contains("hint: "))),
            "{problems:?}"
        );
        Ok(true)
    })?;
    Ok(())
}

#[test]
fn nodes_have_ipv6_addresses_alone() {
    in_lab_with("six", plain(3, false), |lab| {
        form(lab)?;
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        plain_traffic(lab)?;
        create_web(lab, "app", 3)?;
        virtual_addresses(n1)?;
        published(lab)?;
        to_itself(n1)?;
        for node in lab.nodes() {
            no_problems(node, Duration::from_secs(30))?;
            untracked(node)?;
        }
        managers(lab)
    });
}

/// Forms a cluster of all nodes without configuring addresses.
fn form(lab: &Lab) -> anyhow::Result<()> {
    let (n1, others) = lab.nodes().split_first().context("no node")?;
    for node in lab.nodes() {
        ensure!(node.sh("ip -4 route show default")?.stdout.is_empty(), "it has IPv4");
        node.start_netd()?;
    }
    n1.netctl("cluster init")?.ok()?;
    let token = n1.join_token()?;
    for node in others {
        node.remember_manager(n1);
        node.netctl(&format!("cluster join {token} {}", n1.at(2377)))?.ok()?;
    }
    for node in lab.nodes() {
        node.start_runner()?;
    }
    for node in lab.nodes() {
        node.sees_ready(lab.nodes().len(), Duration::from_secs(40))?;
        no_problems(node, Duration::from_secs(30))?;
    }
    let nodes = list_nodes(n1)?;
    for node in lab.nodes() {
        let seen = nodes.iter().find(|n| n.hostname == node.name());
        let at = seen.and_then(|n| n.addr.clone());
        ensure!(at == Some(node.v6().to_string()), "{}: {at:?}", node.name());
    }
    Ok(())
}

/// Every pair of nodes, both families, packets of each size.
fn plain_traffic(lab: &Lab) -> anyhow::Result<()> {
    let mut there = Vec::new();
    for node in lab.nodes() {
        there.push(node.attach(&format!("t-{}", node.name()), "app", None)?);
    }
    for node in lab.nodes() {
        let netns = format!("t-{}", node.name());
        for to in &there {
            for to in [Some(&to.v4), to.v6.as_ref()] {
                let to = to.context("an endpoint without IPv6")?;
                eventually(&format!("{netns} to reach {to}"), Duration::from_secs(10), || {
                    Ok(node.in_netns(&netns, &["ping", "-c1", "-W1", to])?.success())
                })?;
                // Unfragmented and fragmented.
                for octets in ["1382", "4000"] {
                    let argv = ["ping", "-c2", "-i0.1", "-W2", "-s", octets, to];
                    node.in_netns(&netns, &argv)?.ok()?;
                }
            }
        }
    }
    let n1 = lab.host("n1")?;
    let argv = ["ip", "-o", "link", "show", "eth0"];
    let (outer, inner) = (n1.run(&argv)?.ok()?.stdout, n1.in_netns("t-n1", &argv)?.ok()?.stdout);
    ensure!(
        outer.contains(" mtu 1500 ") && inner.contains(" mtu 1430 "),
        "{inner} within {outer}"
    );
    Ok(())
}

/// VIPs from a task: both families, both protocols, and a bulk transfer.
fn virtual_addresses(n1: &Host) -> anyhow::Result<()> {
    let vip = vip_of(n1, SERVICE)?;
    let v6 = vip.v6.context("web has no IPv6 VIP")?;
    for to in [format!("{}:80", vip.v4), format!("[{v6}]:80")] {
        for udp in ["", "--udp"] {
            let seen = address_kept(n1, Some("t-n1"), &format!("--to {to} -n 100 {udp}"))?;
            ensure!(seen.answered.len() == 3, "{to} {udp}: {seen}");
        }
        fetch_whole(n1, Some("t-n1"), &to, 5_000_000)?;
    }
    for to in [vip.v4.to_string(), v6.to_string()] {
        n1.in_netns("t-n1", &["ping", "-c1", "-W2", &to])?.ok()?;
    }
    Ok(())
}

/// A port of every node, from outside with the client's address, from the node itself, and from a task.
fn published(lab: &Lab) -> anyhow::Result<()> {
    let (n1, client) = (lab.host("n1")?, lab.client()?);
    n1.netctl("service publish 80")?.ok()?;
    n1.netctl("service publish web 80/udp")?.ok()?;
    for node in lab.nodes() {
        for udp in ["", "--udp"] {
            let seen = address_kept(client, None, &format!("--to {} -n 60 {udp}", node.at(80)))?;
            ensure!(seen.answered.len() == 3, "{udp}: {seen}");
        }
        fetch_whole(client, None, &node.at(80), 5_000_000)?;
        all_answered(node, None, &format!("--to {} -n 30", node.at(80)))?;
        // It has no IPv4 address but this one.
        all_answered(node, None, "--to 127.0.0.1:80 -n 30")?;
        all_answered(n1, Some("t-n1"), &format!("--to {} -n 30", node.at(80)))?;
    }
    // The client has no IPv4 route to such a node, so nothing is silently lost.
    ensure!(
        tally(client, None, &format!("--to {}:80 -n 1 --timeout-ms 500", n1.v4()))?.errors() == 1,
        "nobody has that address"
    );
    Ok(())
}

/// Hairpin through the task's own VIP in both families, although the host has an address in only one.
fn to_itself(n1: &Host) -> anyhow::Result<()> {
    n1.netctl("service create solo --network app")?.ok()?;
    n1.attach("s1", "app", Some("solo"))?;
    n1.serve_in_netns("s1", "serve-s1", &["lab-tool", "serve", "--port", "80"])?;
    let vip = vip_of(n1, "solo")?;
    let v6 = vip.v6.context("solo has no IPv6 VIP")?;
    for to in [format!("{}:80", vip.v4), format!("[{v6}]:80")] {
        eventually(&format!("{to} to lead somewhere"), Duration::from_secs(10), || {
            Ok(tally(n1, Some("t-n1"), &format!("--to {to} -n 1 --timeout-ms 500"))?.errors() == 0)
        })?;
        for udp in ["", "--udp"] {
            all_answered(n1, Some("s1"), &format!("--to {to} -n 20 {udp}"))?;
        }
    }
    Ok(())
}

/// The tunnel's packets are not in the host's table of connections: their source port differs for each flow within.
fn untracked(node: &Host) -> anyhow::Result<()> {
    let table = tests::tracked_flows(node)?;
    let to_tunnel = |line: &&str| line.split_whitespace().any(|field| field == "dport=4789");
    let tunnel: Vec<&str> = table.lines().filter(to_tunnel).collect();
    ensure!(tunnel.is_empty(), "{}: {tunnel:?}", node.name());
    Ok(())
}

/// Raft and gossip by IPv6: two more managers, and one of three that dies.
fn managers(lab: &Lab) -> anyhow::Result<()> {
    let (n1, n2) = (lab.host("n1")?, lab.host("n2")?);
    for node in ["n2", "n3"] {
        n1.netctl(&format!("node promote {node}"))?.ok()?;
    }
    n1.kill_netd()?;
    eventually("two of three managers to decide", Duration::from_secs(40), || {
        let made = n2.netctl("network create later --timeout 10s")?;
        ensure!(
            made.success() || made.all().contains("exists already"),
            "{}",
            made.all()
        );
        Ok(true)
    })?;
    let members: Vec<MemberView> = n2.netctl("cluster members -o json")?.json()?;
    for node in lab.nodes() {
        let seen = members.iter().find(|m| m.hostname == node.name());
        let at = seen.and_then(|m| m.addr.clone());
        ensure!(at == Some(format!("[{}]:7946", node.v6())), "{}: {at:?}", node.name());
    }
    // After a restart it has nothing to write to the kernel.
    let (device, ip) = tunnel(n1)?;
    let index = || anyhow::Ok(n1.sh(&format!("{ip} -o link show {device}"))?.ok()?.stdout);
    let before = index()?;
    n1.start_netd()?;
    n1.sees_ready(3, Duration::from_secs(40))?;
    ensure!(before == index()?, "the tunnel is another one: {before}");
    Ok(())
}

#[test]
fn a_service_leads_a_task_back_to_itself_on_a_host_without_ipv6() {
    let options = Options {
        nodes: 1,
        ipv6: false,
        ..Options::default()
    };
    in_lab_with("four", options, |lab| {
        lab.form_cluster()?;
        let n1 = lab.host("n1")?;
        create_app_network(n1)?;
        n1.attach("t-n1", "app", None)?;
        to_itself(n1)?;
        no_problems(n1, Duration::from_secs(30))
    });
}

#[test]
fn nodes_of_two_families_meet_unless_an_address_is_fixed() {
    in_lab_with("apart", plain(3, true), |lab| {
        let (n1, n2, n3) = (lab.host("n1")?, lab.host("n2")?, lab.host("n3")?);
        n3.configure(&format!("[datapath]\naddress = \"{}\"\n", n3.v4()))?;
        for node in lab.nodes() {
            node.start_netd()?;
        }
        n1.netctl(&format!("cluster init --advertise-addr {}", n1.v6()))?.ok()?;
        let token = n1.join_token()?;
        // A dual-stack node that joins through an IPv6 address picks its own IPv6 address.
        n2.netctl(&format!("cluster join {token} {}", n1.at_v6(2377)))?.ok()?;
        n3.netctl(&format!("cluster join {token} {}", n1.at(2377)))?.ok()?;
        for node in lab.nodes() {
            node.remember_manager(n1);
            node.sees_ready(3, Duration::from_secs(40))?;
        }
        complains(n1, "node n3 (@3) is not reached through networks")?;
        complains(n2, "node n3 (@3) is not reached through networks")?;
        complains(n3, "node n1 (@1) is not reached through networks")?;
        complains(n3, "node n2 (@2) is not reached through networks")?;

        create_app_network(n1)?;
        n1.netctl("service create web --network app")?.ok()?;
        n1.attach("t1", "app", None)?;
        let t2 = n2.attach("t2", "app", Some("web"))?;
        let t3 = n3.attach("t3", "app", Some("web"))?;
        for (node, netns) in [(n2, "t2"), (n3, "t3")] {
            node.serve_in_netns(netns, "serve", &["lab-tool", "serve", "--port", "80"])?;
        }
        eventually("n1 to reach n2's task", Duration::from_secs(20), || {
            Ok(n1.in_netns("t1", &["ping", "-c1", "-W1", &t2.v4])?.success())
        })?;
        // The task gets "unreachable" instead of a timeout.
        let said = n1.in_netns("t1", &["ping", "-c1", "-W2", &t3.v4])?;
        ensure!(
            !said.success() && said.all().to_lowercase().contains("unreachable"),
            "{said:?}"
        );
        // An unreachable task is not a backend here, so it gets no flows.
        let vip = vip_of(n1, "web")?.v4;
        eventually("the VIP to answer", Duration::from_secs(20), || {
            Ok(tally(n1, Some("t1"), &format!("--to {vip}:80 -n 1 --timeout-ms 500"))?.errors() == 0)
        })?;
        let seen = address_kept(n1, Some("t1"), &format!("--to {vip}:80 -n 60"))?;
        ensure!(seen.answered.len() == 1, "{seen}");

        // Left to itself, n3 keeps advertising IPv4 and tunnels over the others' family.
        n3.configure("")?;
        n3.kill_netd()?;
        n3.start_netd()?;
        for node in lab.nodes() {
            no_problems(node, Duration::from_secs(30))?;
        }
        eventually("n1 to reach n3's task", Duration::from_secs(20), || {
            Ok(n1.in_netns("t1", &["ping", "-c1", "-W1", &t3.v4])?.success())
        })?;
        eventually("both backends to answer", Duration::from_secs(20), || {
            Ok(tally(n1, Some("t1"), &format!("--to {vip}:80 -n 60"))?.answered.len() == 2)
        })?;
        Ok(())
    });
}
