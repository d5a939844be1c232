use model::api::NodeHealth;

use super::{GossipAction as Action, GossipEvent as Event, counters::VERSIONS_PER_RESERVATION, *};
use crate::{
    membership::{Liveness, PingOutcome},
    rows::tests::{endpoint, intent, key, signer},
};

pub(super) const T0: Duration = Duration::ZERO;

#[derive(Debug)]
pub(super) struct AnyAlias;

impl AliasCheck for AnyAlias {
    fn remove_refused(&self, _: &Intent, _: NodeId, _: &mut model::EndpointRow) {}

    fn clear_cache(&mut self) {}
}

fn ms(n: u64) -> Duration {
    Duration::from_millis(n)
}

pub(super) fn addr(n: u8) -> SocketAddr {
    SocketAddr::from(([198, 18, 0, n], 7946))
}

pub(super) fn node(n: u8, saved: Counters) -> GossipNode {
    let options = GossipOptions {
        me: NodeId(n.into()),
        addr: addr(n),
        signer: signer(n),
        seed: n.into(),
        limits: GossipLimits::default(),
        names: Box::new(AnyAlias),
    };
    GossipNode::new(
        T0,
        options,
        Reservation::after(saved, 0),
        SavedView::default(),
        Arc::new(intent()),
    )
}

/// Runs a whole comparison and returns the number of its messages.
pub(super) fn compare(a: &mut GossipNode, b: &mut GossipNode) -> usize {
    let (state, offer) = a.offer();
    let (mut sender, mut receiver) = ((a, state), (b, Comparison::AwaitOffer));
    let (mut next, mut count) = (Some(offer), 0);
    while let Some(message) = next {
        (next, _) = receiver.0.compare(T0, &mut receiver.1, sender.0.me, message).unwrap();
        std::mem::swap(&mut sender, &mut receiver);
        count += 1;
    }
    assert_eq!([sender.1, receiver.1], [Comparison::Finished; 2]);
    count
}

/// Nodes 1 and 2, which have met.
fn pair() -> [GossipNode; 2] {
    let [mut a, mut b] = [1, 2].map(|n| node(n, Counters::default()));
    assert_eq!(compare(&mut a, &mut b), 4);
    [a, b]
}

pub(super) fn put(node: &mut GossipNode, now: Duration, n: u64) -> (u64, Vec<Action>) {
    node.put(now, key(&format!("e{n}")), RowBody::Endpoint(endpoint()))
        .unwrap()
}

/// Ticks at `from`, then only when the node asks for it. Returns the times of the `wanted` actions.
fn times(node: &mut GossipNode, from: Duration, until: Duration, wanted: fn(&Action) -> bool) -> Vec<Duration> {
    let (mut now, mut times) = (from, Vec::new());
    while now < until {
        times.extend(node.handle(now, Event::Tick).into_iter().filter(wanted).map(|_| now));
        assert!(node.next_timer() > now, "the driver would spin");
        now = node.next_timer();
    }
    times
}

pub(super) fn sends_rows(action: &Action) -> bool {
    matches!(action, Action::Send { plain, .. } if plain[0] == ROWS_TAG)
}

fn saves_view(action: &Action) -> bool {
    matches!(action, Action::SaveView(_))
}

#[test]
fn a_version_is_saved_before_it_is_used_with_one_write_for_thousands() {
    let mut a = node(1, Counters::default());
    let (mut disk, mut writes) = (a.reservation.counters(), 0);
    for n in 0..VERSIONS_PER_RESERVATION + 10 {
        let (version, actions) = put(&mut a, T0, n);
        if let [Action::SaveCounters(counters)] = actions[..] {
            (disk, writes) = (counters, writes + 1);
        }
        assert!(version <= disk.version);
    }
    assert_eq!(writes, 1);
    assert!(put(&mut node(1, disk), T0, 0).0 > VERSIONS_PER_RESERVATION + 10);
}

#[test]
fn a_new_generation_is_saved_before_it_is_sent() {
    let [mut a, _] = pair();
    let dead = MemberState {
        liveness: Liveness::Down,
        ..a.members()[0]
    };
    a.membership.apply(T0, &[dead]);
    let actions = a.handle(T0, Event::Tick);
    let saved = actions
        .iter()
        .position(|a| matches!(a, Action::SaveCounters(c) if c.generation == 2));
    let sent = actions.iter().position(|a| matches!(a, Action::Send { .. }));
    assert!(saved.unwrap() < sent.unwrap());
    let moved = a.handle(T0, Event::Moved(addr(9)));
    assert!(matches!(moved[..], [Action::SaveCounters(c)] if c.generation == 3));
}

#[test]
fn changes_between_two_ticks_share_a_datagram_and_a_publication() {
    let [mut a, _] = pair();
    for n in 0..5 {
        assert_eq!(put(&mut a, T0, n).1, []);
    }
    let actions = a.handle(T0, Event::Tick);
    assert_eq!(actions.iter().filter(|a| sends_rows(a)).count(), 1);
    assert_eq!(actions.iter().filter(|a| matches!(a, Action::Publish(_))).count(), 1);
}

