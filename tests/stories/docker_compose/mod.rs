//! `netctl stack deploy --spec compose`

mod data;
mod database_life;
mod dead_hosts;
mod foreign;
mod image_volumes;
mod interrupted_renames;
mod keys;
mod plugin;
mod resolved;
mod scene;
mod starts;
mod step_mishaps;

#[test]
fn a_project_finds_its_data_and_writes_it_alone() {
    tests::in_lab("compose-data", 2, data::story);
}

#[test]
fn a_resolved_project_starts_in_order_beside_its_data() {
    tests::in_lab("compose-resolved", 2, resolved::story);
}

#[test]
#[ignore = "lane docker"]
fn the_real_compose_reads_the_files() {
    tests::in_lab("compose-plugin", 2, plugin::story);
}

#[test]
#[ignore = "lane docker"]
fn rare_keys_work_as_under_compose() {
    tests::in_lab("compose-keys", 2, keys::story);
}

#[test]
#[ignore = "lane docker"]
fn services_start_as_under_compose() {
    tests::in_lab("compose-starts", 1, starts::story);
}

#[test]
#[ignore = "lane docker"]
fn a_pre_start_copes_with_a_rename_and_a_stopped_netd() {
    tests::in_lab("compose-step-mishaps", 2, step_mishaps::story);
}

#[test]
#[ignore = "lane docker"]
fn an_interrupted_rename_is_explained_and_resumed() {
    tests::in_lab("compose-renames", 2, interrupted_renames::story);
}

#[test]
#[ignore = "lane docker"]
fn volumes_of_an_image_outlive_their_tasks() {
    tests::in_lab("compose-image-volumes", 2, image_volumes::story);
}

/// `NETD_LAB_PROJECTS` names a folder with outputs of `docker compose config --format json`.
#[test]
#[ignore = "lane docker"]
fn foreign_projects_find_their_peers() {
    tests::in_lab("compose-foreign", 3, foreign::story);
}
