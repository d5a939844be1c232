//! Death's timers and the relay, between distant, starved and translated nodes. Time is virtual.

use model::{Mac, NodeRow, api::NodeHealth, encryption::EncryptionPhase, row::Datapath};
use rand::RngExt;

use super::{tests::AnyAlias, *};
use crate::{
    membership::PingOutcome,
    nat,
    rows::tests::{endpoint, intent, key, signer},
    seal::{MAX_PACKET, MAX_PLAIN},
    verdict::Findings,
};

const MS: Duration = Duration::from_millis(1);
const S: Duration = Duration::from_secs(1);

enum Arrival {
    Datagram(Vec<u8>),
    Pinged(NodeId, PingOutcome),
}

struct Host {
    node: GossipNode,
    inbox: Vec<(Duration, Arrival)>,
    stalled_until: Duration,
}

impl Host {
    fn next(&self) -> Duration {
        let arrivals = self.inbox.iter().map(|(at, _)| *at);
        arrivals
            .fold(self.node.next_timer(), Duration::min)
            .max(self.stalled_until)
    }
}

/// It carries no comparisons after the first, so datagrams alone must do.
struct Net {
    now: Duration,
    intent: Arc<Intent>,
    hosts: BTreeMap<NodeId, Host>,
    rng: StdRng,
    one_way: Duration,
    loss: f64,
    /// After each turn, a node stands still for up to this long.
    stall: Duration,
    /// How often SWIM has taken a living node for dead.
    accusations: usize,
    /// How the ping of a node ends that is not among the hosts.
    ping_of_absent: PingOutcome,
}

fn addr(node: NodeId) -> SocketAddr {
    SocketAddr::from(([198, 18, 0, node.0 as u8], 7946))
}

fn start(me: NodeId, seed: u64, last: SavedView, intent: &Arc<Intent>) -> GossipNode {
    let options = GossipOptions {
        me,
        addr: addr(me),
        signer: signer(me.0 as u8),
        seed: seed * 100 + me.0,
        limits: GossipLimits::default(),
        names: Box::new(AnyAlias),
    };
    let mut node = GossipNode::new(
        Duration::ZERO,
        options,
        Reservation::after(Counters::default(), 0),
        last,
        intent.clone(),
    );
    let row = NodeRow {
        hostname: "host".into(),
        datapath_addr: addr(me).ip(),
        datapath_port: 4789,
        gossip: addr(me),
        mac: Mac([6; 6]),
        datapath: Datapath::Ebpf,
        version: "0.3.0".into(),
        other_addresses: Vec::new(),
    };
    node.put(Duration::ZERO, RowKey::Node, RowBody::Node(row)).unwrap();
    node
}

impl Net {
    /// The first `public` of the nodes have open ports. Each of the others is behind a NAT of its own.
    fn new(nodes: u64, public: u64, seed: u64) -> Net {
        let mut intent = intent();
        let template = intent.nodes[&NodeId(1)].clone();
        intent.nodes.clear();
        intent.fields.cluster.encryption_phase = EncryptionPhase::On;
        let ids = || (1..=nodes).map(NodeId);
        for id in ids() {
            let mut node = template.clone();
            node.key = signer(id.0 as u8).public().to_vec();
            intent.nodes.insert(id, node);
            intent.fields.nodes.or_default(id).behind_nat = id.0 > public;
        }
        let intent = Arc::new(intent);
        let mut view = SavedView::default();
        for id in ids() {
            let alone = start(id, seed, SavedView::default(), &intent);
            view.members.extend(alone.members());
            alone.table.iter().for_each(|row| row.encode(&mut view.rows));
        }
        let host = |id| {
            let mut view = view.clone();
            view.tunnels = ids()
                .map(|peer| (peer, !nat::are_both_behind_nat(&intent, id, peer)))
                .collect();
            let node = start(id, seed, view, &intent);
            (
                id,
                Host {
                    node,
                    inbox: Vec::new(),
                    stalled_until: Duration::ZERO,
                },
            )
        };
        Net {
            now: Duration::ZERO,
            hosts: ids().map(host).collect(),
            intent,
            rng: StdRng::seed_from_u64(seed),
            one_way: MS,
            loss: 0.0,
            stall: Duration::ZERO,
            accusations: 0,
            ping_of_absent: PingOutcome::Silent,
        }
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while let Some((at, id)) = self
            .hosts
            .iter()
            .map(|(id, h)| (h.next(), *id))
            .min()
            .filter(|(at, _)| *at <= end)
        {
            self.now = self.now.max(at);
            let host = self.hosts.get_mut(&id).unwrap();
            for (_, arrival) in host.inbox.extract_if(.., |(at, _)| *at <= self.now) {
                let event = match &arrival {
                    Arrival::Datagram(plain) => GossipEvent::Datagram(plain),
                    &Arrival::Pinged(node, outcome) => GossipEvent::Pinged { node, outcome },
                };
                let _ = host.node.handle(self.now, event);
            }
            host.stalled_until = self.now + self.stall.mul_f64(self.rng.random::<f64>().powi(4));
            for action in host.node.handle(self.now, GossipEvent::Tick) {
                self.perform(id, action);
            }
        }
        self.now = end;
    }

