//! Slow starts, images' health checks and late exit statuses.

use model::spec::{Health, Probe};

use super::*;

fn starting() -> Task {
    let mut t = task();
    t.handle(ms(0), wanted(order(1)));
    t.handle(ms(1), TaskEvent::Attached { same_netns: true });
    t
}

fn reported_health(t: &Task) -> Option<bool> {
    t.last_report.as_ref().unwrap().health
}

#[test]
fn a_node_that_cannot_start_a_task_offers_it_to_others_and_keeps_trying() {
    let mut t = starting();
    t.handle(
        ms(2),
        TaskEvent::Delayed {
            reason: None,
            why: "no Docker".into(),
            move_away: true,
        },
    );
    assert!(t.last_report.as_ref().unwrap().exhausted && !t.is_wait_obsolete());
    t.handle(ms(3), TaskEvent::Unassigned);
    assert!(t.is_wait_obsolete());
    play(&mut t, &[(4, TaskEvent::NotStarted("cancelled".into()), &["detach"])]);
}

#[test]
fn an_images_check_holds_back_traffic_until_it_passes() {
    let mut t = starting();
    t.handle(
        ms(2),
        TaskEvent::ImageCheck(Some(Box::new(Health::of(Probe::Tcp { port: 1 }).into()))),
    );
    t.handle(ms(2), TaskEvent::Started { pid: 7 });
    play(
        &mut t,
        &[(3, wanted(order(1)), &[]), (52, TaskEvent::Tick, &["probe 1"])],
    );
    assert_eq!(reported_health(&t), Some(false));
    t.handle(
        ms(60),
        TaskEvent::Probed {
            number: 1,
            answer: Ok(()),
        },
    );
    assert_eq!(reported_health(&t), Some(true));
}

#[test]
fn a_dead_task_gets_no_traffic_while_its_status_is_unknown() {
    let mut t = running(1);
    t.handle(ms(5), TaskEvent::Exiting);
    t.handle(ms(6), wanted(order(1)));
    assert_eq!(reported_health(&t), Some(false));
    t.handle(
        ms(7),
        TaskEvent::Exited(ProcessEnd {
            reason: None,
            description: "exit status 3".into(),
            code: None,
        }),
    );
    play(
        &mut t,
        &[(
            7,
            TaskEvent::NoProcessLeft,
            &["Failed: exit status 3, next try in 0.1 s"],
        )],
    );
}

#[test]
fn a_paused_task_gets_no_traffic_and_fails_no_check() {
    let mut t = starting();
    let check = Health {
        retries: 1,
        ..Health::of(Probe::Tcp { port: 1 })
    };
    t.handle(ms(2), TaskEvent::ImageCheck(Some(Box::new(check.into()))));
    t.handle(ms(2), TaskEvent::Started { pid: 7 });
    t.handle(ms(52), TaskEvent::Tick);
    t.handle(ms(53), answer(1, Ok(())));
    t.handle(ms(60), TaskEvent::Paused(true));
    assert_eq!(reported_health(&t), Some(false));
    play(
        &mut t,
        &[
            (5053, TaskEvent::Tick, &["probe 2"]),
            (7053, answer(2, Err("late")), &[]),
            (8000, TaskEvent::Paused(false), &["Running"]),
            (12_053, TaskEvent::Tick, &["probe 3"]),
        ],
    );
    assert_eq!(reported_health(&t), Some(true));
}
