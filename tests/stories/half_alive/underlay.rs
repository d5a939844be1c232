//! Broken, narrow, translated and vanishing paths between nodes.

use anyhow::{Context, ensure};
use lab::eventually;
use tests::{
    all_answered,
    encryption::{MARKER, Wire, send_bytes, start_wireguard_go},
    fetch_whole,
    half_alive::HalfFault,
    homes, in_cluster, in_lab, in_lab_with, inspect_node, known,
    sites::{join_with, put_behind, start_daemons, with_routers},
    vip_of, without_addresses,
};

use super::{LIMIT, all_is_well, publish_web, recovers, says, wait_for_backends};

#[test]
fn the_nodes_of_a_broken_pair_avoid_each_other() {
    in_cluster("pair", 3, |lab| {
        let [n1, n2, n3] = lab.nodes() else { unreachable!() };
        publish_web(lab)?;
        for entrance in lab.nodes() {
            wait_for_backends(lab, entrance, &["n1", "n2", "n3"])?;
        }
        let heal = HalfFault::BrokenPair.begin(lab, n2, n3)?;
        let failed_for = recovers(lab, &[n1.at(80), n2.at(80), n3.at(80)])?;
        println!("requests failed for {failed_for:.1?}");
        ensure!(!failed_for.is_zero(), "no request met the fault");
        wait_for_backends(lab, n2, &["n1", "n2"])?;
        wait_for_backends(lab, n3, &["n1", "n3"])?;
        for pair in ["n2 and n3", "n3 and n2"] {
            ensure!(says(n1, "status", &format!("between {pair} loses all packets"))? != 0);
        }
        ensure!(homes(n1)?.len() == 3, "a task has moved");
        heal()?;
        all_is_well(lab)?;
        wait_for_backends(lab, n2, &["n1", "n2", "n3"])
    });
}

#[test]
fn an_underlay_of_1280_bytes_carries_every_network() {
    in_lab("narrow", 2, |lab| {
        let [n1, n2] = lab.nodes() else { unreachable!() };
        for node in lab.nodes() {
            node.script("ip link set eth0 mtu 1280; ethtool -K eth0 tso off gso off", &[])?;
        }
        lab.client()?.serve("outside", &["lab-tool", "serve", "--port", "80"])?;
        lab.form_cluster()?;
        for (name, flags) in [("plain", ""), ("small", "--mtu 1200"), ("dual", "--ipv6")] {
            n1.netctl(&format!("network create {name} {flags}"))?.ok()?;
            n1.netctl(&format!(
                "service create {name} --network {name} --constraint node.hostname==n2 -- {} serve --port 80",
                n2.tool()
            ))?
            .ok()?;
            known(lab, name, 1)?;
            n1.attach(name, name, None)?;
            let vip = vip_of(n1, name)?;
            let targets = [
                Some(format!("{}:80", vip.v4)),
                vip.v6.map(|v6| format!("[{v6}]:80")),
                Some(lab.client()?.at(80)),
            ];
            for to in targets.iter().flatten() {
                fetch_whole(n1, Some(name), to, 200_000).with_context(|| format!("{to} on {name}"))?;
            }
        }
        all_is_well(lab)
    });
}

/// Arguments: the own number, the peer's number, and the peer's endpoint.
const VPN: &str = "key() { printf %016d%016d $1 0 | base64; }
    key $1 >/run/key
    wg set wg0 listen-port 51820 private-key /run/key peer $(key $2 | wg pubkey) endpoint $3 allowed-ips 198.19.9.$2
    ip address add 198.19.9.$1/24 dev wg0
    ip link set wg0 up";

#[test]
fn a_node_never_leaves_its_vpn_unasked() {
    in_lab_with("vpn", without_addresses(2), |lab| {
        let [n1, n2] = lab.nodes() else { unreachable!() };
        for (node, own, other, peer) in [(n1, "1", "2", n2), (n2, "2", "1", n1)] {
            start_wireguard_go(node, "wg0")?;
            node.script(VPN, &[own, other, &peer.at(51820)])?;
            node.power_on()?;
        }
        n1.netctl("cluster init --advertise-addr 198.19.9.1")?.ok()?;
        n2.netctl(&format!("cluster join {} 198.19.9.1:2377", n1.join_token()?))?
            .ok()?;
        publish_web(lab)?;
        let remote = format!("{}:9", n1.attach("t1", "app", None)?.v4);
        n2.attach("t2", "app", None)?;
        n2.sh("ip route add 198.19.0.0/16 via 198.18.0.1")?.ok()?;
        let wire = Wire::record(lab)?;
        n2.sh("ip address del 198.19.9.2/24 dev wg0")?.ok()?;
        send_bytes(n2, Some("t2"), &remote, MARKER.as_bytes(), 5)?;
        says(n2, "status", "holds the data-path address 198.19.9.2")?;
        n2.kill_netd()?;
        n2.start_netd()?;
        send_bytes(n2, Some("t2"), &remote, MARKER.as_bytes(), 5)?;
        n2.sh("ip address add 198.19.9.2/24 dev wg0")?.ok()?;
        all_is_well(lab)?;
        ensure!(wire.markers()? == 0, "a task's packet was readable on the public link");
        ensure!(inspect_node(n1, "n2")?.addr.as_deref() == Some("198.19.9.2"));
        recovers(lab, &[n1.at(80), n2.at(80)]).map(drop)
    });
}