    fn receiver(&self, from: NodeId, to: SocketAddr) -> Option<NodeId> {
        let mut living = self.hosts.keys().copied();
        living.find(|id| {
            nat::gossip_address(&self.intent, from, *id, addr(*id)) == to
                && !nat::are_both_behind_nat(&self.intent, from, *id)
        })
    }

    fn perform(&mut self, from: NodeId, action: GossipAction) {
        match action {
            GossipAction::Send { to, plain } => {
                let with_headers = plain.len() + MAX_PACKET - MAX_PLAIN + 28;
                assert!(nat::tunnel_peer(to).is_none() || with_headers <= 1340);
                if let Some(to) = self.receiver(from, to).filter(|_| !self.rng.random_bool(self.loss)) {
                    self.deliver(to, self.one_way, Arrival::Datagram(plain));
                }
            }
            GossipAction::Ping { node, addr, limits } => match self.receiver(from, addr) {
                Some(_) => self.deliver(from, self.one_way * 6, Arrival::Pinged(node, PingOutcome::Pong)),
                None => self.deliver(
                    from,
                    limits.connect * limits.tries,
                    Arrival::Pinged(node, self.ping_of_absent),
                ),
            },
            GossipAction::Log(GossipLog::Rejoined) => self.accusations += 1,
            GossipAction::Log(GossipLog::MemberSilent(node)) if self.hosts.contains_key(&node) => self.accusations += 1,
            _ => {}
        }
    }

    fn deliver(&mut self, to: NodeId, after: Duration, arrival: Arrival) {
        self.hosts.get_mut(&to).unwrap().inbox.push((self.now + after, arrival));
    }

    fn node(&mut self, id: u64) -> &mut GossipNode {
        &mut self.hosts.get_mut(&NodeId(id)).unwrap().node
    }

    fn health(&mut self, of: u64, on: u64) -> NodeHealth {
        self.node(on).facts().health[&NodeId(of)]
    }

    /// Returns the time until the first node knows.
    fn kill(&mut self, id: u64) -> Duration {
        let died = self.now;
        self.hosts.remove(&NodeId(id));
        while self.health(id, 1) != NodeHealth::Down && self.now < died + 600 * S {
            self.run(100 * MS);
        }
        self.now - died
    }

    fn change(&mut self, change: impl FnOnce(&mut Intent)) {
        change(Arc::make_mut(&mut self.intent));
        for host in self.hosts.values_mut() {
            let _ = host.node.handle(self.now, GossipEvent::Intent(self.intent.clone()));
        }
    }
}

#[test]
fn distance_and_loss_kill_nobody_and_a_death_is_still_seen() {
    for (nodes, public, one_way, seen_within) in [
        (5, 5, 1, 5),
        (2, 2, 75, 8),
        (5, 5, 75, 10),
        (2, 2, 150, 12),
        (5, 2, 150, 15),
        (8, 1, 150, 20),
    ] {
        for seed in 0..2 {
            let mut net = Net::new(nodes, public, seed);
            (net.one_way, net.loss) = (one_way * MS, 0.01);
            net.run(200 * S);
            let seen = net.kill(2);
            let case = format!(
                "{public} of {nodes} public, {one_way} ms, seed {seed}: {} accusations, {seen:?}",
                net.accusations
            );
            println!("{case}");
            assert!(net.accusations == 0 && seen <= seen_within * S, "{case}");
        }
    }
}

#[test]
fn starved_nodes_accuse_slowly_until_they_recover() {
    for seed in 0..8 {
        let mut net = Net::new(2, 2, seed);
        // A node that has never been late has no reason for patience.
        for (stall, time) in [(1500 * MS, 20 * S), (5 * S, 300 * S)] {
            net.stall = stall;
            net.run(time);
        }
        assert_eq!(net.accusations, 0, "seed {seed}");
        net.stall = Duration::ZERO;
        net.run(60 * S);
        assert!(net.kill(2) < 4 * S, "seed {seed}");
    }
}

