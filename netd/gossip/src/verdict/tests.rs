use std::{collections::BTreeMap, time::Duration};

use model::{
    EndpointId, EndpointRow, EndpointState, Intent, Mac, NodeId, Proto, Row, RowBody, RowKey,
    intent::{ObjectKey, ObjectRecord},
    verdict::{Condition, Fault, Verdict},
};

use super::*;
use crate::{
    facts::{Facts, endpoints_of, is_unwatched, is_usable},
    membership::Silence,
    testing::members,
};

const ME: NodeId = NodeId(1);
const PEER: NodeId = NodeId(2);
const THIRD: NodeId = NodeId(3);

/// Nodes that each have a task, as the first one sees them.
struct World {
    now: Duration,
    judge: Judge,
    intent: Intent,
    facts: Facts,
    silent: BTreeMap<NodeId, Silence>,
    own: OwnState,
    /// The other nodes answer well.
    probes: BTreeMap<NodeId, ProbeOutcome>,
    testimony: Option<RunnerReport>,
    /// `None`: this node cannot knock.
    knock: Option<KnockResult>,
    asked: usize,
}

fn answer(inbound: TunnelDelivery, outbound: TunnelDelivery, edit: impl Fn(&mut Vitals)) -> ProbeOutcome {
    let mut vitals = Vitals {
        has_witness: true,
        has_manager: true,
        ..Vitals::default()
    };
    edit(&mut vitals);
    ProbeOutcome::Answered {
        vitals,
        inbound: Some(inbound),
        outbound,
    }
}

impl World {
    fn new(nodes: usize) -> World {
        let ((mut intent, mut facts), example) = (members(&vec!["198.18.0.1"; nodes]), crate::rows::tests::intent());
        intent.services = example.services.clone();
        let (service, network) = (
            example.services.keys().next().unwrap(),
            example.networks.values().next().unwrap(),
        );
        for &owner in intent.nodes.keys() {
            let rows = facts.rows.get_mut(&owner).unwrap();
            let slot = owner.0 as u32;
            let body = RowBody::Endpoint(EndpointRow {
                vni: network.vni,
                v4: Some(network.v4(slot)),
                v6: None,
                mac: Mac([2; 6]),
                service: Some(service.clone()),
                slot: Some(slot),
                state: EndpointState::Ready,
                listening: vec![(Proto::Tcp, 80)],
                ipv4_only: false,
                ipv4_ports: Default::default(),
                awaits_ack: false,
                probe_key: None,
                namespace_fault: None,
                unlisted_ports: Vec::new(),
                has_bound_target: false,
                is_beside_gateway: false,
                has_served: false,
                extras: Default::default(),
            });
            let key = RowKey::Endpoint(EndpointId::task(service, slot));
            rows.insert(
                key.clone(),
                Row {
                    owner,
                    key,
                    version: 1,
                    body,
                }
                .into(),
            );
        }
        let mut world = World {
            now: Duration::ZERO,
            judge: Judge::new(ME, []),
            intent,
            facts,
            silent: BTreeMap::new(),
            own: OwnState {
                has_manager: true,
                ..OwnState::default()
            },
            probes: BTreeMap::new(),
            testimony: None,
            knock: None,
            asked: 0,
        };
        world.run(2);
        world
    }

    fn run(&mut self, seconds: u32) -> &mut World {
        for _ in 0..2 * seconds {
            self.now += TICK;
            let seen = Observed {
                intent: &self.intent,
                facts: &self.facts,
                silent: &self.silent,
                patience: Duration::ZERO,
                own: &self.own,
            };
            for question in self.judge.tick(self.now, seen) {
                self.asked += 1;
                match question {
                    Question::Probe { node, .. } => {
                        let outcome = self
                            .probes
                            .get(&node)
                            .cloned()
                            .unwrap_or_else(|| answer(TunnelDelivery::All, TunnelDelivery::All, |_| {}));
                        self.judge.handle_probed(self.now, &self.intent, node, outcome);
                    }
                    Question::Inquire { node, knocks } => {
                        let knocks = knocks.into_iter().filter_map(|target| Some((target.task, self.knock?)));
                        self.judge
                            .handle_inquired(node, self.testimony.clone(), knocks.collect());
                    }
                }
            }
        }
        self
    }

