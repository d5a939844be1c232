//! Asks the kernel which data path netd has chosen. After a fallback to eBPF or iptables, all other steps would pass.

use anyhow::{Context, Result, ensure};
use lab::Host;
use model::api::NetworkView;

use super::scene::{FLOWS, PUBLISHED_PORT, Scene, both_tasks_answer};

pub(super) fn are_ipvs_and_nf_tables(scene: &Scene<'_>) -> Result<()> {
    let app: NetworkView = scene.n1.netctl("network inspect app")?.json()?;
    let sandbox = format!("/run/netd/netns/net-{}", app.network.vni.get());
    for node in scene.lab.nodes() {
        for netns in [None, Some(sandbox.as_str())] {
            nf_tables_has_the_vips(scene, node, netns).with_context(|| format!("on {}", node.name()))?;
        }
        both_tasks_answer(scene.client, None, &node.at(PUBLISHED_PORT))?;
        let flows = node.in_netns(&sandbox, &["cat", "/proc/net/ip_vs_conn"])?.ok()?.stdout;
        let client = format!(" {:08X} ", scene.client.v4().to_bits());
        ensure!(
            flows.matches(&client).count() >= FLOWS,
            "IPVS on {} lacks the client's flows:\n{flows}",
            node.name()
        );
    }
    Ok(())
}

/// The host's rules translate a published port to a VIP, and the sandbox's rules mark a VIP for IPVS.
fn nf_tables_has_the_vips(scene: &Scene<'_>, node: &Host, netns: Option<&str>) -> Result<()> {
    let table = node.sh_in(netns, "nft list table inet netd")?.ok()?.stdout;
    for vip in scene.vips {
        ensure!(
            table.contains(&format!(" {vip} . ")),
            "nf_tables of {} lacks the VIP {vip}:\n{table}",
            netns.unwrap_or("the host")
        );
    }
    Ok(())
}
