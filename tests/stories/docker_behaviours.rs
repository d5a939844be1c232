//! What programs in containers observe of the network on netd, against what they observed on real Swarm.
//!
//! tests/behaviours/README.md explains the rows and their stored answers.

use anyhow::Result;
use lab::{Engine, Lab};
use tests::behaviours::{compare_netd, record_swarm, start_systemd_resolved};
use tests::{docker_api, in_lab, swarm};

#[test]
fn containers_meet_swarms_network() {
    in_lab("behaviours", 2, |lab| {
        prepare_nodes(lab)?;
        docker_api::form_cluster(lab)?;
        compare_netd(lab, "containers")
    });
}

#[test]
#[ignore = "lane docker"]
fn swarm_answers_as_stored() {
    in_lab("behaviours", 2, |lab| {
        prepare_nodes(lab)?;
        swarm::form_swarm(lab)?;
        record_swarm(lab, "direct")
    });
}

fn prepare_nodes(lab: &Lab) -> Result<()> {
    for node in lab.nodes() {
        node.install_docker(Engine::V28)?;
    }
    start_systemd_resolved(lab)
}