#[test]
fn nodes_behind_two_nats_share_rows_and_take_the_logs_word_for_a_death() {
    let mut net = Net::new(3, 1, 0);
    for n in 0..100 {
        net.node(2)
            .put(Duration::ZERO, key(&format!("e{n}")), RowBody::Endpoint(endpoint()))
            .unwrap();
    }
    net.run(S);
    assert_eq!(net.node(3).table().rows_of(NodeId(2)).count(), 101);
    assert_eq!(net.node(3).facts().unreached, [NodeId(2)].into());
    assert_eq!(net.health(2, 3), NodeHealth::Ready);
    net.kill(2);
    net.run(30 * S);
    assert_eq!(net.health(2, 3), NodeHealth::Unknown);
    net.change(|intent| intent.nodes.get_mut(&NodeId(2)).unwrap().down = true);
    net.run(2 * S);
    assert_eq!(net.health(2, 3), NodeHealth::Down);
}

#[test]
fn silence_across_nat_is_excused_while_a_session_is_new() {
    for (public, seen) in [(1, 25 * S..28 * S), (2, S..4 * S)] {
        let mut net = Net::new(2, public, 0);
        net.run(S);
        net.change(|intent| intent.fields.cluster.encryption_port = Some(7948));
        assert!(seen.contains(&net.kill(2)));
    }
}

#[test]
fn every_node_avoids_a_dead_one_from_its_first_suspicion_until_its_death_is_confirmed() {
    const DEAD: NodeId = NodeId(2);
    for (nodes, seeds, limit) in [(2, 20, 1500 * MS), (3, 40, 1500 * MS), (25, 10, 2500 * MS)] {
        for seed in 0..seeds {
            let mut net = Net::new(nodes, nodes, seed);
            net.run(2 * S + 37 * MS * seed as u32);
            net.hosts.remove(&DEAD);
            net.run(limit);
            for step in 0..60 {
                for host in net.hosts.values() {
                    let facts = host.node.facts();
                    let is_down = facts.health[&DEAD] == NodeHealth::Down;
                    let expected = BTreeSet::from_iter((!is_down).then_some(DEAD));
                    assert_eq!(facts.suspected, expected, "{nodes} nodes, seed {seed}, step {step}");
                    assert!(is_down || step < 59);
                }
                net.run(50 * MS);
            }
        }
    }
}

#[test]
fn lost_packets_raise_only_brief_suspicions_and_change_no_health() {
    for nodes in [2, 3, 10] {
        let mut net = Net::new(nodes, nodes, 0);
        net.loss = 0.05;
        let (mut suspicions, mut pairs) = (0, 0);
        for _ in 0..1200 {
            net.run(100 * MS);
            for facts in net.hosts.values().map(|host| host.node.facts()) {
                assert!(facts.health.values().all(|health| *health == NodeHealth::Ready));
                suspicions += facts.suspected.len() as u64;
                pairs += nodes - 1;
            }
        }
        println!("{nodes} nodes: suspected in {suspicions} of {pairs} samples");
        assert!(suspicions * 20 < pairs, "{nodes} nodes: {suspicions} of {pairs}");

        net.loss = 0.0;
        net.run(3 * S);
        assert!(net.hosts.values().all(|host| host.node.facts().suspected.is_empty()));
    }
}

#[test]
fn a_silent_daemon_is_suspected_until_a_pong_or_the_result_of_the_inquiry() {
    const PEER: NodeId = NodeId(2);
    let concluded = Findings {
        concluded: [PEER].into(),
        ..Findings::default()
    };
    for outcome in [PingOutcome::Pong, PingOutcome::Refused, PingOutcome::Hung] {
        let mut net = Net::new(2, 2, 0);
        net.run(S);
        net.hosts.remove(&PEER);
        net.ping_of_absent = outcome;
        net.run(20 * S);
        let is_suspected = |net: &mut Net| net.node(1).facts().suspected.contains(&PEER);
        assert_eq!(is_suspected(&mut net), outcome != PingOutcome::Pong, "{outcome:?}");

        let now = net.now;
        let _ = net.node(1).handle(now, GossipEvent::Judged(&concluded));
        net.run(20 * S);
        assert!(!is_suspected(&mut net), "{outcome:?}");
    }
}
