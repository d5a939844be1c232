//! Encryption by the kernel's WireGuard. On a kernel without it, the story `encryption` takes wireguard-go.

use anyhow::{Result, ensure};
use tests::encryption::{Wire, set_encryption};

use super::balancing::{the_port_reaches_both_tasks, the_vips_reach_both_tasks};
use super::scene::{PUBLISHED_PORT, Scene, both_tasks_answer};

/// The namespace of WireGuard.
const TUNNEL: &str = "/run/netd/tunnel";

/// Leaves encryption on.
pub(super) fn hides_the_traffic(scene: &Scene<'_>) -> Result<()> {
    let wire = Wire::record(scene.lab)?;
    both_tasks_answer(scene.client, None, &scene.n1.at(PUBLISHED_PORT))?;
    ensure!(wire.markers()? > 0, "the recording misses even plain answers");

    set_encryption(scene.n1, "on")?;
    for node in scene.lab.nodes() {
        let links = node.sh_in(Some(TUNNEL), "ip -o link show type wireguard")?.ok()?.stdout;
        ensure!(
            links.contains("nw0"),
            "{} has no nw0 of the kernel: {links:?}",
            node.name()
        );
    }
    let wire = Wire::record(scene.lab)?;
    the_vips_reach_both_tasks(scene)?;
    the_port_reaches_both_tasks(scene)?;
    let markers = wire.markers()?;
    ensure!(markers == 0, "{markers} plain answers crossed the wire");
    Ok(())
}
