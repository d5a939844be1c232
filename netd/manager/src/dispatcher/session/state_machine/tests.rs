use model::{
    error::Code,
    intent::{Availability, Node},
};
use netd_identity::{ClusterSecrets, Csr, NodeKey, Subject};

use super::{SessionEvent::*, *};

const NODE: NodeId = NodeId(2);
const LIFE: Duration = Duration::from_secs(60);

struct Script {
    machine: SessionMachine,
    start: (Instant, SystemTime),
    log: Arc<Intent>,
    key: NodeKey,
    secrets: ClusterSecrets,
}

impl Script {
    fn new(role: Role, hello_revision: u64) -> Script {
        let (start, key) = ((Instant::now(), SystemTime::now()), NodeKey::generate().unwrap());
        let peer = PeerId {
            cluster: "c1".into(),
            node: NODE,
            role,
            key: key.public().to_vec(),
            until: start.1 + LIFE,
        };
        let mut script = Script {
            machine: SessionMachine::new(start.0, NODE, Some(peer), hello_revision, None),
            start,
            log: Arc::default(),
            key,
            secrets: ClusterSecrets::create("c1").unwrap(),
        };
        script.log = script.intent(5, role).into();
        script
    }

    /// A node that is up to date at revision 5.
    fn serving(role: Role) -> Script {
        let mut s = Script::new(role, 5);
        s.run([(0, Opened(s.update(5, role), None), "keys"), (0, Timer, "Ping, count")]);
        s
    }

    fn intent(&self, revision: u64, role: Role) -> Intent {
        let mut intent = Intent {
            revision,
            cluster: "c1".into(),
            ..Intent::default()
        };
        let node = Node {
            hostname: "h".into(),
            role,
            availability: Availability::Active,
            key: self.key.public().to_vec(),
            down: false,
            rpc: None,
            raft: None,
            labels: Default::default(),
            max_tasks: None,
            machine: Default::default(),
        };
        intent.nodes.insert(NODE, node);
        intent
    }

    fn update(&self, revision: u64, role: Role) -> IntentUpdate {
        self.update_to(self.intent(revision, role))
    }

    fn update_to(&self, intent: Intent) -> IntentUpdate {
        IntentUpdate {
            broadcast: IntentBroadcast::new(intent.into()).into(),
            keys: Ok(self.secrets.gossip.keys().into()),
        }
    }

    fn redacted(&self, revision: u64) -> IntentUpdate {
        let redacted = redaction::Redactor::default().redact(&self.intent(revision, Role::Worker), b"key");
        IntentUpdate {
            broadcast: IntentBroadcast::of_redacted(redacted).into(),
            ..self.update(revision, Role::Worker)
        }
    }

    fn remove_node(&mut self) {
        Arc::make_mut(&mut self.log).nodes.remove(&NODE);
    }

    /// Each row: milliseconds since the start, an event, the expected actions.
    #[track_caller]
    fn run<const N: usize>(&mut self, rows: [(u64, SessionEvent, &str); N]) {
        for (row, (ms, event, expected)) in rows.into_iter().enumerate() {
            let elapsed = Duration::from_millis(ms);
            let now = SessionNow {
                time: self.start.0 + elapsed,
                wall: self.start.1 + elapsed,
                intent: self.log.clone(),
            };
            if matches!(event, Timer) {
                let due = self.machine.next_timer().is_some_and(|at| at <= now.time);
                assert_eq!(due, !expected.is_empty(), "timer of row {row}");
            }
            let actions: Vec<_> = self.machine.handle(&now, event).iter().map(describe).collect();
            assert_eq!(actions.join(", "), expected, "row {row}");
        }
    }
}

