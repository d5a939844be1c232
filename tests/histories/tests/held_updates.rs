//! A database goes on with its files while its update is held, also through reboots and drains.

use cluster::state::Command;
use histories::Swap;
use model::Name;

type Disturbance = fn(&mut Swap);

const DISTURBANCES: [(&str, Disturbance); 6] = [
    ("the update", Swap::deploy),
    ("a quick reboot", |stack| stack.reboot_nodes(1)),
    ("a long outage", |stack| stack.reboot_nodes(90)),
    ("the same deployment", Swap::deploy),
    ("a drain", Swap::drain_and_activate_nodes),
    ("another reboot", |stack| stack.reboot_nodes(1)),
];

fn database(number: u32) -> Name {
    format!("prod_db{number}").parse().expect("the name is valid")
}

#[test]
fn the_old_tasks_outlast_every_disturbance_until_a_rollback() {
    // With one replica the twin is on another node, and with three on the same ones.
    for replicas in [1, 3] {
        for (seed, volume, wait) in [
            (0, "empty", "would start without the files in prod_data0"),
            (1, "data1", "waits for prod_db1, which has prod_data1"),
        ] {
            let mut stack = Swap::with_replicas(2, replicas, seed);
            let before = stack.list_writers();
            stack.give_first_database(volume);

            for (name, disturb) in DISTURBANCES {
                disturb(&mut stack);
                let case = format!("{}\n{replicas} replicas, {volume}, after {name}", stack.events());
                assert_eq!(stack.list_writers(), before, "{case}");
                assert!(stack.list_waits().concat().contains(wait), "{case}");
            }

            stack.run(Command::Rollback { name: database(0) });
            assert_eq!(stack.list_writers(), before, "{}", stack.events());
            assert!(stack.list_waits().is_empty(), "{}", stack.events());
            assert_eq!(stack.count_old_templates(), 0);
        }
    }
}

#[test]
fn a_further_update_during_an_outage_keeps_the_old_task() {
    let mut stack = Swap::with_replicas(2, 1, 0);
    let before = stack.list_writers();
    stack.give_first_database("empty");
    stack.deploy();

    stack.update_during_outage();
    assert_eq!(stack.list_writers(), before, "{}", stack.events());
}

#[test]
fn a_twin_keeps_its_files_until_it_is_removed() {
    for replicas in [1, 3] {
        let mut stack = Swap::with_replicas(2, replicas, replicas.into());
        let before = stack.list_writers();
        stack.give_first_database("data1");
        stack.deploy();

        stack.scale_to_zero_and_back(&database(1));
        stack.reboot_nodes(90);
        assert_eq!(stack.list_writers(), before, "{}", stack.events());

        stack.run(Command::RemoveService { name: database(1) });
        let writers = stack.list_writers();
        assert_eq!(writers.len(), replicas as usize, "{}", stack.events());
        assert!(
            writers.iter().all(|writer| writer.contains("prod_data1")),
            "{}",
            stack.events()
        );
        assert_eq!(stack.count_old_templates(), 0);
    }
}
