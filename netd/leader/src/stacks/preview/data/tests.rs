use model::{intent::Service, register::VolumeRecord};

use super::*;

/// Services, each with the nodes of its slots in their order.
type Layout<'a> = &'a [(&'a str, &'a [u64])];

/// Builds a state in which all services write to `volume`.
fn state(volume: &str, layout: Layout<'_>) -> Intent {
    let (mut intent, _) = netd_gossip::testing::members(&["198.18.0.1", "198.18.0.2"]);
    for (name, nodes) in layout {
        let mount = serde_json::json!({"type": "volume", "source": volume, "target": "/data"});
        let spec = serde_json::json!({"replicas": nodes.len(), "run": {"mounts": [mount]}});
        let service = Service {
            spec: serde_json::from_value(spec).unwrap(),
            ..Service::default()
        };

        let mut slots = BTreeMap::<NodeId, Vec<u32>>::new();
        for (slot, node) in (1..).zip(*nodes) {
            slots.entry(NodeId(*node)).or_default().push(slot);
        }
        let placed = Placed::from_iter(slots.into_iter().map(|(node, slots)| (node, SlotSet::from_iter(slots))));

        let name: Name = name.parse().unwrap();
        intent.services.insert(name.clone(), service);
        intent.placements.insert(name, placed.into());
    }
    intent
}

/// Builds a state in which all services write to `rows`, of which the register has a copy on h1.
fn state_with_copy(copy_state: CopyState, layout: Layout<'_>) -> Intent {
    let mut copy = VolumeCopy::default();
    copy.state = copy_state;
    let mut record = VolumeRecord::default();
    record.copies.insert(NodeId(1), copy);

    let mut intent = state("rows", layout);
    intent.fields.cluster.register.volumes.insert("rows".to_owned(), record);
    intent
}

/// Returns each move as `SOURCE SERVICE FROM>TO`, joined by commas.
fn moves(before: &Intent, after: &Intent) -> String {
    let changed = before.services.keys().chain(after.services.keys()).collect();
    let mut lines = Vec::new();
    for data in describe_data(before, after, &changed) {
        for WriterMove { service, from, to } in data.moves {
            let [from, to] = [from, to].map(|hosts| Vec::from_iter(hosts).join("+"));
            lines.push(format!("{} {service} {from}>{to}", data.source));
        }
    }
    lines.join(", ")
}

#[test]
fn only_a_slot_that_changes_its_host_leaves_data_behind() {
    let db: Layout<'_> = &[("db", &[1])];
    let replicas: Layout<'_> = &[("db", &[1, 2])];
    let db_and_app: Layout<'_> = &[("db", &[1]), ("app", &[1])];
    let cases: [(&str, Layout<'_>, Layout<'_>, &str); 15] = [
        ("a new constraint", db, &[("db", &[2])], "rows db h1>h2"),
        ("a rename elsewhere", db, &[("pg", &[2])], "rows pg h1>h2"),
        ("a rename in place", db, &[("pg", &[1])], ""),
        ("more replicas", db, replicas, ""),
        ("fewer replicas", replicas, db, ""),
        ("replicas trade places", replicas, &[("db", &[2, 1])], ""),
        ("replicas gather", replicas, &[("db", &[2, 2])], "rows db h1>h2"),
        (
            "another stays",
            db_and_app,
            &[("db", &[2]), ("app", &[1])],
            "rows db h1>h2",
        ),
        ("another is pruned", &[("db", &[1]), ("app", &[2])], db, ""),
        ("another is added", db, &[("db", &[1]), ("app", &[2])], ""),
        ("a rename, and another", db, &[("pg", &[1]), ("app", &[2])], ""),
        (
            "two renames",
            &[("a", &[1]), ("b", &[2])],
            &[("c", &[1]), ("d", &[2])],
            "",
        ),
        ("a move to the files", &[("db", &[2])], db, ""),
        ("a return to the files", &[], db, ""),
        ("a return elsewhere", &[], &[("db", &[2])], "rows db h1>h2"),
    ];
    for (case, before, after, expected) in cases {
        let [before, after] = [before, after].map(|layout| state_with_copy(CopyState::Current, layout));
        assert_eq!(moves(&before, &after), expected, "{case}");
    }
}

