//! Properties of rollouts under random events.

use proptest::prelude::*;

use super::*;

/// An event during a rollout.
#[derive(Debug, Clone)]
enum Event {
    Update(char),
    Scale(u32),
    Rollback,
    Drain(u64),
    Activate(u64),
    Die(u64),
    Return(u64),
    NewLeader,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        prop::char::range('b', 'e').prop_map(Event::Update),
        (0..8u32).prop_map(Event::Scale),
        Just(Event::Rollback),
        (1..=4u64).prop_map(Event::Drain),
        (1..=4u64).prop_map(Event::Activate),
        (1..=4u64).prop_map(Event::Die),
        (1..=4u64).prop_map(Event::Return),
        Just(Event::NewLeader),
    ]
}

fn order() -> impl Strategy<Value = Order> {
    prop_oneof![Just(Order::StopFirst), Just(Order::StartFirst)]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 96, ..ProptestConfig::default() })]

    /// Without deaths or scaling, no update, rollback or drain takes more tasks out of service than allowed.
    #[test]
    fn as_many_are_ready_as_was_promised(
        seed in any::<u64>(),
        replicas in 1..8u32,
        differs_by_slot in any::<bool>(),
        parallelism in 1..4u32,
        order in order(),
        events in prop::collection::vec((0..6_000u64, event()), 0..6),
    ) {
        let rule = rules(parallelism, order, FailureAction::Pause);
        let mut w = World::seeded(4, with("a", replicas, rule.clone()), seed);
        w.differs_by_slot = differs_by_slot;
        w.run(5_000);
        w.replace(with("b", replicas, rule.clone()));
        w.least = match order {
            Order::StartFirst => replicas,
            Order::StopFirst => replicas.saturating_sub(parallelism),
        };
        for (wait, e) in events {
            w.run(wait);
            match e {
                Event::Update(c) => w.replace(with(&c.to_string(), replicas, rule.clone())),
                Event::Rollback => w.try_command(Command::Rollback { name: w.name() }),
                Event::Drain(n) if n > 2 => w.drain(n),
                Event::Activate(n) => w.activate(n),
                Event::NewLeader => w.forget(),
                _ => {}
            }
        }
        w.finish(200_000);
        prop_assert_eq!(w.slot_nodes(), replicas);
        let command = w.service().spec.command[0].clone();
        prop_assert_eq!(w.running(&command), replicas);
    }

    /// Every rollout finishes with the last requested spec.
    #[test]
    fn it_ends_whatever_happens(
        seed in any::<u64>(),
        parallelism in 0..4u32,
        differs_by_slot in any::<bool>(),
        order in order(),
        events in prop::collection::vec((0..4_000u64, event()), 0..12),
    ) {
        let rule = rules(parallelism, order, FailureAction::Continue);
        let mut w = World::seeded(4, with("a", 4, rule.clone()), seed);
        w.differs_by_slot = differs_by_slot;
        w.run(5_000);
        for (wait, e) in events {
            w.run(wait);
            match e {
                Event::Update(c) => {
                    let replicas = w.service().spec.replicas;
                    w.replace(with(&c.to_string(), replicas, rule.clone()));
                }
                Event::Scale(n) => w.command(Command::Scale { name: w.name(), replicas: n }),
                Event::Rollback => w.try_command(Command::Rollback { name: w.name() }),
                Event::Drain(n) => w.drain(n),
                Event::Activate(n) => w.activate(n),
                Event::Die(n) if n > 1 => w.die(n),
                Event::Return(n) => w.revive(n),
                _ => w.forget(),
            }
        }
        for n in 1..=4 {
            w.revive(n);
            w.activate(n);
        }
        w.finish(400_000);
        prop_assert_eq!(w.identities().len() as u32, w.slot_nodes());
        let replicas = w.service().spec.replicas;
        prop_assert_eq!(w.slot_nodes(), replicas);
        let command = w.service().spec.command[0].clone();
        prop_assert_eq!(w.running(&command), replicas);
    }
}
