//! Containers go to their data, and their data moves.

mod image_volumes;
mod preparation;
mod prunes;
mod real_stores;

use lab::Engine;

#[test]
fn a_volume_that_is_kept_late_survives_a_prune() {
    tests::in_lab("volumes-prunes", 1, prunes::story);
}

#[test]
#[ignore = "lane docker"]
fn no_prune_of_engine_20_takes_a_row() {
    tests::in_lab("prunes-20", 1, |lab| real_stores::story(lab, Engine::V20));
}

#[test]
#[ignore = "lane docker"]
fn no_prune_of_engine_28_takes_a_row() {
    tests::in_lab("prunes-28", 1, |lab| real_stores::story(lab, Engine::V28));
}

#[test]
#[ignore = "lane docker"]
fn a_container_stays_with_the_volumes_of_its_image() {
    tests::in_lab("volumes-of-images", 2, image_volumes::story);
}

#[test]
#[ignore = "lane docker"]
fn a_move_stops_no_task_before_its_target_is_ready() {
    tests::in_lab("volumes-preparation", 2, preparation::story);
}
