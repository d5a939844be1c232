//! Property tests of the task state machine with random events.

use proptest::prelude::*;

use super::*;

fn any_order(generation: u64, n: u32) -> TaskOrder {
    let mut o = order(generation);
    o.task.published = Some(Vec::new());
    o.task.details.stop_when_cut_off_ms = (n == 2).then_some(1000);
    if n > 0 {
        o.task.health = Some(Health {
            retries: n,
            ..Health::of(Probe::Tcp { port: 80 })
        });
        o.task.restart.max_attempts = Some(n);
    }
    o
}

fn any_event() -> impl Strategy<Value = TaskEvent> {
    prop_oneof![
        (1u64..3, 0u32..3).prop_map(|(g, n)| wanted(any_order(g, n))),
        Just(TaskEvent::Unassigned),
        Just(TaskEvent::Reconnected),
        any::<bool>().prop_map(|same| TaskEvent::Attached { same_netns: same }),
        Just(TaskEvent::NotAttached(AttachFailure::local("x"))),
        Just(TaskEvent::Started { pid: 7 }),
        Just(TaskEvent::NotStarted("x".into())),
        Just(bad("x")),
        Just(well()),
        (0u32..4, any::<bool>()).prop_map(|(n, well)| answer(n, if well { Ok(()) } else { Err("x") })),
        Just(TaskEvent::NoProcessLeft),
        Just(TaskEvent::Drained),
        Just(TaskEvent::Detached),
        Just(TaskEvent::NotDetached("x".into())),
        Just(TaskEvent::Tick),
        Just(TaskEvent::Interrupted("x".into())),
        prop::option::of((0u64..5000).prop_map(ms)).prop_map(|age| TaskEvent::Lease { age }),
    ]
}

/// Models the effects of actions: open requests, and whether a process lives.
#[derive(Default)]
struct World {
    attach: u32,
    start: bool,
    drain: bool,
    detach: bool,
    endpoint: bool,
    lives: bool,
    asked_to_end: bool,
    forgotten: bool,
}

impl World {
    fn apply(&mut self, actions: Vec<TaskAction>) {
        for a in actions {
            let first = matches!(a, TaskAction::Attach(_) | TaskAction::Report(_) | TaskAction::Forget);
            assert!(first || !self.forgotten, "{a:?}");
            match a {
                TaskAction::Attach(_) => {
                    self.attach += 1;
                    self.forgotten = false;
                }
                TaskAction::CheckData | TaskAction::CheckFiles(_) => unreachable!("these tasks have no mounts"),
                TaskAction::Start { .. } => {
                    assert!(!self.start && !self.lives, "two at once");
                    self.start = true;
                }
                TaskAction::Drain { .. } => self.drain = true,
                TaskAction::Terminate | TaskAction::Kill => self.asked_to_end = true,
                TaskAction::Detach => {
                    assert!(!self.lives && !self.start, "its namespace is taken from under it");
                    self.detach = true;
                }
                TaskAction::Report(_) | TaskAction::Probe { .. } | TaskAction::SaveRecord { .. } => {}
                TaskAction::Forget => {
                    assert!(!self.lives && !self.start && !self.endpoint);
                    self.forgotten = true;
                }
            }
        }
    }

    /// Answers one open request; `luck`: whether it succeeds.
    fn answer(&mut self, luck: bool) -> Option<Vec<TaskEvent>> {
        if self.attach > 0 {
            self.attach -= 1;
            if !luck {
                return Some(vec![TaskEvent::NotAttached(AttachFailure::local("x"))]);
            }
            self.endpoint = true;
            return Some(vec![TaskEvent::Attached { same_netns: true }]);
        }
        if std::mem::take(&mut self.start) {
            if !luck {
                return Some(vec![TaskEvent::NotStarted("x".into())]);
            }
            self.lives = true;
            self.asked_to_end = false;
            return Some(vec![TaskEvent::Started { pid: 7 }]);
        }
        if std::mem::take(&mut self.drain) {
            return Some(vec![TaskEvent::Drained]);
        }
        if self.asked_to_end && self.lives {
            self.lives = false;
            return Some(vec![bad("x"), TaskEvent::NoProcessLeft]);
        }
        if std::mem::take(&mut self.detach) {
            if !luck {
                return Some(vec![TaskEvent::NotDetached("x".into())]);
            }
            self.endpoint = false;
            return Some(vec![TaskEvent::Detached]);
        }
        None
    }
}

proptest! {
    /// No sequence of events panics, or leaves a timer stuck in the past.
    #[test]
    fn any_order_of_events_is_survived(events in prop::collection::vec(any_event(), 0..60)) {
        let mut t = task();
        for (n, e) in events.into_iter().enumerate() {
            let now = ms(n as u64 * 50);
            t.handle(now, e);
            for _ in 0..3 {
                if t.next_timer().is_some_and(|at| at <= now) {
                    t.handle(now, TaskEvent::Tick);
                }
            }
            prop_assert!(t.next_timer().is_none_or(|at| at > now));
        }
    }

    /// After any assignments and failures, the last assignment ends up running.
    #[test]
    fn the_last_wish_comes_true(
        wishes in prop::collection::vec((prop::option::of(1u64..4), 0usize..6), 1..12),
        luck in prop::collection::vec(any::<bool>(), 64),
        crashes in any::<bool>(),
    ) {
        let mut t = task();
        let mut world = World::default();
        let mut now = ms(0);
        let mut luck = luck.into_iter();
        let mut last = None;
        for (wish, steps) in wishes {
            last = wish;
            let event = wish.map_or(TaskEvent::Unassigned, |g| wanted(order(g)));
            world.apply(t.handle(now, event));
            for _ in 0..steps {
                now += ms(40);
                if let Some(events) = world.answer(luck.next().unwrap_or(true)) {
                    for e in events {
                        world.apply(t.handle(now, e));
                    }
                }
                if crashes && world.lives && steps == 5 {
                    world.lives = false;
                    world.apply(t.handle(now, bad("crash")));
                    world.apply(t.handle(now, TaskEvent::NoProcessLeft));
                }
                world.apply(t.handle(now, TaskEvent::Tick));
            }
        }
        for _ in 0..200 {
            now += ms(500);
            while let Some(events) = world.answer(true) {
                for e in events {
                    world.apply(t.handle(now, e));
                }
            }
            world.apply(t.handle(now, TaskEvent::Tick));
        }
        match last {
            Some(g) => {
                prop_assert!(world.lives && world.endpoint);
                prop_assert_eq!(t.current.as_ref().map(|o| o.task.generation), Some(g));
            }
            None => {
                prop_assert!(!world.lives && !world.endpoint && world.forgotten);
                prop_assert!(t.is_stopped());
            }
        }
    }
}
