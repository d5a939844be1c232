//! A floating address goes to a node that can serve it.

use anyhow::{Context, Result, ensure};
use lab::{Host, Lab, eventually};
use model::api::AddressView;
use tests::{
    create_app_network,
    encryption::{set_encryption, start_wireguard_go},
    half_alive::{HalfFault, filter_at_switch},
    in_cluster, start_tally,
};

use super::{LIMIT, all_is_well, publish_web, recovers, says};

const ADDRESS: &str = "198.18.0.84";

fn holder(host: &Host) -> Result<String> {
    let view: AddressView = host.netctl(&format!("address inspect {ADDRESS}"))?.json()?;
    Ok(view.holder.context("no holder")?.hostname)
}

fn give_to(lab: &Lab, node: &Host) -> Result<()> {
    let n1 = lab.host("n1")?;
    n1.netctl(&format!(
        "address add {ADDRESS} --constraint node.hostname=={}",
        node.name()
    ))?
    .ok()?;
    n1.netctl(&format!("address add {ADDRESS}"))?.ok()?;
    ensure!(holder(n1)? == node.name());
    Ok(())
}

fn leaves(lab: &Lab, node: &Host) -> Result<()> {
    eventually(&format!("the address to leave {}", node.name()), LIMIT, || {
        Ok(holder(lab.host("n1")?)? != node.name())
    })
    .map(drop)
}

#[test]
fn the_address_leaves_a_holder_without_a_proxy_or_a_manager() {
    in_cluster("handicap", 3, |lab| {
        let [n1, n2, n3] = lab.nodes() else { unreachable!() };
        let (create, script) = (
            "netctl service create proxy --mode global -p mode=host,published=80,target=80 -- sh -c",
            "test ! -e /run/broken && exec $0 serve --port 80",
        );
        n1.run(&Vec::from_iter(create.split(' ').chain([script, &n1.tool()])))?
            .ok()?;
        give_to(lab, n2)?;
        n2.script("touch /run/broken; kill $(pidof lab-tool)", &[])?;
        leaves(lab, n2)?;
        recovers(lab, &[format!("{ADDRESS}:80")])?;
        says(n1, &format!("address inspect {ADDRESS}"), "no ready task of proxy")?;

        give_to(lab, n3)?;
        n3.sh("iptables-legacy -I OUTPUT -p tcp --dport 2377 -j DROP")?.ok()?;
        n1.netctl("cluster update task-history-limit=6")?.ok()?;
        ensure!(says(n1, "status", "n3 gets no changes")? != 0);
        leaves(lab, n3)?;
        ensure!(holder(n1)? == "n1", "it went to the node without a proxy");
        Ok(())
    });
}

#[test]
fn the_address_leaves_a_host_with_two_cards_and_a_frozen_one() {
    in_cluster("twocards", 3, |lab| {
        let [n1, n2, _] = lab.nodes() else { unreachable!() };
        publish_web(lab)?;
        n1.netctl("service publish web 80/udp")?.ok()?;
        n2.script(
            "sysctl -w net.ipv4.conf.all.rp_filter=0 net.ipv4.conf.default.rp_filter=0
            ip link add eth9 link eth0 up type macvlan; ip address add 198.18.0.99/32 dev eth9",
            &[],
        )?;
        give_to(lab, n2)?;
        let mut load = start_tally(
            lab.client()?,
            "handover",
            &format!("--to {ADDRESS}:80 --udp --rate 20 --duration 7"),
        )?;
        n2.netctl("address handover")?.ok()?;
        let seen: lab::traffic::Tally = load.report(LIMIT)?;
        ensure!(seen.errors() == 0 && holder(n1)? != "n2", "{seen}");

        give_to(lab, n2)?;
        let thaw = HalfFault::Freeze.begin(lab, n2, n1)?;
        leaves(lab, n2)?;
        recovers(lab, &[format!("{ADDRESS}:80")])?;
        thaw()?;
        all_is_well(lab)
    });
}

#[test]
#[ignore = "lane packets"]
fn the_address_leaves_a_holder_without_wireguard() {
    in_cluster("nowireguard", 3, end_wireguard_of_holder);
}

/// Each of two nodes sees one broken tunnel, so only the holder itself can tell whose fault that is.
#[test]
fn the_address_leaves_one_of_two_nodes_without_wireguard() {
    in_cluster("nowireguard2", 2, end_wireguard_of_holder);
}

/// The last node holds the address, and the only task runs on n1.
fn end_wireguard_of_holder(lab: &Lab) -> Result<()> {
    let [n1, .., last] = lab.nodes() else { unreachable!() };
    for node in lab.nodes() {
        start_wireguard_go(node, "nw0")?;
    }
    create_app_network(n1)?;
    let flags = "--network app --constraint node.hostname==n1 -p 80";
    n1.netctl(&format!("service create web {flags} -- {} serve", n1.tool()))?
        .ok()?;
    set_encryption(n1, "on")?;
    give_to(lab, last)?;

    for pid in last.processes("wireguard-go --foreground nw0")? {
        last.kill_process(pid)?;
    }
    leaves(lab, last)?;
    recovers(lab, &[format!("{ADDRESS}:80")])?;

    start_wireguard_go(last, "nw0")?;
    all_is_well(lab)?;
    recovers(lab, &[last.at(80)]).map(drop)
}

/// The switch keeps ARP for the address from n3, as if a tunnel joined two sites with one subnet.
#[test]
#[ignore = "lane packets"]
fn the_address_stays_on_its_link() {
    in_cluster("twosites", 3, |lab| {
        let [n1, n2, n3] = lab.nodes() else { unreachable!() };
        let rules = ["iifname n3 arp daddr", "oifname n3 arp saddr"].map(|rule| format!("{rule} ip {ADDRESS} drop"));
        let _apart = filter_at_switch(lab, n3, &rules.join("; "))?;
        give_to(lab, n1)?;
        says(n1, &format!("address inspect {ADDRESS}"), "on another link")?;
        n3.kill_netd()?;
        n3.start_netd()?;
        n1.netctl("node drain n1")?.ok()?;
        ensure!(holder(n1)? == n2.name());
        ensure!(
            n1.netctl("node drain n2")?
                .ok()?
                .stderr
                .contains("no other node can take it")
        );
        Ok(())
    });
}
