//! Work that must not grow with the number of nodes or rows.

use model::{
    EndpointId, EndpointRow, EndpointState, Row, RowBody, RowKey, Shared,
    intent::{SlotSet, slots},
};
use proptest::prelude::*;

use super::{
    tests::{AnyAlias, T0, addr, compare, node, put, sends_rows},
    *,
};
use crate::{
    membership::Liveness,
    rows::{
        grant,
        tests::{endpoint, intent, signer},
    },
};

fn many_members() -> Vec<MemberState> {
    let alive = |n: u8| MemberState {
        member: Member {
            node: NodeId(n.into()),
            generation: 1,
            addr: addr(n),
        },
        incarnation: 0,
        liveness: Liveness::Alive,
    };
    (10..250).map(alive).collect()
}

fn resumed(rows: Vec<u8>, verified: usize, intent: Intent) -> GossipNode {
    let options = GossipOptions {
        me: NodeId(2),
        addr: addr(2),
        signer: signer(2),
        seed: 2,
        limits: GossipLimits::default(),
        names: Box::new(AnyAlias),
    };
    let view = SavedView {
        members: many_members(),
        rows,
        verified,
        ..SavedView::default()
    };
    GossipNode::new(
        T0,
        options,
        Reservation::after(Counters::default(), 0),
        view,
        Arc::new(intent),
    )
}

fn owner_of(rows: u64) -> GossipNode {
    let mut owner = node(1, Counters::default());
    for n in 0..rows {
        put(&mut owner, T0, n);
    }
    owner
}

#[test]
fn a_restarted_node_greets_few_members() {
    let actions = resumed(Vec::new(), 0, intent()).handle(T0, GossipEvent::Tick);
    assert_eq!(
        actions
            .iter()
            .filter(|a| matches!(a, GossipAction::Send { .. }))
            .count(),
        32
    );
}

#[test]
fn news_share_datagrams_and_a_node_that_catches_up_only_asks_for_more() {
    for (rows, datagrams, asks_again) in [(5, 6, false), (300, 0, true)] {
        let mut late = resumed(Vec::new(), 0, intent());
        let _ = late.handle(T0, GossipEvent::Tick);
        compare(&mut late, &mut owner_of(rows));
        let actions = late.handle(T0, GossipEvent::Tick);
        assert_eq!(actions.iter().filter(|a| sends_rows(a)).count(), datagrams);
        assert_eq!(actions.contains(&GossipAction::ListConnections), asks_again);
    }
}

#[test]
fn a_new_node_publishes_several_batches_at_once() {
    let (mut new, mut owner) = (node(2, Counters::default()), owner_of(5000));
    for (second, published) in [(1, None), (2, Some(5000))] {
        compare(&mut new, &mut owner);
        let _ = new.handle(Duration::from_secs(second), GossipEvent::Tick);
        assert_eq!(new.facts().rows.get(&NodeId(1)).map(|rows| rows.len()), published);
    }
}

#[test]
fn saved_rows_are_trusted_only_if_verified_under_the_same_key() {
    let mut rows = Vec::new();
    owner_of(3).table().iter().for_each(|row| row.encode(&mut rows));
    *rows.last_mut().unwrap() ^= 1;
    let mut other_key = intent();
    other_key.nodes.get_mut(&NodeId(1)).unwrap().key = signer(9).public().to_vec();
    for (verified, intent, kept) in [(3, intent(), 3), (2, intent(), 2), (3, other_key, 0)] {
        assert_eq!(resumed(rows.clone(), verified, intent).table().iter().count(), kept);
    }
}

