//! Nodes behind NAT and in a cloud, as in docs/guides/several-sites.md.
//!
//! The manager n1 is in a cloud, and n2 has a public address. n3 and n4 are in one home, n5 in another. n1, n3 and n5
//! have the same private address.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Result, ensure};
use lab::{Host, Lab, Output, eventually};
use model::api::{DoctorReport, DoctorVerdict, HopKind, NodeHealth};
use tests::{
    all_answered, create_app_network,
    encryption::{SWITCHED, encryption_of, provide_wireguard, set_encryption},
    fetch_whole, in_lab_with, inspect_node, known, list_nodes, resolve,
    sites::{change_to_ipv6, deaths, join_with, put_behind, put_in_cloud, start_daemons, with_routers},
    status, tasks_of, trace_fails, trace_passes, vip_of,
};

use super::scene::TUNNEL;

/// The nodes whose tasks each node uses.
const REACH: [&str; 5] = [
    "n1 n2 n3 n4 n5",
    "n1 n2 n3 n4 n5",
    "n1 n2 n3 n4",
    "n1 n2 n3 n4",
    "n1 n2 n5",
];

fn nodes<const N: usize>(lab: &Lab) -> [&Host; N] {
    std::array::from_fn(|i| &lab.nodes()[i])
}

fn refused(output: Output, text: &str) -> Result<()> {
    ensure!(
        !output.success() && output.stderr.contains(text),
        "expected {text:?}: {output:?}"
    );
    Ok(())
}

fn create(n1: &Host, name: &str, flags: &str) -> Result<()> {
    let script = "netctl service create $1 --network app $2 -- sh -c \"echo begun; exec $3 serve --port 80\"";
    n1.script(script, &[name, flags, &n1.tool()]).map(drop)
}

/// Each node gets a task of `web`, and a namespace `probe`.
fn form(lab: &Lab) -> Result<()> {
    let [n1, n2, n3, n4, n5] = nodes(lab);
    let cloud = lab.host("client2")?;
    put_in_cloud(lab, cloud, n1)?;
    for (router, at_home) in [("client3", &[n3, n4][..]), ("client4", &[n5])] {
        let router = lab.host(router)?;
        put_behind(lab, router, at_home)?;
        router.script(
            "for p in tcp udp; do iptables-legacy -A FORWARD -o eth0 -p $p --dport 7946 -j DROP; done",
            &[],
        )?;
    }
    start_daemons(lab)?;
    n1.netctl(&format!("cluster init --encrypt --advertise-addr {}", cloud.v4()))?
        .ok()?;
    join_with(n2, n1, cloud, "")?.ok()?;
    for node in [n3, n4, n5] {
        join_with(node, n1, cloud, "--behind-nat")?.ok()?;
    }
    lab.nodes().iter().try_for_each(Host::start_runner)?;
    create_app_network(n1)?;
    create(n1, "web", "--global --lb rr --publish 8080:80")?;
    known(lab, "web", 5)?;
    for node in lab.nodes() {
        node.attach("probe", "app", None)?;
    }
    settled(lab, REACH)
}

/// The patient client tells a lost packet from one that wireguard-go delays in a slow guest.
fn answered_by(host: &Host, netns: Option<&str>, to: &str, nodes: &str) -> Result<()> {
    let seen = all_answered(host, netns, &format!("--to {to} -n 20 --timeout-ms 15000"))?;
    ensure!(
        seen.hosts().into_iter().eq(nodes.split(' ')),
        "{} to {to}: expected {nodes}: {seen}",
        host.name()
    );
    Ok(())
}

/// Waits until names and VIPs lead to these nodes and no others.
fn settled(lab: &Lab, reach: [&str; 5]) -> Result<()> {
    let vip = format!("{}:80", vip_of(lab.host("n1")?, "web")?.v4);
    for (node, reached) in lab.nodes().iter().zip(reach) {
        eventually(&format!("{} to use {reached}", node.name()), SWITCHED, || {
            let names = resolve(node, "probe", "tasks.web")?;
            ensure!(
                names.len() == reached.split(' ').count(),
                "{names:?}: {:?}",
                encryption_of(node)?
            );
            answered_by(node, Some("probe"), &vip, reached).map(|()| true)
        })?;
        node.sees_ready(5, SWITCHED)?;
    }
    Ok(())
}

fn status_names(host: &Host, text: &str) -> Result<()> {
    eventually(text, SWITCHED, || {
        let screen = host.netctl("status")?.stdout;
        ensure!(screen.contains(text), "{screen}");
        Ok(true)
    })
    .map(drop)
}

fn exec_on(from: &Host, node: &str) -> Result<()> {
    let task = tasks_of(from, "web")?
        .into_iter()
        .find(|task| task.desired && task.hostname == node);
    let task = task.ok_or_else(|| anyhow::anyhow!("no task on {node}"))?;
    let output = from.netctl(&format!("exec {} -- echo here", task.id))?.ok()?;
    ensure!(output.stdout == "here\n", "{output:?}");
    Ok(())
}

