//! Tests of placement through commands: labels, machines, limits and affinities between services.

use model::{
    intent::{Availability, Machine},
    spec::{PlacementSpec, Resources},
};

use super::*;

fn create_service(s: &str, replicas: u32, f: impl FnOnce(&mut model::ServiceSpec)) -> Command {
    let mut spec = model::ServiceSpec {
        replicas,
        command: vec!["serve".into()],
        ..Default::default()
    };
    f(&mut spec);
    Command::CreateService { name: name(s), spec }
}

fn set_zone(node: u64, zone: Option<&str>) -> Command {
    Command::UpdateNode {
        node: NodeId(node),
        update: NodeUpdate {
            labels: BTreeMap::from([("zone".into(), zone.map(str::to_owned))]),
            ..Default::default()
        },
    }
}

fn set_cpu_capacity(node: u64, cpu_milli: u64) -> Command {
    Command::SetMachine {
        node: NodeId(node),
        machine: Machine {
            os: "linux".into(),
            arch: "x86_64".into(),
            capacity: Resources {
                cpu_milli,
                memory: 1 << 30,
            },
            address: None,
        },
    }
}

fn availability(node: u64, availability: Availability) -> Command {
    Command::UpdateNode {
        node: NodeId(node),
        update: availability.into(),
    }
}

impl Log {
    fn problem(&self, s: &str) -> String {
        self.service(s).problem.clone().unwrap_or_default()
    }
}

#[test]
fn labels_move_tasks() {
    let mut log = Log::new(2);
    log.ok(create_service("web", 2, |s| {
        s.placement.constraints = vec!["node.labels.zone==a".into()]
    }));
    assert_eq!(log.placed("web"), "");
    assert_eq!(
        log.problem("web"),
        "2 of 2 tasks have no node: constraint node.labels.zone==a excluded 3; try: netctl node label NODE zone=a"
    );
    log.ok(set_zone(2, Some("a")));
    assert_eq!(
        (log.placed("web").as_str(), log.problem("web").as_str()),
        ("n2=[(1, 2)]", "")
    );
    assert_eq!(log.ok(set_zone(2, Some("a"))), Applied::Unchanged);
    log.ok(set_zone(3, Some("a")));
    assert_eq!(
        log.placed("web"),
        "n2=[(1, 2)]",
        "nothing moves to a node that might have it"
    );
    log.ok(set_zone(2, None));
    assert_eq!(log.placed("web"), "n3=[(1, 2)]");
    let mut bad = set_zone(2, Some("a"));
    if let Command::UpdateNode { update, .. } = &mut bad {
        update.labels = BTreeMap::from([("a b".into(), Some("c".into()))]);
    }
    assert!(log.no(bad).message.contains("not a valid label name"));
    let weight = |text: &str| {
        let mut command = set_zone(2, Some("a"));
        if let Command::UpdateNode { update, .. } = &mut command {
            update.labels = BTreeMap::from([("netd.weight".into(), Some(text.into()))]);
        }
        command
    };
    assert!(log.no(weight("heavy")).message.contains("0 to 65535"));
    assert!(log.no(weight("65536")).message.contains("0 to 65535"));
    log.ok(weight("0"));
    log.ok(weight("7"));
}

#[test]
fn machines_are_told_and_reserved() {
    let mut log = Log::new(1);
    let reserve = |cpu_milli| move |s: &mut model::ServiceSpec| s.placement.reserve.cpu_milli = cpu_milli;
    log.ok(create_service("web", 3, reserve(500)));
    assert!(
        log.problem("web").contains("capacity not told excluded 2"),
        "{}",
        log.problem("web")
    );
    log.ok(set_cpu_capacity(2, 1000));
    assert_eq!(log.placed("web"), "n2=[(1, 2)]");
    assert_eq!(
        log.problem("web"),
        "1 of 3 tasks have no node: capacity not told excluded 1, CPU 1; try: netctl node inspect NODE"
    );
    assert_eq!(log.state.load(NodeId(2)).reserved.cpu_milli, 1000);
    assert_eq!(log.ok(set_cpu_capacity(2, 1000)), Applied::Unchanged);
    // Freed capacity goes to waiting services.
    log.ok(create_service("next", 1, reserve(1000)));
    assert_eq!(log.placed("next"), "");
    log.ok(scale("web", 0));
    assert_eq!(log.placed("next"), "n2=[(1, 1)]");
    log.ok(Command::RemoveService { name: name("next") });
    assert_eq!(log.state.load(NodeId(2)), Default::default());
}