#[test]
fn status_names_a_nat_that_the_join_did_not() {
    in_lab_with("hidden", with_routers(2, 1), |lab| {
        let [n1, n2] = lab.nodes() else { unreachable!() };
        put_behind(lab, lab.host("client2")?, &[n2])?;
        start_daemons(lab)?;
        n1.netctl("cluster init")?.ok()?;
        join_with(n2, n1, n1, "")?;
        for node in lab.nodes() {
            ensure!(says(node, "status", "--behind-nat")? != 0);
        }
        Ok(())
    });
}

/// No lab can set back the clock of WireGuard. But a peer without a last handshake accepts any time.
#[test]
#[ignore = "lane packets"]
fn a_lost_peer_behind_nat_may_return_with_any_clock() {
    in_lab_with("lostpeer", with_routers(3, 1), |lab| {
        let [n1, n2, n3] = lab.nodes() else { unreachable!() };
        let router = lab.host("client2")?;
        put_behind(lab, router, &[n2])?;
        start_daemons(lab)?;
        n1.netctl("cluster init --encrypt")?.ok()?;
        join_with(n2, n1, n1, "--behind-nat")?.ok()?;
        join_with(n3, n1, n1, "")?.ok()?;
        all_is_well(lab)?;
        router.cut()?;
        eventually("n1 to forget the handshake", LIMIT, || {
            let peers = tests::encryption::encryption_of(n1)?.peers;
            Ok(peers
                .iter()
                .any(|peer| peer.hostname == "n2" && peer.handshake_age_s.is_none()))
        })?;
        n1.netctl("node rekey n3")?.ok().context("beside a dead node")?;
        router.heal()?;
        n1.sees_ready(3, LIMIT).map(drop)
    });
}

#[test]
fn an_isolated_node_keeps_the_task_that_has_no_other_place() {
    in_cluster("isolated", 3, |lab| {
        let [n1, n2, n3] = lab.nodes() else { unreachable!() };
        publish_web(lab)?;
        n1.netctl("service create db --constraint node.hostname==n3 -- sleep 987")?
            .ok()?;
        let database = n3.processes("sleep 987")?;
        let heal = HalfFault::BlockedPort(4789).begin(lab, n3, n1)?;
        eventually("web to leave n3", LIMIT, || {
            Ok(n3.processes("lab-tool serve")?.is_empty())
        })?;
        recovers(lab, &[n1.at(80), n2.at(80)])?;
        heal()?;
        all_is_well(lab)?;
        ensure!(!database.is_empty() && n3.processes("sleep 987")? == database);
        Ok(())
    });
}

#[test]
fn a_worker_that_is_cut_off_from_the_leader_alone_gets_no_tasks() {
    in_cluster("leaderless", 3, |lab| {
        let [n1, _, n3] = lab.nodes() else { unreachable!() };
        let heal = HalfFault::BrokenPair.begin(lab, n3, n1)?;
        says(n1, "status", "n3 gets no changes")?;
        n1.netctl("service create idle --replicas 3 -- sleep 987")?.ok()?;
        heal()?;
        all_is_well(lab)
    });
}

/// The node has another MAC then, which the other nodes' entries for earlier flows lack.
#[test]
fn a_node_that_joins_anew_serves_the_ports_that_clients_used_before() {
    in_cluster("anew", 2, |lab| {
        let [n1, n2] = lab.nodes() else { unreachable!() };
        n1.netctl(&format!(
            "service create web --publish 80:80/udp --constraint node.hostname==n1 -- {} serve --port 80",
            n1.tool()
        ))?
        .ok()?;
        let answers = |node: &lab::Host, ports: &str| {
            let words = format!("--to {} --udp -n 2 --ports {ports}", node.at(80));
            eventually("answers", LIMIT / 4, || {
                all_answered(lab.client()?, None, &words).map(|_| true)
            })
        };
        // The task sees 5001 from n2 under another port.
        answers(n1, "5001-5002")?;
        answers(n2, "5000-5001")?;
        n2.netctl("cluster leave")?.ok()?;
        join_with(n2, n1, n1, "")?.ok()?;
        answers(n2, "5000-5001").map(drop)
    });
}
