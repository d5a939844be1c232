//! The link below a contender's VXLAN: the lab's wire, or a WireGuard made by hand.

use std::net::Ipv4Addr;

use lab::Host;
use xtask::bench::Tunnel;

/// Bytes that VXLAN adds over IPv4 (RFC 7348).
const VXLAN_OVERHEAD: u16 = 50;

/// One node's end of the link.
#[derive(Clone, Copy)]
pub(super) struct Underlay {
    pub(super) device: &'static str,
    pub(super) local: Ipv4Addr,
    pub(super) remote: Ipv4Addr,
    pub(super) task_mtu: u16,
}

/// Returns the ends of `n1` and `n2`.
pub(super) fn between(n1: &Host, n2: &Host, tunnel: Tunnel) -> anyhow::Result<[Underlay; 2]> {
    let (device, mtu, a, b) = match tunnel {
        Tunnel::Plain => ("eth0", 1500, n1.v4(), n2.v4()),
        Tunnel::Encrypted => ("wg0", 1420, add_wireguard(n1)?, add_wireguard(n2)?),
    };
    if tunnel == Tunnel::Encrypted {
        add_peer(n1, n2, b)?;
        add_peer(n2, n1, a)?;
    }
    Ok([(a, b), (b, a)].map(|(local, remote)| Underlay {
        device,
        local,
        remote,
        task_mtu: mtu - VXLAN_OVERHEAD,
    }))
}

/// Returns the node's address inside.
fn add_wireguard(node: &Host) -> anyhow::Result<Ipv4Addr> {
    let address = Ipv4Addr::new(10, 97, 0, node.v4().octets()[3]);
    let script = "ip link add wg0 type wireguard
        wg genkey | wg set wg0 listen-port 51820 private-key /dev/stdin
        ip addr add $1/24 dev wg0
        ip link set wg0 up";
    node.script(script, &[&address.to_string()])?;
    Ok(address)
}

fn add_peer(node: &Host, peer: &Host, inside: Ipv4Addr) -> anyhow::Result<()> {
    let key = peer.sh("wg show wg0 public-key")?.ok()?.stdout;
    let endpoint = peer.at(51820);
    node.sh(&format!(
        "wg set wg0 peer {key} endpoint {endpoint} allowed-ips {inside}"
    ))?
    .ok()?;
    Ok(())
}
