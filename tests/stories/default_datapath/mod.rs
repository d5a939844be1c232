//! The main job of netd on the data path that a stock kernel gets: IPVS with nf_tables.
//!
//! The cluster is made without flags, so it is encrypted. Its firewalls pass only the ports that a swarm needs.
//!
//! `cargo xtask test --e2e default_datapath` boots Debian's kernel for it. All steps share one cluster, because the
//! boot and the cluster cost more than a step.
//!
//! While the guest works, its clock counts instructions. So a busy machine makes the run longer, but the daemons and
//! the story keep their timeouts. To add a step, write a function of the `Scene` and list it in `STEPS`. Keep the whole
//! run below five minutes.

pub(crate) mod balancing;
mod firewall;
mod https_proxy;
mod kernel_objects;
mod killed_daemon;
pub(crate) mod scene;
mod way_out;
mod wireguard;

use anyhow::{Context, Result};
use tests::in_lab;

use scene::Scene;

type Step = fn(&Scene<'_>) -> Result<()>;

/// A step leaves the scene as it found it, and removes what it has added. Only the last two need not.
const STEPS: &[(&str, Step)] = &[
    ("IPVS with nf_tables", kernel_objects::are_ipvs_and_nf_tables),
    ("a name", balancing::the_name_resolves_to_the_vips),
    ("a VIP and a published port, encrypted", wireguard::hides_the_traffic),
    ("a kill of netd", killed_daemon::traffic_goes_on),
    ("a way out", way_out::leaves_from_another_node),
    ("the HTTPS proxy", https_proxy::reaches_only_the_routed_port),
];

#[test]
#[ignore = "needs a stock kernel: cargo xtask test --e2e default_datapath"]
fn two_nodes_serve_on_ipvs_with_nf_tables() {
    in_lab("default", 2, |lab| {
        println!("step: two nodes and a service");
        firewall::pass_only_the_ports_of_swarm(lab)?;
        for node in lab.nodes() {
            node.use_default_encryption()?;
        }
        let scene = Scene::new(lab)?;
        for (name, step) in STEPS {
            println!("step: {name}");
            step(&scene).with_context(|| format!("in the step {name:?}"))?;
        }
        Ok(())
    });
}
