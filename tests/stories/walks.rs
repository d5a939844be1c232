//! The table of walks: every kind of client, family and protocol over both underlays, plain and encrypted.

use std::{
    io::Write as _,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::{Context, ensure};
use lab::{Host, Lab, eventually};
use tests::{
    address_kept, all_answered, by_ipvs, create_app_network,
    encryption::{MARKER, Wire, provide_wireguard, set_encryption},
    form_cluster_over, in_lab_with, list_nodes, vip_of, without_addresses,
};

/// Each protocol with its flag of `lab-tool tally`.
const PROTOCOLS: [(&str, &str); 3] = [("tcp", ""), ("udp", "--udp"), ("sctp", "--sctp")];
/// Connections to each destination of a cell.
const TRIES: u64 = 5;

/// A kind of client. The only backend runs on n2.
struct Walk<'a> {
    name: &'static str,
    /// Host, namespace, and the destination in both families.
    legs: Vec<(&'a Host, Option<&'static str>, [IpAddr; 2])>,
    keeps_address: bool,
}

#[test]
#[ignore = "lane packets"]
fn walks_over_ipv4() {
    in_lab_with("walks4", without_addresses(2), |lab| table(lab, false));
}

#[test]
#[ignore = "lane packets"]
fn walks_over_ipv6() {
    in_lab_with("walks6", without_addresses(2), |lab| table(lab, true));
}

#[test]
#[ignore = "lane kernel61"]
fn walks_between_both_data_paths_over_ipv6() {
    in_lab_with("walks", without_addresses(2), |lab| {
        lab.host("n2")?.use_data_path(if by_ipvs() { "ebpf" } else { "ipvs" })?;
        table(lab, true)
    });
}

fn table(lab: &Lab, ipv6: bool) -> anyhow::Result<()> {
    form_cluster_over(lab, ipv6)?;
    let sctp = has_sctp(lab.client()?)?;
    serve(lab, sctp)?;
    let underlay = if ipv6 { "IPv6" } else { "IPv4" };
    let wire = Wire::record(lab)?;
    walk_all(lab, underlay, sctp)?;
    let plain = wire.markers()?;
    lab.nodes().iter().try_for_each(provide_wireguard)?;
    set_encryption(lab.host("n1")?, "on")?;
    let wire = Wire::record(lab)?;
    walk_all(lab, &format!("WireGuard over {underlay}"), sctp)?;
    let encrypted = wire.markers()?;
    println!("markers on the wire: {plain} without encryption, {encrypted} with it");
    ensure!(plain > 0 && encrypted == 0);
    Ok(())
}

fn walk_all(lab: &Lab, underlay: &str, sctp: bool) -> anyhow::Result<()> {
    let nodes = list_nodes(lab.host("n1")?)?;
    let mut datapaths = Vec::from_iter(nodes.iter().filter_map(|node| Some(node.datapath?.title())));
    datapaths.dedup();
    let datapath = datapaths.join(" to ");
    let mut table =
        "| data path | underlay | from | family | TCP | UDP | SCTP |\n|---|---|---|---|---|---|---|".to_owned();
    let mut failures = Vec::new();
    for walk in walks(lab)? {
        for (family, name) in ["IPv4", "IPv6"].into_iter().enumerate() {
            let cells = PROTOCOLS.map(|(protocol, flag)| {
                if protocol == "sctp" && !sctp {
                    return "not in this kernel".to_owned();
                }
                cell(&walk, family, flag).unwrap_or_else(|e| {
                    failures.push(format!("{e:#}"));
                    "FAILED".to_owned()
                })
            });
            table += &format!(
                "\n| {datapath} | {underlay} | {} | {name} | {} |",
                walk.name,
                cells.join(" | ")
            );
        }
    }
    // Past the capture of the test harness, so that each lane's log has the table.
    writeln!(std::io::stdout(), "\n{table}")?;
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

fn has_sctp(host: &Host) -> anyhow::Result<bool> {
    match host.serve("sctp", &["lab-tool", "serve", "--sctp"]) {
        Err(e) if format!("{e:#}").contains("not supported") => Ok(false),
        started => started.map(|()| true),
    }
}

/// Starts the backend and a task on each node, and waits until each node answers on port 80.
fn serve(lab: &Lab, sctp: bool) -> anyhow::Result<()> {
    let (n1, n2, limit) = (lab.host("n1")?, lab.host("n2")?, Duration::from_secs(30));
    create_app_network(n1)?;
    n1.netctl("service create web --network app")?.ok()?;
    n1.attach("task-n1", "app", None)?;
    n2.attach("task-n2", "app", None)?;
    n2.attach("web", "app", Some("web"))?;
    let argv = Vec::from_iter(
        ["lab-tool", "serve", "--task", MARKER]
            .into_iter()
            .chain(sctp.then_some("--sctp")),
    );
    n2.serve_in_netns("web", "serve", &argv)?;
    for (protocol, flag) in PROTOCOLS.into_iter().filter(|(name, _)| sctp || *name != "sctp") {
        eventually("the port to be published", limit, || {
            Ok(n1
                .netctl(&format!("service publish web 80/{protocol}"))?
                .ok()?
                .success())
        })?;
        for node in [n1, n2] {
            eventually("the port to answer", limit, || {
                all_answered(lab.switch(), None, &format!("--to {} -n 1 {flag}", node.at(80))).map(|_| true)
            })?;
        }
    }
    Ok(())
}

fn walks(lab: &Lab) -> anyhow::Result<[Walk<'_>; 5]> {
    let (n1, n2, client) = (lab.host("n1")?, lab.host("n2")?, lab.client()?);
    let port = |node: &Host| [IpAddr::from(node.v4()), node.v6().into()];
    let vip = vip_of(n1, "web")?;
    let vip = [IpAddr::from(vip.v4), vip.v6.context("web has no IPv6 VIP")?.into()];
    let (t1, t2, web) = (Some("task-n1"), Some("task-n2"), Some("web"));
    let walk = |name, keeps_address, legs| Walk {
        name,
        legs,
        keeps_address,
    };
    Ok([
        walk(
            "outside",
            true,
            vec![(client, None, port(n1)), (client, None, port(n2))],
        ),
        walk("task, to the VIP", true, vec![(n1, t1, vip), (n2, t2, vip)]),
        walk("task, to a port", false, vec![(n1, t1, port(n1)), (n1, t1, port(n2))]),
        walk("node", false, vec![(n1, None, port(n1)), (n2, None, port(n2))]),
        walk("hairpin", false, vec![(n2, web, vip), (n2, web, port(n2))]),
    ])
}

/// Answered and attempted connections.
fn cell(walk: &Walk<'_>, family: usize, flag: &str) -> anyhow::Result<String> {
    let check = if walk.keeps_address { address_kept } else { all_answered };
    let (mut answered, mut tried) = (0, 0);
    for (host, netns, to) in &walk.legs {
        let to = SocketAddr::new(to[family], 80);
        let seen = check(host, *netns, &format!("--to {to} -n {TRIES} --timeout-ms 4000 {flag}"))?;
        answered += seen.ok();
        tried += seen.tried;
    }
    Ok(format!("{answered}/{tried}"))
}
