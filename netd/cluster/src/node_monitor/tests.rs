use model::intent::{Machine, Role};

use super::*;

const N2: NodeId = NodeId(2);
const MS: Duration = Duration::from_millis(1);

fn three_nodes() -> Intent {
    let mut intent = Intent::default();
    for id in 1..=3 {
        let node = model::intent::Node {
            hostname: format!("host{id}"),
            role: Role::Worker,
            availability: Availability::Active,
            key: Vec::new(),
            down: false,
            rpc: None,
            raft: None,
            labels: Default::default(),
            max_tasks: None,
            machine: Machine::default(),
        };
        intent.nodes.insert(NodeId(id), node);
    }
    intent
}

/// Whether the monitor marks n2 down or up.
fn marks(
    monitor: &mut NodeMonitor,
    now: Duration,
    intent: &Intent,
    health: NodeHealth,
    reported: bool,
) -> Option<bool> {
    let view = HealthView {
        leader: NodeId(1),
        health: &[(N2, health)].into(),
        verdicts: &BTreeMap::new(),
        reported: &reported.then_some(N2).into_iter().collect(),
        idle: &BTreeSet::new(),
    };
    let actions = monitor.handle_health(now, intent, view);
    actions.into_iter().find_map(|action| match action {
        MonitorAction::SetDown { node: N2, down } => Some(down),
        _ => None,
    })
}

#[test]
fn nodes_without_a_runner_get_tasks_only_if_no_other_node_has_one() {
    let mut intent = three_nodes();
    let all = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
    let up = |_| NodeHealth::Ready;
    assert_eq!(without_runner(&intent, &all(&[2, 3]), up), all(&[2, 3]));
    assert_eq!(
        without_runner(&intent, &all(&[1, 2, 3]), up),
        all(&[]),
        "it has to wait somewhere"
    );
    let one_dead = |id| {
        if id == NodeId(1) {
            NodeHealth::Down
        } else {
            NodeHealth::Ready
        }
    };
    assert_eq!(without_runner(&intent, &all(&[2, 3]), one_dead), all(&[]));
    if let Some(n) = intent.nodes.get_mut(&NodeId(1)) {
        n.availability = Availability::Drain;
    }
    assert_eq!(without_runner(&intent, &all(&[2, 3]), up), all(&[]), "n1 takes none");
}

#[test]
fn a_node_is_marked_down_after_an_unbroken_grace() {
    let intent = three_nodes();
    for (dead, grace) in [
        (NodeHealth::Down, intent.settings.node_grace()),
        (NodeHealth::DaemonDown, intent.settings.daemon_grace()),
    ] {
        let mut monitor = NodeMonitor::default();
        let mut at = |now, health| marks(&mut monitor, now, &intent, health, true);
        assert_eq!(at(Duration::ZERO, dead), None);
        assert_eq!(at(MS, NodeHealth::Ready), None);
        assert_eq!(at(grace, dead), None);
        assert_eq!(at(grace * 2 - MS, dead), None);
        assert_eq!(at(grace * 2, dead), Some(true));
        assert_eq!(at(grace * 3, NodeHealth::Unknown), None);
        assert_eq!(at(grace * 9, NodeHealth::Unknown), None);
    }
}

#[test]
fn a_node_that_has_not_reported_since_a_restore_counts_as_dead_although_its_host_is_up() {
    let (mut intent, mut monitor) = (three_nodes(), NodeMonitor::default());
    intent.fields.nodes.or_default(N2).unmet = true;
    let wait = intent.settings.node_grace() + FIRST_CONTACT;
    let mut at = |now| marks(&mut monitor, now, &intent, NodeHealth::DaemonDown, false);
    assert_eq!([at(Duration::ZERO), at(wait - MS), at(wait)], [None, None, Some(true)]);
}

#[test]
fn a_returning_node_is_marked_up_with_its_report_or_after_a_timeout() {
    let (mut intent, mut monitor) = (three_nodes(), NodeMonitor::default());
    intent.nodes.get_mut(&N2).unwrap().down = true;
    let mut at = |now, reported| marks(&mut monitor, now, &intent, NodeHealth::Ready, reported);
    assert_eq!(at(Duration::ZERO, true), Some(false));
    assert_eq!(at(REPORT_TIMEOUT - MS, false), None);
    assert_eq!(at(REPORT_TIMEOUT, false), Some(false));
}

#[test]
fn the_same_exhausted_slots_are_retried_after_a_pause() {
    let (intent, mut monitor) = (three_nodes(), NodeMonitor::default());
    let slots = |last: u32| BTreeMap::from([(("web".parse().unwrap(), N2), (1..=last).collect())]);
    let due = monitor.handle_exhausted(Duration::ZERO, &intent, slots(1));
    assert_eq!(monitor.handle_exhausted(MS, &intent, slots(1)), due, "no answer yet");
    monitor.handle_answered(MS, due[0].clone());
    assert_eq!(monitor.handle_exhausted(AVOID_RETRY, &intent, slots(1)), []);
    assert_eq!(monitor.handle_exhausted(AVOID_RETRY, &intent, slots(2)).len(), 1);
    assert_eq!(monitor.handle_exhausted(AVOID_RETRY + MS, &intent, slots(1)), due);
}

#[test]
fn a_node_that_never_appears_is_marked_down_after_its_grace() {
    let (intent, mut monitor) = (three_nodes(), NodeMonitor::default());
    let wait = intent.settings.node_grace() + FIRST_CONTACT;
    let mut at = |now, reported| marks(&mut monitor, now, &intent, NodeHealth::Unknown, reported);
    assert_eq!(at(Duration::ZERO, false), None);
    assert_eq!(at(wait - MS, false), None);
    assert_eq!(at(wait, false), Some(true));
    assert_eq!(at(wait * 2, true), None);
    assert_eq!(at(wait * 3 - MS, false), None, "a report starts the grace anew");
    assert_eq!(at(wait * 3, false), Some(true));
}

#[test]
fn doubt_moves_the_tasks_of_a_minority_only() {
    let (intent, hung) = (
        three_nodes(),
        Verdict {
            fault: Some(Fault::Hung),
            ..Verdict::default()
        },
    );
    for (doubted, moved) in [(vec![N2], 1), (vec![N2, NodeId(3)], 0)] {
        let view = HealthView {
            leader: NodeId(1),
            health: &doubted.iter().map(|id| (*id, NodeHealth::Down)).collect(),
            verdicts: &doubted.iter().map(|id| (*id, hung.clone())).collect(),
            reported: &intent.nodes.keys().copied().collect(),
            idle: &BTreeSet::new(),
        };
        let mut monitor = NodeMonitor::default();
        monitor.handle_health(Duration::ZERO, &intent, view);
        assert_eq!(
            monitor.handle_health(intent.settings.node_grace(), &intent, view).len(),
            moved
        );
    }
}