#[test]
fn a_new_intent_rechecks_only_the_owners_that_it_concerns() {
    let rechecks = |change: fn(&mut Intent)| {
        let (mut owner, mut next) = (owner_of(1), intent());
        let _ = owner.handle(T0, GossipEvent::Tick);
        change(&mut next);
        let _ = owner.handle(T0, GossipEvent::Intent(Arc::new(next)));
        owner.dirty.contains(&NodeId(1))
    };
    fn give_away(intent: &mut Intent, block: u32) {
        intent.blocks.get_mut(&endpoint().vni).unwrap().insert(block, NodeId(3));
    }
    fn place(intent: &mut Intent, service: &str) {
        let placed = Shared::from_iter([(NodeId(3), SlotSet(vec![(1, 1)]))]);
        intent.placements.insert(service.parse().unwrap(), placed);
    }
    assert!(rechecks(|intent| give_away(intent, 20)));
    assert!(!rechecks(|intent| give_away(intent, 21)));
    assert!(!rechecks(|intent| place(intent, "web")), "only the rows of moved slots");
    assert!(rechecks(|intent| drop(
        intent.services.remove(&"web".parse::<model::Name>().unwrap())
    )));
    assert!(!rechecks(|intent| place(intent, "other")));
    assert!(!rechecks(|intent| drop(intent.nodes.remove(&NodeId(3)))));
}

proptest! {
    /// Each step rewrites the row of a slot, places the slot, lets it leave, or takes it away.
    #[test]
    fn the_published_rows_equal_a_check_of_the_whole_table(
        steps in prop::collection::vec((1..4u32, 0..5u8, any::<bool>()), 1..12),
    ) {
        let (me, web) = (NodeId(1), "web".parse::<model::Name>().unwrap());
        let mut owner = node(1, Counters::default());
        let mut next = intent();

        for (second, (slot, kind, publishes)) in (1..).zip(steps) {
            let now = Duration::from_secs(second);
            if kind < 2 {
                let state = [EndpointState::Ready, EndpointState::Starting][usize::from(kind)];
                let row = EndpointRow { slot: Some(slot), state, ..endpoint() };
                let key = RowKey::Endpoint(EndpointId::task(&web, slot));
                owner.put(now, key, RowBody::Endpoint(row)).unwrap();
            } else {
                let moved = SlotSet::from_iter([slot]);
                for (all, gains) in [(&mut next.placements, kind == 2), (&mut next.leaving, kind == 3)] {
                    let held = all.or_default(web.clone()).entry(me).or_default();
                    *held = if gains { slots::union(held, &moved) } else { slots::minus(held, &moved) };
                }
                next.revision += 1;
                let _ = owner.handle(now, GossipEvent::Intent(Arc::new(next.clone())));
            }
            if !publishes {
                continue;
            }

            let _ = owner.handle(now + Duration::from_millis(900), GossipEvent::Tick);
            let rows = owner.table().rows_of(me);
            let granted = rows.filter_map(|signed| grant::with_allowed_names(&next, &AnyAlias, signed.row()));
            let published = owner.facts().rows.get(&me).cloned().unwrap_or_default();
            let published = published.values().map(|row| Row::clone(row));
            prop_assert_eq!(Vec::from_iter(published), Vec::from_iter(granted));
        }
    }
}

#[test]
fn many_dead_nodes_are_pinged_less_often() {
    let mut health = HealthTracker::new(NodeId(0), &BTreeMap::new());
    let ids = (1..=640).map(NodeId);
    health.set_nodes(|_| true, ids.clone());
    ids.for_each(|id| health.on_member_down(T0, id));
    for id in health.take_due_pings(T0) {
        health.on_ping_result(T0, id, crate::membership::PingOutcome::Refused);
    }
    assert_eq!(health.next_ping_at(), Some(Duration::from_secs(10)));
}

#[test]
fn changes_share_an_update_of_the_facts_only_in_a_large_cluster() {
    for (nodes, published) in [(100, [1, 2, 3, 4, 5]), (4700, [1, 1, 1, 4, 5])] {
        let (mut owner, mut large) = (node(1, Counters::default()), intent());
        let other = large.nodes[&NodeId(2)].clone();
        large.nodes.extend((10..nodes).map(|id| (NodeId(id), other.clone())));
        let _ = owner.handle(T0, GossipEvent::Intent(Arc::new(large)));
        let after_each_row = [0, 10, 20, 30, 90].map(|ms| {
            let now = Duration::from_millis(ms);
            put(&mut owner, now, ms);
            let _ = owner.handle(now, GossipEvent::Tick);
            assert!(!owner.has_changes() || owner.next_timer() <= Duration::from_millis(30));
            owner.facts().rows[&NodeId(1)].len()
        });
        assert_eq!(after_each_row, published);
    }
}