    fn netd(&mut self, silence: Silence) -> &mut World {
        self.silent.insert(PEER, silence);
        self
    }

    fn stops(&mut self) -> &mut World {
        self.judge.handle_stopping(PEER);
        self.netd(Silence::Refuses)
    }

    fn witness(&mut self, has_tasks: bool, is_last: bool) -> &mut World {
        self.testimony = Some(RunnerReport {
            has_tasks,
            is_last,
            ..RunnerReport::default()
        });
        self
    }

    fn probe(&mut self, node: NodeId, outcome: ProbeOutcome) -> &mut World {
        self.probes.insert(node, outcome);
        self
    }

    fn confine(&mut self) -> &mut World {
        let mut record = ObjectRecord::default();
        record
            .annotations
            .insert(Intent::CONFINES_WORKERS.into(), "true".into());
        self.intent.records.insert(ObjectKey::Cluster.to_string(), record);
        self
    }

    fn verdict(&self, node: NodeId) -> Verdict {
        self.judge.findings().verdicts.get(&node).cloned().unwrap_or_default()
    }
}

type Event = fn(&mut World);

#[test]
fn each_event_leads_to_this_fault_within_seven_seconds_and_to_no_other() {
    use {Fault::*, Silence::*, TunnelDelivery::*};
    #[rustfmt::skip]
    let table: &[(&str, Event, Option<Fault>)] = &[
        ("the host freezes", |w| _ = w.netd(Hangs), Some(Hung)),
        ("while this node restarts", |w| w.netd(Hangs).judge = Judge::new(ME, []), Some(Hung)),
        ("netd alone hangs", |w| _ = w.netd(Hangs).witness(true, false), None),
        ("netd is killed", |w| _ = w.netd(Refuses).witness(true, false), None),
        ("with netd-run", |w| w.netd(Refuses).knock = Some(KnockResult::Answered), None),
        ("and only a third node can knock", |w| _ = w.netd(Refuses).probe(THIRD, answer(All, All, |v| v.vouches_for.push(PEER))), None),
        ("all processes are killed", |w| _ = w.netd(Refuses), Some(Silent)),
        ("both daemons are killed behind a guard that blocks knocks", |w| w.netd(Refuses).knock = Some(KnockResult::Blocked), None),
        ("whose mode is then turned off", |w| { w.netd(Refuses).knock = Some(KnockResult::Blocked); w.run(4).knock = Some(KnockResult::Unanswered) }, None),
        ("a host with such a guard freezes", |w| w.netd(Hangs).knock = Some(KnockResult::Blocked), Some(Hung)),
        ("both daemons are stopped", |w| _ = w.stops(), None),
        ("beside a task that ignores knocks", |w| w.stops().knock = Some(KnockResult::Unanswered), None),
        ("one after the other", |w| w.stops().witness(true, false).run(3).witness(true, true).run(2).testimony = None, None),
        ("then the tasks end", |w| w.stops().run(60).knock = Some(KnockResult::Refused), Some(TasksGone)),
        ("netd-run has no task left", |w| _ = w.stops().witness(false, false), Some(TasksGone)),
        ("a dead host boots without netd", |w| _ = w.netd(HostDown).run(1).netd(Refuses), Some(Silent)),
        ("and refuses knocks", |w| w.netd(HostDown).run(1).netd(Refuses).knock = Some(KnockResult::Refused), Some(TasksGone)),
        ("this node can no longer knock", |w| { w.stops().knock = Some(KnockResult::Answered); w.run(9).knock = None }, None),
        ("a cut-off host returns without it", |w| _ = w.netd(HostDown).run(1).netd(Refuses).witness(true, false), None),
        ("the pair is cut", |w| _ = w.probe(PEER, ProbeOutcome::Lost), Some(Cut)),
        ("on the way there", |w| _ = w.probe(PEER, answer(All, Nothing, |_| {})), Some(Cut)),
        ("and mended", |w| w.probe(PEER, ProbeOutcome::Lost).run(10).probes.clear(), None),
        ("the path is narrow", |w| _ = w.probe(PEER, answer(Small, All, |_| {})), Some(Narrow)),
        ("the peer is starved", |w| _ = w.probe(PEER, ProbeOutcome::Inconclusive), None),
    ];
    for (what, event, fault) in table {
        let mut world = World::new(3);
        event(&mut world);
        world.run(6);
        for second in 7..60 {
            assert_eq!(world.run(1).verdict(PEER).fault, *fault, "{what}, after {second} s");
        }
    }
}

