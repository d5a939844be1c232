//! Tasks go to their data, and data moves.

mod moves;
mod placement;
mod scene;

#[test]
fn a_task_waits_for_its_data_or_names_it() {
    tests::in_cluster("volumes-placement", 3, placement::story);
}

#[test]
fn a_moved_volume_is_whole() {
    tests::in_cluster("volumes-whole", 3, moves::whole);
}

#[test]
fn an_interrupted_move_leaves_one_current_copy() {
    tests::in_cluster("volumes-interrupted", 3, moves::interrupted);
}
