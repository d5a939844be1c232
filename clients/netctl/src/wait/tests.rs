use super::{nodes::nodes_progress, *};
use crate::fixture;

#[test]
fn the_dead_are_named_and_not_waited_for() {
    let mut c = fixture::convergence();
    let v = nodes_progress(&c);
    assert!(v.done && v.lag.is_empty());
    assert_eq!((v.have, v.living), (2, 2));
    assert_eq!(v.dead, ["@3 (gamma)"]);

    c.converged = false;
    c.nodes[1].applied = 41;
    c.nodes[1].problems = vec!["port 80/tcp is in use".into()];
    let v = nodes_progress(&c);
    assert!(!v.done);
    assert_eq!((v.have, v.living), (1, 2));
    assert_eq!(v.lag, ["@2 (beta) has applied 41 of 42: port 80/tcp is in use"]);
}

#[test]
fn only_a_serving_node_without_a_guard_of_the_command_fails_it() {
    use model::api::{GuardOwner, MissingGuard};

    let [web, db] = ["web", "db"].map(|name| GuardOwner::Service(name.parse().unwrap()));
    for (still_serves, changed, fails) in [(true, &web, true), (true, &db, false), (false, &web, false)] {
        let mut convergence = fixture::convergence();
        convergence.nodes[0].still_serves = still_serves;
        convergence.nodes[0].missing_guards.push(MissingGuard {
            guard: "the allow list of web".into(),
            owners: vec![web.clone()],
        });

        let result = guards::check_guards(&convergence, std::slice::from_ref(changed));
        assert_eq!(result.err().map(|error| error.code.exit()), fails.then_some(3));
    }
}

#[test]
fn only_a_change_of_running_tasks_stops_any() {
    // (replicas before, replicas after, new command, stops tasks)
    for case @ (from, to, has_new_command, expected) in [
        (2, 2, false, false),
        (2, 3, false, false),
        (2, 1, false, true),
        (2, 2, true, true),
        (0, 2, true, false),
    ] {
        let [before, mut after] = [from, to].map(|replicas| model::ServiceSpec {
            replicas,
            ..fixture::service().service.spec
        });
        if has_new_command {
            after.command.push("--new".into());
        }
        assert_eq!(stops_tasks(&before, &after), expected, "{case:?}");
    }
}
