//! Services that exchange their volumes do not wait for each other for ever, and never write side by side.

use histories::Swap;

#[track_caller]
fn assert_complete(swap: &Swap, seed: u64) {
    if let Err(events) = swap.check_completion() {
        panic!("{events}\nwith seed {seed}");
    }
}

/// Follows the hint of the first wait, at most once for each of two services.
fn scale_as_hinted(swap: &mut Swap) {
    for _ in 0..2 {
        let Some(wait) = swap.list_waits().into_iter().next() else {
            return;
        };
        let (name, _) = wait
            .split_once("hint: deploy ")
            .and_then(|(_, hint)| {
                hint.split_once(" without those files; if its update is stuck, scale it to 0 and back")
            })
            .unwrap_or_else(|| panic!("another hint: {wait}"));
        swap.scale_to_zero_and_back(&name.parse().expect("the hint names a service"));
    }
}

#[test]
fn a_swap_and_its_reversal_need_no_command() {
    for seed in 0..6 {
        let mut swap = Swap::new(2, seed);
        for _ in 0..2 {
            swap.rotate_volumes();
            swap.deploy();
            assert_complete(&swap, seed);
        }
    }
}

#[test]
fn a_ring_of_three_needs_no_command() {
    for seed in 0..4 {
        let mut swap = Swap::new(3, seed);
        swap.rotate_volumes();
        swap.deploy();
        assert_complete(&swap, seed);
    }
}

#[test]
fn replicas_follow_their_new_volumes_to_other_nodes() {
    for (count, replicas) in [(2, 1), (2, 2), (3, 1), (3, 2)] {
        for seed in 0..3 {
            let mut swap = Swap::with_replicas(count, replicas, seed);
            for _ in 0..count {
                swap.rotate_volumes();
                swap.deploy();
                assert_complete(&swap, seed);
            }
        }
    }
}

#[test]
fn twins_swap_under_the_policy_move() {
    for replicas in 1..=3 {
        for seed in 0..3 {
            let mut swap = Swap::with_policy_move(replicas, seed);
            for _ in 0..2 {
                swap.rotate_volumes();
                swap.deploy();
                assert_complete(&swap, seed);
            }
        }
    }
}

#[test]
fn the_hints_complete_an_interrupted_swap() {
    for seed in 0..4 {
        let mut swap = Swap::new(2, seed);
        swap.rotate_volumes();
        swap.deploy_first_service();
        let waits = swap.list_waits().concat();
        assert!(waits.contains("give each its own files"), "{waits}");

        swap.deploy();
        scale_as_hinted(&mut swap);
        assert_complete(&swap, seed);
    }
}

#[test]
fn the_hints_end_a_circle_that_the_leader_cannot_see() {
    for seed in 0..4 {
        let mut swap = Swap::new(2, seed);
        swap.hide_circles_from_leader();
        swap.rotate_volumes();
        swap.deploy();
        assert_eq!(swap.list_waits().len(), 2, "{:?}", swap.list_waits());

        scale_as_hinted(&mut swap);
        assert_complete(&swap, seed);
    }
}
