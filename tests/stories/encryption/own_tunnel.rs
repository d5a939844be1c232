//! The plain tunnel over a WireGuard of the user's.

use anyhow::{Result, ensure};
use lab::eventually;
use tests::{
    by_ipvs,
    encryption::{SWITCHED, start_wireguard_go},
    in_lab,
};

use super::scene::{Scene, flush_firewall};

/// Arguments: this node's number, the other's, and the other's address.
const WG0: &str = "key() { printf %016d%016d $1 0 | base64; }
    key $1 >/run/key
    wg set wg0 listen-port 51820 private-key /run/key peer $(key $2 | wg pubkey) endpoint $3 allowed-ips 198.19.9.$2
    ip address add 198.19.9.$1/32 dev wg0
    ip link set wg0 up
    ip route add 198.19.9.$2 dev wg0
    for device in all eth0; do echo 0 >/proc/sys/net/ipv4/conf/$device/rp_filter; done";

#[test]
#[ignore = "lane packets"]
fn a_named_device_carries_the_tunnel_alone() {
    in_lab("own-tunnel", 2, |lab| {
        let n1 = lab.host("n1")?;
        let n2 = lab.host("n2")?;
        lab.form_cluster()?;
        for (node, own, other, peer) in [(n1, "1", "2", n2), (n2, "2", "1", n1)] {
            start_wireguard_go(node, "wg0")?;
            node.script(WG0, &[own, other, &peer.at(51820)])?;
            node.netctl(&format!(
                "cluster advertise {} --data-path-addr 198.19.9.{own}",
                node.v4()
            ))?
            .ok()?;
        }
        let scene = Scene::new(lab)?;
        let client = scene.client_as("198.19.9.1", "198.19.9.2")?;
        scene.client_as("198.19.9.1", &n2.v4().to_string())?;
        let without_route = || -> Result<()> {
            n1.sh("ip route del 198.19.9.2")?.ok()?;
            scene.send(n1, "t1")?;
            // The programs send by themselves only once the gateway is a known neighbour.
            scene.send(n1, "t1")?;
            n1.sh("ip route add 198.19.9.2 dev wg0")?.ok().map(drop)
        };
        // An address names no device.
        ensure!(scene.markers_during(without_route)? > 0);
        ensure!(scene.hand_made(client, None, "198.19.9.2")? > 0);

        for node in [n1, n2] {
            node.netctl(&format!("cluster advertise {} --data-path-addr wg0", node.v4()))?
                .ok()?;
            let rules = "{ nft list ruleset || true; iptables-legacy-save || true; } | grep wg0";
            eventually("the rules to name the device", SWITCHED, || {
                node.script(rules, &[]).map(|_| true)
            })?;
            // It returns after a whole pass.
            node.attach("later", "app", None)?;
        }
        scene.stays_secret("without the route into wg0", without_route)?;
        for to in ["198.19.9.2", &n2.v4().to_string()] {
            ensure!(scene.hand_made(client, None, to)? == 0);
        }
        for node in [n1, n2] {
            node.kill_netd()?;
            node.script(flush_firewall(), &[])?;
        }
        scene.stays_secret("without that route, netd and the firewall", without_route)?;
        for to in ["198.19.9.2", &n2.v4().to_string()] {
            ensure!(scene.hand_made(client, None, to)? == 0, "without the firewall");
        }
        scene.stays_secret("with wg0 down", || {
            n1.sh("ip link set wg0 down")?.ok()?;
            scene.send(n1, "t1")?;
            n1.start_netd()?;
            n1.script("ip link set wg0 up; ip route add 198.19.9.2 dev wg0", &[])
                .map(drop)
        })?;
        n2.start_netd()?;
        if by_ipvs() {
            yields_to_a_foreign_filter(&scene)?;
        }
        let markers = scene.markers_during(|| {
            n1.sh("ip link del wg0")?.ok()?;
            scene.send(n1, "t1")?;
            n1.kill_netd()?;
            n1.start_netd()?;
            scene.send(n1, "t1").map(drop)
        })?;
        ensure!(markers == 0, "{markers} markers on the wire without wg0");
        n2.netctl("cluster leave --force")?.ok()?;
        n2.script(
            "! { ip rule; ip route show table all; tc filter show dev wg0 ingress; } | grep -E 'proto 110|netd'",
            &[],
        )?;
        Ok(())
    });
}

/// Such a filter keeps packets from netd's, which must not end the tunnel.
fn yields_to_a_foreign_filter(scene: &Scene<'_>) -> Result<()> {
    let n2 = scene.n2;
    n2.script("tc filter add dev wg0 ingress pref 1 flower action pass", &[])?;
    scene.connected()?;
    eventually("the status to name the filter", SWITCHED, || {
        Ok(n2.netctl("status")?.stdout.contains("filters the ingress of wg0"))
    })?;
    n2.script("tc filter del dev wg0 ingress pref 1", &[])?;
    eventually("netd's filter to return", SWITCHED, || {
        Ok(n2.sh("tc filter show dev wg0 ingress")?.stdout.contains("netd"))
    })?;
    scene.connected()
}
