//! The comparison of `docker_behaviours` for a guest without Docker: the tasks are processes in namespaces.

use tests::behaviours::{compare_netd, start_systemd_resolved};
use tests::in_cluster;

#[test]
#[ignore = "runs in guests, for IPVS"]
fn processes_meet_swarms_network() {
    in_cluster("behaviours", 2, |lab| {
        start_systemd_resolved(lab)?;
        compare_netd(lab, "processes")
    });
}