#[test]
fn a_task_whose_end_would_go_unnoticed_is_avoided_unless_it_is_the_last() {
    fn give_to_another_runner(world: &mut World) -> &mut World {
        let name = world.intent.services.keys().next().unwrap().clone();
        world.intent.services.get_mut(&name).unwrap().spec.runner = "mine".parse().ok();
        world
    }
    #[rustfmt::skip]
    let table: &[(&str, Event, bool)] = &[
        ("netd-run answers for it", |w| _ = w.stops().witness(true, false), false),
        ("it answers knocks", |w| w.stops().knock = Some(KnockResult::Answered), false),
        ("this node cannot knock", |w| _ = w.stops(), true),
        ("policy blocks the knock", |w| w.stops().knock = Some(KnockResult::Blocked), true),
        ("netd-run is back", |w| _ = w.stops().run(9).witness(true, false), false),
        ("netd is back", |w| w.stops().run(9).silent.clear(), false),
        ("it is the last backend", |w| w.stops().facts.rows = [(PEER, w.facts.rows[&PEER].clone())].into_iter().collect(), false),
        ("it has another runner", |w| _ = give_to_another_runner(w).stops(), false),
        ("on a node that a restore has not met", |w| give_to_another_runner(w).stops().intent.fields.nodes.or_default(PEER).unmet = true, true),
    ];
    for (what, event, is_avoided) in table {
        let mut world = World::new(3);
        event(&mut world);
        assert_eq!(world.run(10).verdict(PEER).fault, None, "{what}");

        let mut facts = world.facts.clone();
        facts.verdicts = world.judge.findings().verdicts.clone();
        spare_last_backends(&mut facts, |_| vec![ME, PEER, THIRD]);
        let task = endpoints_of(&facts, PEER).next().unwrap();
        assert_eq!(is_unwatched(&facts, task), *is_avoided, "{what}");
        assert!(
            is_usable(&facts, task),
            "{what}: it keeps its names and its open connections"
        );
    }
}

#[test]
fn an_inquiry_concludes_with_the_first_sign_of_life_or_with_its_verdict() {
    #[rustfmt::skip]
    let table: &[(&str, Event, u32)] = &[
        ("netd-run answers", |w| _ = w.netd(Silence::Refuses).witness(true, false), 1),
        ("a task answers a knock", |w| w.stops().knock = Some(KnockResult::Answered), 3),
        ("nothing can answer", |w| _ = w.stops(), 5),
        ("all processes are killed", |w| _ = w.netd(Silence::Refuses), 5),
        ("the host freezes", |w| _ = w.netd(Silence::Hangs), 5),
    ];
    for (what, event, concluded_after) in table {
        let mut world = World::new(3);
        event(&mut world);
        for second in 1..20 {
            let is_concluded = world.run(1).judge.findings().concluded.contains(&PEER);
            assert_eq!(is_concluded, second >= *concluded_after, "{what}, after {second} s");
            assert!(is_concluded || world.verdict(PEER).fault.is_none(), "{what}");
        }
    }
}

#[test]
fn only_trusted_peers_make_a_node_doubt_itself() {
    let deaf = || answer(TunnelDelivery::All, TunnelDelivery::Nothing, |_| {});
    let ahead = answer(TunnelDelivery::All, TunnelDelivery::All, |vitals| vitals.revision = 9);
    for (outcomes, condition) in [
        (vec![deaf()], None),
        (vec![ProbeOutcome::Lost; 2], None),
        (vec![deaf(), deaf()], Some(Condition::Isolated)),
        (vec![ahead], Some(Condition::StaleView)),
    ] {
        for is_confined in [false, true] {
            let mut world = World::new(3);
            if is_confined {
                world.confine();
            }
            world.probes.extend([PEER, THIRD].into_iter().zip(outcomes.clone()));
            assert_eq!(
                world.run(15).verdict(ME).conditions.pop_first(),
                condition.filter(|_| !is_confined)
            );
        }
    }
}