fn release(s: &str, node: u64, slots: (u32, u32)) -> Command {
    Command::Release {
        service: name(s),
        node: NodeId(node),
        slots: model::intent::SlotSet(vec![slots]),
    }
}

#[test]
fn limits_exclude_smaller_machines_and_reserve_nothing() {
    let mut log = Log::new(1);
    log.ok(set_cpu_capacity(1, 1000));
    log.ok(set_cpu_capacity(2, 2000));
    log.ok(create_service("web", 3, |s| s.limits.cpu_milli = 2000));
    assert_eq!(log.placed("web"), "n2=[(1, 3)]");
    log.ok(create_service("big", 1, |s| s.limits.cpu_milli = 3000));
    assert!(log.problem("big").contains("limits above the machine excluded 2"));
    log.ok(set_cpu_capacity(1, 3000));
    assert_eq!(log.placed("big"), "n1=[(1, 1)]");
}

#[test]
fn a_leaving_task_keeps_its_reservation() {
    let mut log = Log::new(1);
    for node in [1, 2] {
        log.ok(set_cpu_capacity(node, 1000));
    }
    let reserve = |cpu_milli| move |s: &mut model::ServiceSpec| s.placement.reserve.cpu_milli = cpu_milli;
    log.ok(create_service("web", 2, reserve(500)));
    log.ok(availability(2, Availability::Drain));
    log.ok(availability(2, Availability::Active));
    assert_eq!(
        (log.placed("web").as_str(), log.left("web").as_str()),
        ("n1=[(1, 2)]", "n2=[(2, 2)]")
    );
    assert_eq!(log.state.load(NodeId(2)).reserved.cpu_milli, 500);
    log.ok(create_service("next", 1, reserve(1000)));
    assert_eq!(
        log.placed("next"),
        "",
        "half of n2 is in use until web.2 runs elsewhere"
    );
    assert!(
        log.problem("next").contains("CPU excluded 2"),
        "{}",
        log.problem("next")
    );
    // Once the task ends there, the waiting service gets its capacity.
    log.ok(release("web", 2, (2, 2)));
    assert_eq!(
        (log.placed("next").as_str(), log.problem("next").as_str()),
        ("n2=[(1, 1)]", "")
    );
}

#[test]
fn a_service_does_not_take_the_room_of_its_own_tasks_twice() {
    let mut log = Log::new(1);
    for node in [1, 2] {
        log.ok(set_cpu_capacity(node, 1000));
    }
    log.ok(create_service("web", 2, |s| s.placement.reserve.cpu_milli = 500));
    log.ok(availability(2, Availability::Drain));
    log.ok(availability(2, Availability::Active));
    log.ok(scale("web", 4));
    assert_eq!(log.placed("web"), "n1=[(1, 2)] n2=[(3, 3)]", "web.2 goes on on n2");
    log.ok(release("web", 2, (2, 2)));
    assert_eq!(
        (log.placed("web").as_str(), log.problem("web").as_str()),
        ("n1=[(1, 2)] n2=[(3, 4)]", "")
    );
}

#[test]
fn what_goes_on_stays_where_it_runs_when_its_new_node_dies() {
    let mut log = Log::new(1);
    for node in [1, 2] {
        log.ok(set_cpu_capacity(node, 1000));
    }
    let reserve = |s: &mut model::ServiceSpec| s.placement.reserve.cpu_milli = 500;
    log.ok(create_service("web", 2, reserve));
    log.ok(availability(2, Availability::Drain));
    log.ok(release("web", 2, (2, 2)));
    log.ok(availability(2, Availability::Active));
    log.ok(Command::Rebalance {
        service: name("web"),
        budget: 1,
    });
    assert_eq!(
        (log.placed("web").as_str(), log.left("web").as_str()),
        ("n1=[(1, 1)] n2=[(2, 2)]", "n1=[(2, 2)]")
    );
    // The two fill n1 and do not move.
    log.ok(mark_down(2));
    assert_eq!(
        (log.placed("web").as_str(), log.left("web").as_str()),
        ("n1=[(1, 2)]", "")
    );
    assert_eq!(log.problem("web"), "");
    assert_eq!(log.state.load(NodeId(1)).reserved.cpu_milli, 1000);
}