fn describe(action: &SessionAction) -> String {
    match action {
        SessionAction::Send(ToNode::Welcome { .. }) => "keys".into(),
        SessionAction::Send(ToNode::Reply { id, .. }) => format!("reply {id}"),
        SessionAction::Send(ToNode::Held { version }) => format!("held {version}"),
        SessionAction::Send(ToNode::Leader { node, .. }) => format!("leader {node}"),
        SessionAction::Send(ToNode::OwnServices(own)) => format!("values {}", own.revision),
        SessionAction::Send(other) => format!("{other:?}"),
        SessionAction::SendFrame(_) => "stored".into(),
        SessionAction::SendDelta { from, to } => format!("delta {}-{}", from.revision, to.intent.revision),
        SessionAction::StoreReport(_) => "report".into(),
        SessionAction::DeliverAnswer(id, _) => format!("answer {id}"),
        SessionAction::Execute(id, _) => format!("execute {id}"),
        SessionAction::CountAcks => "count".into(),
        SessionAction::Close(e) if e.get_ref().unwrap().is::<IdentityError>() => "refuse".into(),
        SessionAction::Close(_) => "close".into(),
    }
}

fn report() -> SessionEvent {
    Received(ToManager::Report(Box::default()))
}

#[test]
fn another_edition_replaces_the_intent_even_at_the_same_revision() {
    let mut s = Script::new(Role::Worker, 5);
    s.run([
        (0, Opened(s.redacted(5), None), "keys, values 5, delta 0-5"),
        (0, Broadcast(s.redacted(6)), "delta 5-6"),
        (0, Broadcast(s.update(7, Role::Worker)), "delta 0-7"),
        (0, Broadcast(s.redacted(8)), "values 8, delta 0-8"),
    ]);
}

#[test]
fn stored_deltas_of_a_redacted_intent_come_after_the_values() {
    for (tip, expected) in [
        (4, "keys, values 5, stored, delta 4-5"),
        (6, "keys, values 5, delta 0-5"),
    ] {
        let mut s = Script::new(Role::Worker, 3);
        s.machine.edition = s.redacted(5).broadcast.edition();
        let missed = (vec![[0].into()], s.intent(tip, Role::Worker).into());
        s.run([(0, Opened(s.redacted(5), Some(missed)), expected)]);
    }
}

#[test]
fn a_new_stream_gets_only_what_the_node_lacks() {
    // The node's revision, the tip of the stored deltas, then the actions at revisions 5, 6 and 7.
    for (hello, tip, expected) in [
        (0, None, ["keys, delta 0-5", "delta 5-6", "delta 6-7"]),
        (3, None, ["keys, delta 0-5", "delta 5-6", "delta 6-7"]),
        (3, Some(4), ["keys, stored, delta 4-5", "delta 5-6", "delta 6-7"]),
        (3, Some(6), ["keys, stored", "", "delta 6-7"]),
        (5, Some(6), ["keys", "delta 5-6", "delta 6-7"]),
        (6, None, ["keys", "", "delta 0-7"]),
    ] {
        let mut s = Script::new(Role::Worker, hello);
        let missed = tip.map(|tip| (vec![[0].into()], s.intent(tip, Role::Worker).into()));
        s.run([
            (0, Opened(s.update(5, Role::Worker), missed), expected[0]),
            (1, Broadcast(s.update(6, Role::Worker)), expected[1]),
            (2, Broadcast(s.update(7, Role::Worker)), expected[2]),
        ]);
    }
}

#[test]
fn deltas_for_a_manager_are_batched_unless_its_role_changes() {
    let mut s = Script::serving(Role::Worker);
    s.run([
        (0, Broadcast(s.update(6, Role::Manager)), "delta 5-6"),
        (100, Broadcast(s.update(7, Role::Manager)), ""),
        (900, Broadcast(s.update(8, Role::Manager)), ""),
        (1099, Timer, ""),
        (1100, Timer, "delta 6-8"),
        (1200, Broadcast(s.update(9, Role::Manager)), ""),
        (1300, Broadcast(s.update(10, Role::Worker)), "delta 8-10"),
        (2200, Timer, ""),
    ]);
}

