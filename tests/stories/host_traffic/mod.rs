//! Hosts and tasks talk to machines outside the cluster. The lab's switch, every host's gateway, plays those machines.

mod allocation;
mod flushed_rules;
mod foreign_chains;
mod narrowed_access;
mod peer;
mod segments;
mod subnets;

use anyhow::Context;
use tests::in_lab;

#[test]
fn hosts_share_subnets_with_outside_machines_and_segments_fit() {
    in_lab("host-traffic", 2, |lab| {
        let outside = peer::start(lab.switch(), None, "serve 7000")?;
        subnets::form_cluster_around_peers(lab).context("avoiding subnets")?;

        let n2 = lab.host("n2")?;
        let task = n2.attach("web", "app", Some("web"))?;
        let web = peer::start(n2, Some("web"), "serve 80")?;

        segments::fit_the_network(lab).context("clamping")?;
        subnets::are_shared(lab, &task, &web, &outside).context("sharing a subnet")?;
        allocation::spares_peers(lab).context("allocating around peers")?;
        allocation::released_vip_leaks_nothing(lab, &outside).context("releasing a VIP")?;
        segments::fit_the_encrypted_tunnel(lab).context("clamping with encryption")
    });
}

/// Needs nf_tables.
#[test]
fn a_foreign_chain_admits_tasks_and_not_the_uplink() {
    in_lab("foreign-chain", 2, |lab| {
        let _outside = peer::start(lab.switch(), None, "serve 7000")?;
        subnets::form_cluster_around_peers(lab)?;
        lab.host("n2")?.attach("web", "app", Some("web"))?;
        foreign_chains::stay_closed_for_the_uplink(lab)
    });
}