#[test]
fn a_freed_host_port_goes_to_a_waiting_service() {
    let mut log = Log::new(1);
    let port = |s: &mut model::ServiceSpec| s.publish = vec!["80,mode=host".parse().unwrap()];
    log.ok(create_service("a", 1, port));
    log.ok(availability(1, Availability::Drain));
    log.ok(availability(1, Availability::Active));
    assert_eq!(
        (log.placed("a").as_str(), log.left("a").as_str()),
        ("n2=[(1, 1)]", "n1=[(1, 1)]")
    );
    log.ok(create_service("b", 1, port));
    assert!(
        log.problem("b").contains("host ports 80/tcp excluded 2"),
        "{}",
        log.problem("b")
    );
    log.ok(release("a", 1, (1, 1)));
    assert_eq!(
        (log.placed("b").as_str(), log.problem("b").as_str()),
        ("n1=[(1, 1)]", "")
    );
}

#[test]
fn a_global_service_follows_the_nodes() {
    let mut log = Log::new(1);
    log.ok(create_service("agent", 1, |s| s.mode = Mode::Global));
    assert_eq!(log.placed("agent"), "n1=[(1, 1)] n2=[(2, 2)]");
    log.ok(Command::AddNode(node(9, Role::Worker)));
    assert_eq!(log.placed("agent"), "n1=[(1, 1)] n2=[(2, 2)] n3=[(3, 3)]");
    log.ok(availability(2, Availability::Drain));
    assert_eq!(log.placed("agent"), "n1=[(1, 1)] n3=[(3, 3)]");
    log.ok(availability(2, Availability::Active));
    log.ok(Command::RemoveNode { node: NodeId(3) });
    log.ok(mark_down(1));
    assert_eq!(log.placed("agent"), "n2=[(2, 2)]");
    log.ok(Command::SetNodeDown {
        node: NodeId(1),
        down: false,
    });
    assert_eq!(
        (log.placed("agent").as_str(), log.problem("agent").as_str()),
        ("n1=[(1, 1)] n2=[(2, 2)]", "")
    );
    let most = |node, n| Command::UpdateNode {
        node: NodeId(node),
        update: NodeUpdate {
            max_tasks: Some(Some(n)),
            ..Default::default()
        },
    };
    log.ok(most(2, 0));
    assert_eq!(
        log.placed("agent"),
        "n1=[(1, 1)] n2=[(2, 2)]",
        "a limit is for new tasks"
    );
    log.ok(availability(2, Availability::Drain));
    log.ok(availability(2, Availability::Active));
    assert_eq!(
        log.problem("agent"),
        "1 of 2 nodes have no task: max-tasks excluded 1; try: netctl node update NODE --max-tasks N"
    );
    log.ok(mark_down(2));
    assert_eq!(
        (log.placed("agent").as_str(), log.problem("agent").as_str()),
        ("n1=[(1, 1)]", ""),
        "a dead node does not count as lacking a task"
    );
}

#[test]
fn a_node_may_join_paused() {
    let mut log = Log::new(0);
    log.ok(Command::SetSecrets(BTreeMap::from([(
        TOKEN_WORKER.into(),
        Some(Secret(vec![1])),
    )])));
    log.ok(create_service("agent", 1, |s| s.mode = Mode::Global));
    log.ok(Command::Join {
        node: node(2, Role::Worker),
        secret: Secret(vec![1]),
        availability: Availability::Pause,
    });
    assert_eq!(log.placed("agent"), "n1=[(1, 1)]");
    log.ok(availability(2, Availability::Active));
    assert_eq!(log.placed("agent"), "n1=[(1, 1)] n2=[(2, 2)]");
}

