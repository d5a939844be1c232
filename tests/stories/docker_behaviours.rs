//! What programs in containers observe of the network on netd, against what they observed on real Swarm.
//!
//! tests/behaviours/README.md explains the rows and their stored answers.

use anyhow::Result;
use lab::{Engine, Lab};
use tests::behaviours::{compare_netd, record_swarm};
use tests::{docker_api, in_lab, swarm};

#[test]
fn containers_meet_swarms_network() {
    in_lab("behaviours", 2, |lab| {
        install_engines(lab)?;
        docker_api::form_cluster(lab)?;
        compare_netd(lab, "containers")
    });
}

#[test]
#[ignore = "lane docker"]
fn swarm_answers_as_stored() {
    in_lab("behaviours", 2, |lab| {
        install_engines(lab)?;
        swarm::form_swarm(lab)?;
        record_swarm(lab, "direct")
    });
}

fn install_engines(lab: &Lab) -> Result<()> {
    lab.nodes().iter().try_for_each(|node| node.install_docker(Engine::V28))
}
