//! The ways to a service: its name, its VIPs and its published port. Each works on both nodes, in both families.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use anyhow::{Result, ensure};
use tests::{SERVICE, resolve};

use super::scene::{CALLER, PUBLISHED_PORT, Scene, TARGET_PORT, both_tasks_answer};

pub(crate) fn the_name_resolves_to_the_vips(scene: &Scene<'_>) -> Result<()> {
    let vips = BTreeSet::from(scene.vips.map(|vip| vip.to_string()));
    for node in scene.lab.nodes() {
        let found = resolve(node, CALLER, &format!("{SERVICE} A {SERVICE} AAAA"))?;
        ensure!(found == vips, "{}: {SERVICE} is {found:?}, not {vips:?}", node.name());
    }
    Ok(())
}

pub(crate) fn the_vips_reach_both_tasks(scene: &Scene<'_>) -> Result<()> {
    for node in scene.lab.nodes() {
        for vip in scene.vips {
            both_tasks_answer(node, Some(CALLER), &SocketAddr::new(vip, TARGET_PORT).to_string())?;
        }
    }
    Ok(())
}

pub(crate) fn the_port_reaches_both_tasks(scene: &Scene<'_>) -> Result<()> {
    for node in scene.lab.nodes() {
        for to in [node.at(PUBLISHED_PORT), node.at_v6(PUBLISHED_PORT)] {
            both_tasks_answer(scene.client, None, &to)?;
        }
    }
    Ok(())
}