#[test]
fn who_waits_for_another_is_placed_after_it() {
    let mut log = Log::new(1);
    log.ok(create_service("c", 1, |s| s.placement.after = vec![name("b")]));
    log.ok(create_service("b", 1, |s| s.placement.after = vec![name("a")]));
    log.ok(create_service("near", 1, |s| s.placement.near = vec![name("c")]));
    assert!(
        log.problem("b")
            .contains("after a excluded 2; try: netctl service create a"),
        "{}",
        log.problem("b")
    );
    log.ok(service("a", 1, &[]));
    for s in ["b", "c", "near"] {
        assert_eq!(log.problem(s), "", "{s}");
    }
    assert_eq!(log.placed("near"), log.placed("c"));
    let e = log.no(Command::CreateService {
        name: name("self"),
        spec: model::ServiceSpec {
            placement: PlacementSpec {
                after: vec![name("self")],
                ..Default::default()
            },
            ..Default::default()
        },
    });
    assert!(e.message.contains("cannot be after itself"), "{e}");
    log.ok(Command::RemoveService { name: name("a") });
    let e = log.no(create_service("a", 1, |s| s.placement.after = vec![name("c")]));
    assert!(e.message.contains("neither would ever be placed"), "{e}");
}

#[test]
fn invalid_placement_specs_are_refused() {
    let mut log = Log::new(0);
    type Wish = fn(&mut PlacementSpec);
    let bad: [(&str, Wish); 6] = [
        ("nothing that a node has", |p| {
            p.constraints = vec!["node.zone==a".into()]
        }),
        ("neither == nor !=", |p| p.constraints = vec!["node.role".into()]),
        ("nothing that a node has", |p| p.spread = vec!["zone".into()]),
        ("per node must be at least 1", |p| p.max_per_node = Some(0)),
        ("both near", |p| (p.near, p.apart) = (vec![name("a")], vec![name("a")])),
        ("64 constraints", |p| p.constraints = vec!["node.id!=n1".into(); 65]),
    ];
    for (text, f) in bad {
        let e = log.no(create_service("x", 1, |s| f(&mut s.placement)));
        assert!(e.message.contains(text), "{e}");
        assert!(!e.hint.is_empty());
    }
}

#[test]
fn a_rebalance_is_asked_for() {
    let mut log = Log::new(0);
    log.ok(service("web", 6, &[]));
    log.ok(Command::AddNode(node(2, Role::Worker)));
    assert_eq!(log.placed("web"), "n1=[(1, 6)]");
    let rebalance = |budget| Command::Rebalance {
        service: name("web"),
        budget,
    };
    let seen = log
        .state
        .clone()
        .preview(&name("web"), &Proposal::Rebalance(2))
        .unwrap();
    assert_eq!((seen.moves.len(), seen.after[&NodeId(2)].len()), (1, 2));
    assert_eq!(log.placed("web"), "n1=[(1, 6)]", "a preview moves nothing");
    assert_eq!(log.ok(rebalance(2)), Applied::Moved(2));
    assert_eq!(log.placed("web"), "n1=[(1, 4)] n2=[(5, 6)]");
    assert_eq!(log.ok(rebalance(9)), Applied::Moved(1));
    let revision = log.state.intent().revision;
    assert_eq!(log.ok(rebalance(9)), Applied::Moved(0));
    assert_eq!(log.state.intent().revision, revision, "nothing changed, nobody is told");
    assert_eq!(
        log.no(Command::Rebalance {
            service: name("no"),
            budget: 1
        })
        .code,
        Code::NotFound
    );
}

#[test]
fn a_preview_changes_nothing_and_is_true() {
    let mut log = Log::new(2);
    let Command::CreateService { spec, .. } = create_service("web", 5, |s| s.placement.max_per_node = Some(1)) else {
        unreachable!()
    };
    let seen = log
        .state
        .clone()
        .preview(&name("web"), &Proposal::Spec(Box::new(spec.clone())))
        .unwrap();
    assert!(seen.before.is_empty() && seen.after.len() == 3);
    log.ok(Command::CreateService {
        name: name("web"),
        spec,
    });
    assert_eq!(*log.state.intent.placements[&name("web")], seen.after);
    assert_eq!(log.service("web").problem, seen.problem);
    assert!(
        log.state
            .clone()
            .preview(&name("web"), &Proposal::Replicas(u32::MAX))
            .is_err()
    );
    let seen = log.state.clone().preview(&name("web"), &Proposal::Replicas(2)).unwrap();
    assert_eq!((seen.after.len(), seen.problem), (2, None));
}

