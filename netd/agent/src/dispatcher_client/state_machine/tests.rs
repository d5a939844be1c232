use std::time::SystemTime;

use model::{error::Code, intent::Availability};

use super::{ClientEvent::*, *};

/// Node `n` listens on port `n`.
fn addr(n: u16) -> SocketAddr {
    ([127, 0, 0, 1], n).into()
}

/// Nodes 1 to 3, of which 3 is this node.
fn intent(revision: u64, managers: &[u16]) -> Intent {
    let mut intent = Intent {
        revision,
        ..Intent::default()
    };
    for n in 1..=3 {
        let role = if managers.contains(&n) {
            Role::Manager
        } else {
            Role::Worker
        };
        let node = Node {
            hostname: "h".into(),
            role,
            availability: Availability::Active,
            key: Vec::new(),
            down: false,
            rpc: Some(addr(n).to_string()),
            raft: None,
            labels: Default::default(),
            max_tasks: None,
            machine: Default::default(),
        };
        intent.nodes.insert(NodeId(n.into()), node);
    }
    intent
}

fn connect(leads: bool, ports: &[u16]) -> ClientEvent {
    let addresses = ports.iter().copied().map(addr).collect();
    Connect { leads, addresses }
}

fn connected(n: u16) -> ClientEvent {
    let peer = PeerId {
        cluster: String::new(),
        node: NodeId(n.into()),
        role: Role::Manager,
        key: Vec::new(),
        until: SystemTime::UNIX_EPOCH,
    };
    Connected(RemoteManager {
        addr: addr(n),
        peer,
        gossiped: None,
    })
}

fn leader(n: u16) -> ClientEvent {
    Received(ToNode::Leader {
        node: NodeId(n.into()),
        addr: addr(n).to_string(),
    })
}

fn delta(from: &Intent, to: &Intent) -> ClientEvent {
    Received(ToNode::Delta(Box::new(from.delta_to(to))))
}

fn gossiped(node: u64, port: u16) -> ClientEvent {
    ManagersGossiped([(NodeId(node), addr(port))].into())
}

fn failed() -> ClientEvent {
    Failed(Error::other("reset"))
}

struct Script {
    machine: ClientMachine,
    start: Instant,
    now: ClientNow,
}

impl Script {
    fn new() -> Script {
        let start = Instant::now();
        Script {
            machine: ClientMachine::new(NodeId(3), 0),
            start,
            now: ClientNow {
                time: start,
                intent: intent(5, &[1]).into(),
                preferred: None,
            },
        }
    }

    fn streaming() -> Script {
        let mut s = Script::new();
        s.run([(0, connected(1), "hello 5, leader @1, resend"), (0, Timer, "Ping")]);
        s
    }

    /// Each row: milliseconds since the start, an event, the expected actions.
    #[track_caller]
    fn run<const N: usize>(&mut self, rows: [(u64, ClientEvent, &str); N]) {
        for (row, (ms, event, expected)) in rows.into_iter().enumerate() {
            self.now.time = self.start + Duration::from_millis(ms);
            if matches!(event, Timer) && !expected.is_empty() {
                assert_eq!(self.machine.next_timer(), Some(self.now.time), "timer of row {row}");
            }
            let actions: Vec<_> = self.machine.handle(&self.now, event).iter().map(describe).collect();
            assert_eq!(actions.join(", "), expected, "row {row}");
        }
    }

    /// Checks that the pause is between half of `ms` and `ms`, and lets it pass.
    #[track_caller]
    fn backs_off(&mut self, ms: u128) {
        let until = self.machine.next_timer().unwrap();
        let pause = (until - self.now.time).as_millis();
        assert!((ms / 2..=ms).contains(&pause), "{pause} ms");
        self.now.time = until;
        self.machine.handle(&self.now, Timer);
        assert_eq!(self.machine.next_timer(), None);
    }
}

fn describe(action: &ClientAction) -> String {
    let strict = |trust_roles: &bool| if *trust_roles { " strictly" } else { "" };
    match action {
        ClientAction::Dial { addresses, trust_roles } => {
            let ports: Vec<_> = addresses.iter().map(SocketAddr::port).collect();
            format!("dial {ports:?}{}", strict(trust_roles))
        }
        ClientAction::DialLeader { addr, trust_roles } => format!("also dial {}{}", addr.port(), strict(trust_roles)),
        ClientAction::OpenLocal { revision } => format!("local {revision}"),
        ClientAction::SendHello { revision, .. } => format!("hello {revision}"),
        ClientAction::Resend => "resend".into(),
        ClientAction::Send(message) => format!("{message:?}"),
        ClientAction::PublishLeader(node) => format!("leader {node}"),
        ClientAction::PublishIntent { intent, snapshot: true } => format!("snapshot {}", intent.revision),
        ClientAction::PublishIntent { intent, .. } => format!("intent {}", intent.revision),
        ClientAction::Disconnect(_) => "disconnect".into(),
        _ => "other".into(),
    }
}