#[test]
fn a_slot_leaves_only_its_own_volume_behind() {
    let before = state("rows-{{.Task.Slot}}", &[("db", &[1, 2])]);
    let gathered = state("rows-{{.Task.Slot}}", &[("db", &[2, 2])]);
    assert_eq!(moves(&before, &gathered), "rows-1 db h1>h2");

    let traded = state("rows-{{.Task.Slot}}", &[("db", &[2, 1])]);
    assert_eq!(moves(&before, &traded), "rows-1 db h1>h2, rows-2 db h2>h1");
}

#[test]
fn slots_are_followed_whatever_their_numbers() {
    // Scaling leaves gaps, and the slot of a global service has the number of its node.
    let with_slot = |volume, node, slot| {
        let mut intent = state(volume, &[("db", &[node])]);
        let placed = Placed::from([(NodeId(node), SlotSet::from_iter([slot]))]);
        intent.placements.insert("db".parse().unwrap(), placed.into());
        intent
    };
    assert_eq!(
        moves(&with_slot("rows", 1, 1), &with_slot("rows", 2, 2)),
        "rows db h1>h2"
    );

    let own = "rows-{{.Task.Slot}}";
    assert_eq!(moves(&with_slot(own, 1, 3), &with_slot(own, 2, 3)), "rows-3 db h1>h2");
}

#[test]
fn a_writer_without_tasks_leaves_its_own_copy_behind() {
    let mut own_copy = VolumeCopy::default();
    own_copy.users.insert("db".parse().unwrap(), BTreeSet::from([1]));
    let mut record = VolumeRecord::default();
    record.copies = [(NodeId(1), own_copy), (NodeId(2), VolumeCopy::default())].into();

    let others: [Layout<'_>; 2] = [&[], &[("app", &[2])]];
    for other in others {
        let mut before = state("rows", &[other, &[("db", &[])]].concat());
        let volumes = &mut before.fields.cluster.register.volumes;
        volumes.insert("rows".to_owned(), record.clone());

        let after = state("rows", &[other, &[("db", &[2])]].concat());
        assert_eq!(moves(&before, &after), "rows db h1>h2", "beside {other:?}");
    }
}

#[test]
fn a_new_writer_inherits_only_the_copy_of_one_that_leaves() {
    let mut before = state_with_copy(CopyState::Current, &[("db", &[]), ("backup", &[])]);
    let record = before.fields.cluster.register.volumes.get_mut("rows").unwrap();
    let copy = record.copies.get_mut(&NodeId(1)).unwrap();
    for user in ["db", "backup"] {
        copy.users.insert(user.parse().unwrap(), BTreeSet::from([1]));
    }

    let added = state("rows", &[("db", &[1]), ("backup", &[1]), ("app", &[2])]);
    assert_eq!(moves(&before, &added), "");

    let renamed = state("rows", &[("pg", &[2]), ("backup", &[1])]);
    assert_eq!(moves(&before, &renamed), "rows pg h1>h2");

    let mut replaced = state("rows", &[("pg", &[2])]);
    replaced.services.insert("db".parse().unwrap(), Service::default());
    assert_eq!(
        moves(&before, &replaced),
        "rows pg h1>h2",
        "db stays, without the volume"
    );
}

#[test]
fn an_abandoned_copy_on_the_new_host_hides_no_move() {
    let mut before = state_with_copy(CopyState::Current, &[]);
    let record = before.fields.cluster.register.volumes.get_mut("rows").unwrap();
    record.copies.insert(NodeId(2), VolumeCopy::default());

    assert_eq!(moves(&before, &state("rows", &[("pg", &[2])])), "rows pg h1>h2");
}

#[test]
fn a_volume_that_is_named_after_its_node_is_left_behind() {
    let volume = "rows-{{.Node.Hostname}}";
    let before = state(volume, &[("db", &[1])]);
    let after = state(volume, &[("db", &[2])]);
    assert_eq!(moves(&before, &after), format!("{volume} db h1>h2"));
}

#[test]
fn files_on_shared_storage_are_not_left_behind() {
    let before = state_with_copy(CopyState::Unbound, &[("db", &[1])]);
    let after = state_with_copy(CopyState::Unbound, &[("db", &[2])]);
    assert_eq!(moves(&before, &after), "");
}