#[test]
fn new_keys_are_never_batched_and_unreadable_keys_close_the_stream() {
    let mut s = Script::serving(Role::Manager);
    s.secrets = ClusterSecrets::create("c1").unwrap();
    let mut unreadable = s.update(7, Role::Worker);
    unreadable.keys = Err(ApiError::new(Code::Unavailable, "demoted", ""));
    s.run([
        (1, Broadcast(s.update(6, Role::Manager)), "keys"),
        (2, Broadcast(unreadable), "close"),
    ]);
}

#[test]
fn only_another_leader_is_announced() {
    let other = Leader::Other {
        node: NodeId(3),
        addr: String::new(),
    };
    Script::new(Role::Worker, 0).run([
        (0, LeaderChanged(Leader::Me), ""),
        (0, LeaderChanged(Leader::Nobody), ""),
        (0, LeaderChanged(other), "leader @3"),
    ]);
}

#[test]
fn acknowledgements_are_polled_only_while_a_node_lags() {
    let counted = |by_all, newest| AcksCounted { by_all, newest };
    Script::serving(Role::Worker).run([
        (0, counted(None, 0), ""),
        (10, AcksChanged, ""),
        (99, Timer, ""),
        (100, Timer, "count"),
        (100, counted(Some(3), 4), "held 3"),
        (200, Timer, "count"),
        (200, counted(Some(3), 4), ""),
        (300, Timer, "count"),
        (300, counted(Some(4), 4), "held 4"),
        (900, Timer, ""),
        (900, AcksChanged, ""),
        (900, Timer, "count"),
    ]);
}

#[test]
fn pings_follow_the_heartbeat_setting() {
    let mut s = Script::serving(Role::Worker);
    let mut faster = s.intent(6, Role::Worker);
    faster.settings.dispatcher_heartbeat_ms = 500;
    s.run([
        (4999, Timer, ""),
        (5000, Timer, "Ping"),
        (5100, Broadcast(s.update_to(faster)), "delta 5-6"),
        (5100, Timer, "Ping"),
        (5599, Timer, ""),
        (5600, Timer, "Ping"),
    ]);
}

#[test]
fn a_removed_node_is_refused_and_gets_no_new_keys() {
    let update = || Script::new(Role::Worker, 0).update(6, Role::Worker);
    for event in [report(), Broadcast(update()), Timer] {
        let mut s = Script::serving(Role::Worker);
        s.remove_node();
        s.run([(5000, event, "refuse"), (5000, Queued(ToNode::Ping), "")]);
    }
    let mut s = Script::new(Role::Worker, 0);
    s.remove_node();
    s.run([(0, Opened(update(), None), "refuse")]);
}

#[test]
fn a_leaving_node_gets_its_replies_before_the_refusal() {
    for last in [
        (6000, Executed(2, Ok(ManagerReply::Left)), "reply 2, refuse"),
        (6000, Timer, "refuse"),
    ] {
        let mut s = Script::serving(Role::Worker);
        let request = ManagerRequest::Leave;
        s.run([(0, Received(ToManager::Request { id: 2, request }), "execute 2")]);
        s.remove_node();
        s.run([
            (10, report(), ""),
            (20, Broadcast(s.update(6, Role::Worker)), ""),
            (1000, Executed(1, Ok(ManagerReply::Released)), "reply 1"),
            (5999, Timer, ""),
            last,
        ]);
    }
}

#[test]
fn a_stream_outlives_its_certificate_only_if_the_same_node_renewed_it() {
    for (node, expected) in [(NODE, "report"), (NodeId(3), "refuse")] {
        let mut s = Script::serving(Role::Worker);
        let csr = Csr::parse(&s.key.csr("h").unwrap()).unwrap();
        let subject = Subject {
            cluster: "c1".into(),
            node,
            role: Role::Worker,
        };
        let issued = s.secrets.ca.sign(&csr, &subject, LIFE * 60).unwrap();
        s.run([
            (0, Executed(1, Ok(ManagerReply::Certificate(issued))), "reply 1"),
            (59_999, report(), "report"),
            (60_000, report(), expected),
        ]);
    }
}
