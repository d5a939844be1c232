//! Encryption by the kernel's WireGuard. On a kernel without it, the story `encryption` takes wireguard-go.

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use tests::encryption::{MARKER, Wire, send_bytes};

use super::balancing::{the_port_reaches_both_tasks, the_vips_reach_both_tasks};
use super::scene::{CALLER, FLOWS, Scene, TARGET_PORT};

/// The namespace of WireGuard.
const TUNNEL: &str = "/run/netd/tunnel";

pub(super) fn hides_the_traffic(scene: &Scene<'_>) -> Result<()> {
    let (n1, n2) = (scene.n1, scene.lab.host("n2")?);
    for node in [n1, n2] {
        let links = node.sh_in(Some(TUNNEL), "ip -o link show type wireguard")?.ok()?.stdout;
        ensure!(
            links.contains("nw0"),
            "{} has no nw0 of the kernel: {links:?}",
            node.name()
        );
    }

    // Every response carries the marker, and so do these requests.
    let wire = Wire::record(scene.lab)?;
    let vip = SocketAddr::new(scene.vips[0], TARGET_PORT).to_string();
    for node in [n1, n2] {
        send_bytes(node, Some(CALLER), &vip, MARKER.as_bytes(), FLOWS)?;
    }
    the_vips_reach_both_tasks(scene)?;
    the_port_reaches_both_tasks(scene)?;

    // One datagram between the hosts themselves proves that the recording would show a plain marker.
    send_bytes(n1, None, &n2.at(9), MARKER.as_bytes(), 1)?;

    for (from, to) in [(n1, n2), (n2, n1)] {
        let filter = format!("udp dst port 4789 and src {} and dst {}", from.address(), to.address());
        let packets = wire.packets(&filter)?;
        ensure!(packets >= FLOWS, "only {packets} packets match `{filter}`");
    }
    let markers = wire.markers()?;
    ensure!(
        markers == 1,
        "the wire shows {markers} markers, and not only the hosts' one"
    );
    Ok(())
}