#[test]
fn a_cluster_without_managers_has_no_stale_node() {
    let mut world = World::new(2);
    world
        .probe(
            PEER,
            answer(TunnelDelivery::All, TunnelDelivery::All, |vitals| {
                vitals.has_manager = false
            }),
        )
        .own
        .has_manager = false;
    assert!(!world.run(60).verdict(ME).has(Condition::StaleView));
    world.probes.clear();
    assert!(world.run(16).verdict(ME).has(Condition::StaleView));
}

#[test]
fn the_number_of_questions_does_not_grow_with_the_cluster() {
    let mut world = World::new(4700);
    assert_eq!(world.run(18).asked, 10 * schedule::BATCH_SIZE);
    world.probes = (2..=4700).map(|id| (NodeId(id), ProbeOutcome::Lost)).collect();
    world.silent = (2000..4000).map(|id| (NodeId(id), Silence::Refuses)).collect();
    world.asked = 0;
    assert!(world.run(10).asked <= 45 * schedule::BATCH_SIZE);
}

#[test]
fn doubt_spares_the_last_backends_and_certainty_does_not() {
    use Fault::*;
    for (faults, usable) in [
        ([None, Some(Hung), Some(Cut)], [true, false, false]),
        ([Some(TasksGone), Some(Hung), Some(Cut)], [false, true, true]),
        ([Some(TasksGone); 3], [false; 3]),
    ] {
        let (mut facts, nodes) = (World::new(3).facts, [ME, PEER, THIRD]);
        facts.verdicts = nodes
            .into_iter()
            .zip(faults.map(|fault| Verdict {
                fault,
                ..Verdict::default()
            }))
            .collect();
        spare_last_backends(&mut facts, |_| nodes.to_vec());
        assert_eq!(
            nodes.map(|node| endpoints_of(&facts, node).any(|e| is_usable(&facts, e))),
            usable
        );
    }
}

#[test]
fn an_unwatched_backend_is_preferred_to_one_on_a_node_that_hangs() {
    let mut world = World::new(3);
    world.stops().silent.insert(THIRD, Silence::Hangs);
    let mut facts = world.run(10).facts.clone();
    facts.verdicts = world.judge.findings().verdicts.clone();
    spare_last_backends(&mut facts, |_| vec![PEER, THIRD]);
    let gets_connections = |node| endpoints_of(&facts, node).any(|e| is_usable(&facts, e) && !is_unwatched(&facts, e));
    assert_eq!([PEER, THIRD].map(gets_connections), [true, false]);
}

#[test]
fn a_path_is_avoided_from_its_third_short_outage_until_it_is_calm() {
    let mut world = World::new(3);
    for outage in 1..10 {
        world.probe(PEER, ProbeOutcome::Lost).run(3).probes.clear();
        assert_eq!(
            world.run(3).verdict(PEER).fault,
            (outage >= 3).then_some(Fault::Flapping),
            "outage {outage}"
        );
    }
    assert_eq!(world.run(14).verdict(PEER).fault, None);
}

#[test]
fn the_leader_finds_the_view_stale_of_a_node_that_it_cannot_ask() {
    for (is_lost, is_streamless) in [(true, true), (true, false), (false, true)] {
        let mut world = World::new(3);
        world.probes.extend(is_lost.then_some((PEER, ProbeOutcome::Lost)));
        world.own.streamless.extend(is_streamless.then_some(PEER));
        assert_eq!(
            world.run(40).verdict(PEER).has(Condition::StaleView),
            is_lost && is_streamless
        );
    }
}

#[test]
fn a_silent_node_counts_as_locked_while_it_says_so() {
    let mut world = World::new(3);
    world.stops().run(2);
    assert!(!world.verdict(PEER).is_locked);

    world.judge.handle_locked(PEER);
    assert_eq!(Vec::from_iter(world.run(1).verdict(PEER).words()), ["locked"]);
    assert!(!world.run(4).verdict(PEER).is_locked);
}
