//! Stack files, with the `docker` command and with `netctl stack`.
//!
//! `NETD_LAB_STACKS=FOLDER` replaces the files in `stacks`.
//!
//! For each file, the story compares netctl's requests with those of Docker's client. It then deploys, scales, updates
//! and removes the stack on three hosts with a small image, and prints a row. To try your own files, run this as root:
//!
//! ```text
//! cargo xtask packages --docker
//! NETD_LAB_STACKS=/path/to/folder cargo test -p tests docker_stacks:: -- --include-ignored --nocapture
//! ```

pub(crate) mod adapt;
pub(crate) mod cluster;
mod life_cycle;
mod netctl;
mod on_the_leader;
mod preview;
mod recorder;
mod releases;
mod same_requests;
mod slow_registry;
mod writes;

#[test]
fn the_reader_sends_and_refuses_as_dockers_client_does() {
    tests::in_lab("stack-bodies", 1, same_requests::story);
}

#[test]
fn the_leader_previews_a_whole_stack() {
    tests::in_lab("stack-preview", 2, preview::story);
}

#[test]
#[ignore = "lane docker"]
fn each_file_deploys_scales_updates_and_goes() {
    tests::in_lab("stack-files", 3, life_cycle::story);
}

#[test]
#[ignore = "lane docker"]
fn writes_grow_with_the_services_that_change() {
    tests::in_lab("stack-writes", 1, writes::story);
}

#[test]
#[ignore = "lane docker"]
fn deployments_keep_their_order_and_explain_failures() {
    tests::in_lab("stack-order", 1, on_the_leader::order_and_failures);
}

#[test]
#[ignore = "lane docker"]
fn a_deployment_outlives_netctl_and_the_leader() {
    tests::in_lab("stack-interruptions", 3, on_the_leader::interruptions);
}

#[test]
#[ignore = "lane docker"]
fn an_unchanged_stack_asks_its_registry_once() {
    tests::in_lab("stack-registry", 1, slow_registry::story);
}

#[test]
#[ignore = "lane docker"]
fn netctl_manages_a_stack() {
    tests::in_lab("stack-netctl", 2, netctl::story);
}

#[test]
#[ignore = "lane docker"]
fn a_release_is_prepared_and_undone() {
    tests::in_lab("stack-releases", 1, releases::story);
}

#[test]
#[ignore = "lane docker"]
fn a_slow_or_failed_pull_stops_nothing() {
    tests::in_lab("stack-pulls", 1, releases::pulls);
}
