//! Containers go to their data, and their data moves.

mod image_volumes;
mod preparation;
mod prunes;

#[test]
fn a_volume_that_is_kept_late_survives_a_prune() {
    tests::in_lab("volumes-prunes", 1, prunes::story);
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