#[test]
fn constraints_follow_a_nodes_role_and_name() {
    // Release 0.4 places nothing after these commands, so neither may a manager beside it.
    for (format, expected) in [
        (model::Release(0, 4), [(1, 0), (1, 0), (1, 0), (1, 0)]),
        (model::Release(0, 5), [(2, 0), (1, 0), (1, 1), (1, 0)]),
    ] {
        let mut log = Log::without_format(1);
        set_format(&mut log, format);
        log.ok(create_service("proxy", 1, |spec| {
            spec.mode = model::spec::Mode::Global;
            spec.placement.constraints = vec!["node.role==manager".into()];
        }));
        log.ok(create_service("db", 1, |spec| {
            spec.placement.constraints = vec!["node.hostname==db".into()]
        }));

        let set_role = |role, rpc: Option<&str>| Command::SetRole {
            node: NodeId(2),
            role,
            rpc: rpc.map(str::to_owned),
        };
        let rename = |hostname: &str| {
            Command::AddNode(NewNode {
                hostname: hostname.into(),
                ..node(2, Role::Worker)
            })
        };
        let commands = [
            set_role(Role::Manager, Some("198.18.0.2:2377")),
            set_role(Role::Worker, None),
            rename("db"),
            rename("other"),
        ];
        for (step, (command, nodes)) in commands.into_iter().zip(expected).enumerate() {
            log.ok(command);
            let placements = &log.state.intent.placements;
            let count = |service| placements.get(&name(service)).map_or(0, |nodes| nodes.len());
            assert_eq!((count("proxy"), count("db")), nodes, "{format}, step {step}");
        }
    }
}

fn mark_down(node: u64) -> Command {
    Command::SetNodeDown {
        node: NodeId(node),
        down: true,
    }
}

#[test]
fn tasks_on_full_nodes_count_for_their_zone_since_format_6() {
    for (minor, after_scaling, after_death) in [(5, 2, 2), (6, 3, 4)] {
        for has_death in [false, true] {
            let mut log = Log::without_format(3);
            set_format(&mut log, model::Release(0, minor));
            for (node, zone) in [(1, "a"), (2, "a"), (3, "b"), (4, "b")] {
                log.ok(set_zone(node, Some(zone)));
            }
            log.ok(create_service("web", if has_death { 2 } else { 1 }, |spec| {
                spec.placement.spread = vec!["node.labels.zone".into()];
                spec.placement.max_per_node = Some(1);
            }));

            let (command, node) = if has_death {
                (mark_down(3), after_death)
            } else {
                (scale("web", 2), after_scaling)
            };
            log.ok(command);
            assert_eq!(log.placed("web"), format!("n1=[(1, 1)] n{node}=[(2, 2)]"), "0.{minor}");
        }
    }
}

#[test]
fn tasks_await_a_dead_node_only_if_its_return_would_place_them_all() {
    let mut log = Log::new(3);
    log.ok(set_zone(2, Some("a")));
    log.ok(create_service("free", 4, |_| {}));
    log.ok(create_service("pinned", 1, |spec| {
        spec.placement.constraints = vec!["node.labels.zone==a".into()]
    }));
    log.ok(create_service("beside", 1, |spec| {
        spec.placement.near = vec![name("pinned")]
    }));
    log.ok(create_service("mistyped", 1, |spec| {
        spec.placement.constraints = vec!["node.labels.zone==x".into()]
    }));
    log.ok(create_service("one-each", 4, |spec| {
        spec.placement.max_per_node = Some(1)
    }));
    log.ok(create_service("too-many", 5, |spec| {
        spec.placement.max_per_node = Some(1)
    }));
    assert!(!log.state.may_await_nodes(&name("too-many")));
    log.ok(mark_down(2));
    log.ok(mark_down(3));

    for (service, count) in [
        ("free", 0),
        ("pinned", 1),
        ("beside", 1),
        ("mistyped", 0),
        ("one-each", 2),
        ("too-many", 0),
    ] {
        let awaited = log.state.clone().awaited_nodes(&name(service));
        assert_eq!(
            (awaited.tasks as usize, awaited.hostnames.len()),
            (count, count),
            "{service}"
        );

        // In the status, all services compete for the nodes at once. These have room for all of them.
        let by_service = log.state.clone().nodes_awaited_by_services();
        assert_eq!(by_service.get(&name(service)).map_or(0, Vec::len), count, "{service}");
    }
}
