//! Published ports and the tunnel on tun, WireGuard, VLAN and bond devices.

use std::time::Duration;

use anyhow::{Context, ensure};
use lab::{Host, eventually};
use tests::{address_kept, by_ipvs, fetch_whole, grows, in_lab_with, without_addresses};

use super::scene::{PROBE, Scene};

/// Each kind of device, with a script that creates one. Arguments: name, number of the link, own end (1 or 2), the
/// peer's address.
const KINDS: [(&str, &str); 4] = [
    (
        "tun",
        "[ -e /dev/net/tun ] || $(cat /proc/sys/kernel/modprobe) tun
        ip tuntap add $1 mode tun",
    ),
    (
        "wireguard",
        "ip link add $1 type wireguard
        key() { printf %08d%08d%016d $1 $2 0 | base64; }
        key $2 $3 >/run/key
        wg set $1 listen-port 50$2 private-key /run/key peer $(key $2 $((3 - $3)) | wg pubkey) \
            endpoint [$4]:50$2 allowed-ips 0.0.0.0/0,::/0",
    ),
    ("vlan", "ip link add $1 link eth0 type vlan id $2"),
    (
        "bond",
        "ip link add $1 type bond mode active-backup
        ip link add leg$2 link eth0 type vlan id $2
        ip link set leg$2 master $1",
    ),
];

#[test]
#[ignore = "lane packets"]
fn real_packets_cross_a_tun_device() {
    cross(&KINDS[..1]);
}

#[test]
#[ignore = "lane packets"]
fn real_packets_cross_wireguard_vlan_and_bond_devices() {
    cross(&KINDS[1..]);
}

fn cross(kinds: &[(&'static str, &'static str)]) {
    in_lab_with("devices", without_addresses(2), |lab| {
        let scene = Scene::new(lab, false)?;
        for (&kind, number) in kinds.iter().zip([20, 30, 40]) {
            connect(kind, number, [scene.n1, scene.client], 1300).context(kind.0)?;
            carries(&scene, kind, number).context(kind.0)?;
        }
        if !by_ipvs() {
            grows(scene.n1, "drop_too_big_for_route_to_client", 0, 2)?;
        }
        scene.finish()
    });
}

/// Links two hosts. Their addresses are 198.18.NUMBER.1 and .2, and fd18:NUMBER::1 and ::2.
fn connect((kind, create): (&str, &str), number: u8, [a, b]: [&Host; 2], mtu: u32) -> anyhow::Result<()> {
    let (name, number) = (format!("{kind}{number}"), number.to_string());
    let configure = format!(
        "echo 0 >/proc/sys/net/ipv6/conf/$1/accept_dad
        ip link set $1 mtu {mtu} up
        ip addr add 198.18.$2.$3/24 dev $1
        ip addr add fd18:$2::$3/64 dev $1 nodad"
    );
    for (host, end, peer) in [(a, "1", b.v6().to_string()), (b, "2", a.v6().to_string())] {
        host.script(create, &[&name, &number, end, &peer])?;
        if kind == "tun" {
            host.serve(
                &name,
                &[&PROBE[..], &["relay", &name, &format!("50{number}"), &peer]].concat(),
            )?;
        }
        host.script(&configure, &[&name, &number, end])?;
    }
    Ok(())
}

/// The client enters by link `number`, and the tunnel takes another link of this kind.
fn carries(scene: &Scene<'_>, kind: (&str, &str), number: u8) -> anyhow::Result<()> {
    let (n1, n2, client) = (scene.n1, scene.n2, scene.client);
    let underlay = number + 1;
    connect(kind, underlay, [n1, n2], 1500)?;
    for (from, to, end) in [(n1, n2, 2), (n2, n1, 1)] {
        from.sh(&format!(
            "ip route replace {} via 198.18.{underlay}.{end} src {}",
            to.v4(),
            from.v4()
        ))?
        .ok()?;
    }
    let (v4, v6) = (format!("198.18.{number}.1"), format!("fd18:{number}::1"));
    for to in [format!("{v4}:80"), format!("[{v6}]:80")] {
        eventually("the port to answer on the new device", Duration::from_secs(30), || {
            address_kept(client, None, &format!("--to {to} -n 3")).map(|_| true)
        })?;
        fetch_whole(client, None, &to, 300_000)?;
    }
    ensure!(
        client.sh(&format!("ping -c1 -W10 {v4}"))?.success(),
        "the host itself does not answer"
    );
    scene.probe(
        client,
        None,
        "reply_mtu=1300,fragments,closed_client",
        &format!("{v4} {v6}"),
    )?;
    // n2 has the backend itself.
    scene.probe(
        n1,
        None,
        "plain,fragments",
        &format!("198.18.{underlay}.2 fd18:{underlay}::2"),
    )
}