#[test]
fn many_rows_leave_in_paced_bursts() {
    let [mut a, _] = pair();
    a.limits.burst = 2;
    for n in 0..60 {
        put(&mut a, T0, n);
    }
    assert_eq!(times(&mut a, T0, ms(3), sends_rows), [0, 0, 2, 2].map(ms));
}

#[test]
fn the_view_is_saved_soon_then_at_intervals_and_never_after_leaving() {
    let mut a = node(1, Counters::default());
    assert_eq!(times(&mut a, T0, ms(30), saves_view), [ms(20)]);
    put(&mut a, ms(30), 0);
    assert_eq!(times(&mut a, ms(30), ms(1000), saves_view), [ms(270)]);
    put(&mut a, ms(1000), 1);
    assert_eq!(times(&mut a, ms(1000), ms(1010), saves_view), []);
    assert_eq!(a.handle(ms(1010), Event::Leave), [Action::DeleteView]);
    assert_eq!(times(&mut a, ms(1010), ms(3000), saves_view), []);
}

#[test]
fn a_silent_node_is_down_only_after_a_ping() {
    let [mut a, _] = pair();
    let pings = times(&mut a, T0, ms(5000), |a| matches!(a, Action::Ping { .. }));
    assert_eq!(pings.len(), 1);
    let (node, outcome) = (NodeId(2), PingOutcome::Silent);
    assert_eq!(a.facts().health[&node], NodeHealth::Ready);
    let _ = a.handle(ms(5000), Event::Pinged { node, outcome });
    let _ = a.handle(ms(5000), Event::Tick);
    assert_eq!(a.facts().health[&node], NodeHealth::Down);
}

#[test]
fn comparisons_start_regularly_unless_too_many_run() {
    let [mut a, _] = pair();
    let due = times(&mut a, T0, ms(15_000), |a| *a == Action::ListConnections);
    assert!((10..=20).contains(&due.len()), "{due:?}");
    let mut answer = |busy| a.handle(ms(15_000), Event::Connections { idle: &[], busy });
    assert!(matches!(answer(3)[..], [Action::Compare { addr: to, .. }] if to == addr(2)));
    assert_eq!(answer(4), []);
}

#[test]
fn a_comparison_carries_rows_both_ways_and_is_short_between_equals() {
    let [mut a, mut b] = pair();
    put(&mut a, T0, 1);
    put(&mut b, T0, 2);
    assert_eq!(compare(&mut a, &mut b), 6);
    assert_eq!([&a, &b].map(|n| n.table().iter().count()), [2, 2]);
    assert_eq!(compare(&mut a, &mut b), 2);
}

#[test]
fn an_unexpected_message_ends_a_comparison() {
    let [mut a, b] = pair();
    let (mut state, _) = a.offer();
    let error = a.compare(T0, &mut state, b.me, TcpMessage::Done).unwrap_err();
    assert_eq!(error, ComparisonError::Unexpected(Comparison::AwaitAnswer));
}

#[test]
fn a_death_is_confirmed_at_the_address_that_the_node_has_signed() {
    let [mut a, mut b] = pair();
    let (_, facts) = crate::testing::members(&["198.18.0.2"]);
    let mut row = crate::facts::node_row(&facts, NodeId(1)).unwrap().clone();
    row.gossip = addr(2);
    b.put(T0, RowKey::Node, RowBody::Node(row)).unwrap();
    compare(&mut a, &mut b);
    let mut forged = b.members()[0];
    forged.member.addr = addr(9);
    for liveness in [Liveness::Down, Liveness::Alive, Liveness::Down] {
        forged.member.generation += 1;
        a.membership.apply(T0, &[MemberState { liveness, ..forged }]);
    }
    let is_ping = |action: &Action| matches!(action, Action::Ping { addr: to, .. } if *to == addr(2));
    assert!(!times(&mut a, T0, ms(5000), is_ping).is_empty());
}

#[test]
fn the_facts_lack_the_aliases_that_the_check_refuses_under_the_newest_intent() {
    /// Refuses the alias `shop` if the first intent that it sees has no services.
    #[derive(Debug, Default)]
    struct Caching(std::sync::OnceLock<bool>);

    impl AliasCheck for Caching {
        fn remove_refused(&self, intent: &Intent, _: NodeId, row: &mut model::EndpointRow) {
            if *self.0.get_or_init(|| intent.services.is_empty()) {
                row.extras.aliases.remove("shop");
            }
        }

        fn clear_cache(&mut self) {
            self.0.take();
        }
    }

    let mut owner = node(1, Counters::default());
    owner.names = Box::new(Caching::default());
    let mut row = endpoint();
    row.extras.aliases.add("shop").unwrap();
    owner.put(T0, key("e"), RowBody::Endpoint(row)).unwrap();

    let mut without_services = intent();
    without_services.services = Default::default();
    for (intent, aliases) in [(intent(), 1), (without_services, 0)] {
        let _ = owner.handle(T0, Event::Intent(Arc::new(intent)));
        let _ = owner.handle(T0, Event::PublishNow);
        let published = crate::facts::endpoints_of(owner.facts(), NodeId(1)).next().unwrap();
        assert_eq!(published.row.extras.aliases.names().len(), aliases);
    }
}