#[test]
fn the_leader_is_dialled_first_and_this_node_never() {
    let mut s = Script::streaming();
    s.now.preferred = Some(addr(9));
    s.run([
        (0, leader(2), "leader @2, also dial 2 strictly"),
        (0, failed(), "disconnect"),
    ]);
    s.backs_off(100);
    s.run([
        (100, connect(false, &[1, 2, 3]), "dial [2, 1] strictly"),
        (59_999, connect(false, &[]), "dial [9, 1] strictly"),
        (60_000, connect(false, &[]), "dial [9, 1]"),
    ]);
}

#[test]
fn the_backoff_doubles_until_a_manager_speaks() {
    let mut s = Script::new();
    let opened = "hello 5, leader @1, resend";
    for (i, ms) in (0..).zip([100, 200, 400, 800, 1600, 3200, 5000, 5000]) {
        s.run([(i * 5000, connected(1), opened), (i * 5000, failed(), "disconnect")]);
        s.backs_off(ms);
    }
    s.run([
        (50_000, connected(1), opened),
        (50_000, Received(ToNode::Ping), ""),
        (50_000, failed(), "disconnect"),
    ]);
    s.backs_off(100);
}

#[test]
fn the_cause_of_a_disconnect_sets_the_backoff() {
    let refusal = ApiError::new(Code::Forbidden, "removed", "");
    for (event, ms) in [
        (failed(), 800),
        (Received(ToNode::Refused(refusal)), 5000),
        (OwnAddressChanged, 100),
        (gossiped(1, 8), 100),
        (gossiped(2, 7), 100),
    ] {
        let mut s = Script::streaming();
        s.machine.backoff.set_next(Duration::from_millis(800));
        s.run([
            (0, gossiped(1, 7), ""),
            (0, gossiped(1, 7), ""),
            (0, event, "disconnect"),
        ]);
        s.backs_off(ms);
    }
}

#[test]
fn news_that_may_help_ends_the_backoff() {
    for (row, (event, ends)) in [
        (CredentialsReplaced, true),
        (OwnAddressChanged, true),
        (ManagersDiscovered, true),
        (gossiped(1, 7), true),
        (Leads(true), true),
        (Leads(false), false),
        (Timer, false),
    ]
    .into_iter()
    .enumerate()
    {
        let mut s = Script::new();
        s.run([(0, failed(), "disconnect"), (1, event, "")]);
        assert_eq!(s.machine.next_timer().is_none(), ends, "row {row}");
    }
}

#[test]
fn the_stream_moves_to_the_leader_without_a_disconnect() {
    Script::streaming().run([
        (0, Prefer(addr(1)), ""),
        (0, Prefer(addr(9)), "also dial 9"),
        (0, leader(3), "leader @3"),
        (0, leader(2), "leader @2, also dial 2 strictly"),
        (0, leader(2), "leader @2"),
        (100, LeaderUnreachable, ""),
        (399, Timer, ""),
        (400, Timer, "also dial 2 strictly"),
        (410, connected(2), "hello 5, leader @2, resend"),
    ]);
}

#[test]
fn a_node_uses_its_own_dispatcher_while_it_leads() {
    Script::streaming().run([
        (0, Leads(false), ""),
        (0, Leads(true), "disconnect"),
        (0, connect(true, &[]), "local 5, leader @3, resend"),
        (0, Leads(true), ""),
        (0, Leads(false), "disconnect"),
        (0, connect(false, &[]), "dial [1]"),
    ]);
}

#[test]
fn a_delta_that_does_not_apply_asks_for_one_snapshot() {
    let at = |revision| intent(revision, &[1]);
    Script::streaming().run([
        (0, delta(&at(5), &at(6)), "intent 6"),
        (0, delta(&at(7), &at(8)), "disconnect"),
        (100, Timer, ""),
        (100, connected(1), "hello 0, leader @1, resend"),
        (100, delta(&Intent::default(), &at(8)), "snapshot 8"),
        (100, connected(2), "hello 5, leader @2, resend"),
    ]);
}

#[test]
fn the_newest_intent_decides_whether_the_peer_is_still_a_manager() {
    for (known, streamed, expected) in [
        (intent(5, &[1]), intent(6, &[2]), "intent 6, disconnect"),
        (intent(7, &[2]), intent(6, &[1]), "intent 6, disconnect"),
        (intent(7, &[1]), intent(6, &[2]), "intent 6"),
    ] {
        let mut s = Script::streaming();
        s.now.intent = known.into();
        s.run([(0, delta(&intent(5, &[1]), &streamed), expected)]);
    }
}

#[test]
fn pings_follow_the_heartbeat_setting() {
    let mut faster = intent(6, &[1]);
    faster.settings.dispatcher_heartbeat_ms = 500;
    Script::streaming().run([
        (4999, Timer, ""),
        (5000, Timer, "Ping"),
        (5100, delta(&intent(5, &[1]), &faster), "intent 6"),
        (5100, Timer, "Ping"),
        (5600, Timer, "Ping"),
    ]);
}