#[test]
fn two_homes_and_a_cloud_take_part_in_everything() {
    in_lab_with("homes", with_routers(5, 3), |lab| {
        form(lab)?;
        let [n1, n2, n3, _, n5] = nodes(lab);
        let vip = vip_of(n1, "web")?;
        for (node, reached) in lab.nodes().iter().zip(REACH) {
            answered_by(node, Some("probe"), &format!("{}:80 --udp", vip.v4), reached)?;
            answered_by(
                node,
                Some("probe"),
                &format!("[{}]:80", vip.v6.expect("app has IPv6")),
                reached,
            )?;
            answered_by(node, None, "127.0.0.1:8080", reached)?;
        }
        answered_by(lab.client()?, None, &lab.host("client2")?.at(8080), REACH[0])?;
        answered_by(lab.host("client3")?, None, "198.19.1.10:8080", REACH[2])?;

        create(n1, "far", "--constraint node.hostname==n5")?;
        known(lab, "far", 1)?;
        fetch_whole(n2, Some("probe"), &format!("{}:80", vip_of(n1, "far")?.v4), 1 << 20)?;
        n1.netctl("node update n3 --access operate")?.ok()?;
        for from in [n1, n3] {
            exec_on(from, "n5")?;
            let logs = from.netctl("service logs web")?.ok()?;
            ensure!(logs.stdout.matches("begun").count() == 5, "{logs:?}");
        }
        trace_passes(n1, "web.2 far:80")?;
        trace_fails(
            n1,
            "web.3 far:80",
            (HopKind::Backend, "n3", "no_backend"),
            "n3 and n5 are both behind NAT",
        )?;

        for pair in ["n3 does not reach n5", "n5 does not reach n4"] {
            status_names(n1, pair)?;
        }
        let mut report: DoctorReport = serde_json::from_str(&n5.netctl("doctor -o json")?.stdout)?;
        report.findings.retain(|f| {
            f.verdict != DoctorVerdict::Ok
                && ["netd", "address", "ports", "mtu", "encryption", "status"].contains(&&*f.check)
        });
        let only_pairs = report
            .findings
            .iter()
            .all(|f| f.verdict == DoctorVerdict::Warning && f.reason.contains("both are behind NAT"));
        ensure!(only_pairs && !report.findings.is_empty(), "{report:#?}");

        refused(n1.netctl("node promote n3")?, "n3 is behind NAT")?;
        refused(n1.netctl("cluster update encryption=off")?, "n3 is behind NAT")?;
        let deaths = deaths(lab)?;
        ensure!(deaths.is_empty(), "{deaths:#?}");
        Ok(())
    });
}

fn health_becomes(of: &str, on: &Host, health: NodeHealth) -> Result<()> {
    let what = format!("{} to see {of} as {health:?}", on.name());
    let took = eventually(&what, SWITCHED, || Ok(inspect_node(on, of)?.health == health))?;
    println!("{what}: {took:.1?}");
    Ok(())
}

#[test]
#[ignore = "lane packets"]
fn homes_outlast_restarts_new_addresses_and_new_keys() {
    in_lab_with("home-faults", with_routers(5, 3), |lab| {
        form(lab)?;
        let [n1, n2, n3, _, n5] = nodes(lab);
        let vip = format!("{}:80", vip_of(n1, "web")?.v4);
        status_names(n1, "n3 does not reach n5")?;
        for node in [n3, n1] {
            node.kill_netd()?;
            health_becomes(node.name(), lab.host("n4")?, NodeHealth::DaemonDown)?;
            n2.suspects_nobody(SWITCHED)?;
            answered_by(n2, Some("probe"), &vip, REACH[1])?;
            node.start_netd()?;
            settled(lab, REACH)?;
            let writes = status(node)?.writes;
            ensure!(writes.total == 0, "{} after its restart: {writes:?}", node.name());
        }

        let of_restarts = deaths(lab)?;
        ensure!(!of_restarts.is_empty(), "the events lack the deaths");

        // The kernel forgets the mappings of an address that it loses.
        let script = "ip -4 address flush dev eth0; ip address add 198.18.0.200/24 dev eth0";
        lab.host("client3")?.script(script, &[])?;
        let took = eventually("the new mapping", SWITCHED, || {
            answered_by(n2, Some("probe"), &vip, REACH[1]).map(|()| true)
        })?;
        println!("a new public address: {took:.1?}");
        settled(lab, REACH)?;
        exec_on(n1, "n3")?;
        for name in ["n5", "n1"] {
            n1.netctl(&format!("node rekey {name}"))?.ok()?;
            settled(lab, REACH)?;
        }

        // No datagram passes between the two providers.
        let partition =
            "iptables-legacy $1 FORWARD -s $2 -p udp -j DROP; iptables-legacy $1 FORWARD -d $2 -p udp -j DROP";
        let cloud = lab.host("client2")?;
        cloud.script(partition, &["-A", &n2.v4().to_string()])?;
        status_names(n1, "n2 gets no answer from n1")?;
        settled(lab, ["n1 n3 n4 n5", "n2 n3 n4 n5", REACH[2], REACH[3], REACH[4]])?;
        cloud.script(partition, &["-D", &n2.v4().to_string()])?;
        settled(lab, REACH)?;
        let since = deaths(lab)?;
        ensure!(since == of_restarts, "a living node was declared dead: {since:#?}");

        // As after a reboot, n2 forgets its sessions and where the homes are.
        n2.script("umount --lazy $1; rm $1", &[TUNNEL])?;
        provide_wireguard(n2)?;
        eventually("n2 to reach n5 again", SWITCHED, || {
            Ok(n2.sh_in(Some(TUNNEL), "ping -c 1 -W 1 10.0.0.5")?.success())
        })?;
        settled(lab, REACH)?;

        lab.host("client4")?.cut()?;
        for on in [n1, n3] {
            health_becomes("n5", on, NodeHealth::Down)?;
        }
        lab.host("client4")?.heal()?;
        settled(lab, REACH)?;
        n5.netctl("cluster leave")?.ok()?;
        n3.sees_ready(4, SWITCHED).map(drop)
    });
}

#[test]
#[ignore = "lane packets"]
fn a_join_from_behind_nat_names_what_it_lacks() {
    in_lab_with("home-refused", with_routers(2, 1), |lab| {
        let [n1, n2] = nodes(lab);
        let router = lab.host("client2")?;
        put_behind(lab, router, &[n2])?;
        start_daemons(lab)?;
        n1.init_cluster()?;
        refused(join_with(n2, n1, n1, "--behind-nat")?, "encryption=on")?;
        let undeclared = join_with(n2, n1, n1, "")?.ok()?;
        ensure!(undeclared.stderr.contains("--behind-nat"), "{undeclared:?}");
        n2.netctl("cluster leave")?.ok()?;

        set_encryption(n1, "on")?;
        let token = n1.netctl("cluster token manager -q")?.ok()?.stdout;
        refused(
            n2.netctl(&format!("cluster join {} {} --behind-nat", token.trim(), n1.at(2377)))?,
            "a manager's token",
        )?;
        router.script("iptables-legacy -A FORWARD -p udp -j DROP", &[])?;
        refused(join_with(n2, n1, n1, "--behind-nat")?, "open 7947/udp")?;
        ensure!(
            list_nodes(n1)?.len() == 1 && status(n2)?.me.is_none(),
            "a refused node stays"
        );
        router.script("iptables-legacy -F FORWARD", &[])?;

        n2.stop_netd()?;
        n2.configure("[cluster]\nbehind_nat = true")?;
        n2.start_netd()?;
        join_with(n2, n1, n1, "")?.ok()?;
        ensure!(encryption_of(n2)?.behind_nat);
        n2.netctl("cluster leave")?.ok()?;
        set_encryption(n1, "off")
    });
}

#[test]
#[ignore = "lane packets"]
fn a_home_joins_over_ipv4() {
    in_lab_with("home4", with_routers(2, 1), |lab| one_home(lab, false));
}

#[test]
#[ignore = "lane packets"]
fn a_home_joins_over_ipv6() {
    in_lab_with("home6", with_routers(2, 1), |lab| one_home(lab, true));
}

/// Light enough for a slow guest.
fn one_home(lab: &Lab, ipv6: bool) -> Result<()> {
    let [n1, n2] = nodes(lab);
    let router = lab.host("client2")?;
    put_behind(lab, router, &[n2])?;
    let public = |host: &Host| {
        if ipv6 {
            IpAddr::from(host.v6())
        } else {
            host.v4().into()
        }
    };
    if ipv6 {
        change_to_ipv6(router, n2)?;
    }
    start_daemons(lab)?;
    n1.netctl(&format!("cluster init --encrypt --advertise-addr {}", public(n1)))?
        .ok()?;
    let manager = SocketAddr::new(public(n1), 2377);
    n2.netctl(&format!("cluster join {} {manager} --behind-nat", n1.join_token()?))?
        .ok()?;
    lab.nodes().iter().try_for_each(Host::start_runner)?;
    create_app_network(n1)?;
    create(n1, "web", "--global --lb rr --publish 8080:80")?;
    known(lab, "web", 2)?;
    n2.attach("probe", "app", None)?;
    let vip = vip_of(n1, "web")?;
    let vips = [
        format!("{}:80", vip.v4),
        format!("[{}]:80 --udp", vip.v6.expect("app has IPv6")),
    ];
    eventually("both nodes to answer each other", SWITCHED, || {
        for to in &vips {
            answered_by(n2, Some("probe"), to, "n1 n2")?;
        }
        answered_by(
            lab.client()?,
            None,
            &SocketAddr::new(public(n1), 8080).to_string(),
            "n1 n2",
        )
        .map(|()| true)
    })?;
    exec_on(n1, "n2")?;
    let peers = n1.sh_in(Some(TUNNEL), "wg show nw0 endpoints")?.stdout;
    ensure!(peers.contains(&public(router).to_string()), "{peers}");
    Ok(())
}
