//! Checks that the fixture of the current format has everything that this format adds. These tests need no cluster.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use model::{
    Intent, fields::FieldSet, format::CURRENT, new_ports::NewPorts, register::Writers, replica_files::ReplicaFiles,
};
use serde_json::json;

use super::fixture::parse_intent;

/// Lists the named fields of `T`, without the `example` of debug builds.
pub(crate) fn list_field_names<T: FieldSet>() -> Vec<String> {
    let names = T::FIELDS.iter().map(|field| field.name);
    names.filter(|name| *name != "example").map(str::to_owned).collect()
}

/// Lists the fields of `T` that the current format adds, and that none of `objects` sets.
fn find_unset_fields<'a, T: FieldSet>(objects: impl Iterator<Item = &'a T>) -> anyhow::Result<Vec<String>> {
    let mut set = BTreeSet::new();
    for object in objects {
        // The JSON has only the fields that are set.
        let json = serde_json::to_value(object)?;
        set.extend(json.as_object().context("the fields are no object")?.keys().cloned());
    }

    let mut names = list_field_names::<T>();
    names.retain(|name| T::since(name) == Some(CURRENT) && !set.contains(name));
    Ok(names)
}

/// Reads a file of the state directory in one of the current fixture's archives.
fn read_archived_file(archive: &str, file: &str) -> anyhow::Result<String> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("formats/{}/{archive}", CURRENT.1));
    let output = Command::new("tar")
        .arg("-xzOf")
        .arg(&path)
        .arg(format!("state/{file}"))
        .output()
        .context("running tar")?;
    ensure!(
        output.status.success(),
        "{}: {}",
        path.display(),
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

fn read_archived_intent(archive: &str) -> anyhow::Result<Intent> {
    let snapshot = read_archived_file(archive, "intent.json")?;
    // The file does not exist before the first change.
    let changes = read_archived_file(archive, "intent-changes.json").unwrap_or_default();
    parse_intent(&snapshot, &changes)
}

#[test]
fn the_current_fixture_sets_every_new_named_field() {
    // Only a restored cluster has the fields of a recovery, only one that does not encrypt has the waiver, and only an
    // upgraded one has open paths.
    let intents = ["state.tar.gz", "restored.tar.gz", "loopback.tar.gz", "upgraded.tar.gz"]
        .map(|archive| read_archived_intent(archive).unwrap());
    let clusters = intents.iter().map(|intent| &*intent.fields.cluster);
    let networks = intents.iter().flat_map(|intent| intent.fields.networks.values());
    let nodes = intents.iter().flat_map(|intent| intent.fields.nodes.values());
    let services = intents.iter().flat_map(|intent| intent.services.values());

    let mut unset = find_unset_fields(clusters).unwrap();
    unset.extend(find_unset_fields(networks).unwrap());
    unset.extend(find_unset_fields(nodes).unwrap());
    unset.extend(find_unset_fields(services.map(|service| &service.spec)).unwrap());
    // These are set only for a while. `records_that_the_fixture_lacks_keep_their_stored_form` stands in.
    unset.retain(|name| !["new_ports", "begun_moves", "moves_after_failures"].contains(&name.as_str()));
    assert!(
        unset.is_empty(),
        "the fixture lacks {unset:?}; set them in stored_formats/fields.rs, and write it again (docs/design/state.md)"
    );
}

/// Most members and states of this record arise only from lost disks and held updates, some of them only for a moment.
/// The fixture has none of those, so this text stands in for it.
#[test]
fn a_full_record_of_replica_files_keeps_its_stored_form() {
    for state in [
        "placed",
        "current",
        "orphaned",
        "left",
        "released",
        "shared",
        "unmounted",
    ] {
        let stored = json!({
            "stack": "shop", "service": "shop_db", "slot": 1,
            "files": [{
                "target": "/data", "source": "rows", "subpath": "16", "node": 1, "hostname": "n1", "state": state, "revision": 7,
                "directory": {"inode": 8, "born_ns": 9}, "is_global": true, "kept_for": "postgres",
                "was_replaced": true, "is_unwitnessed": true, "was_lent": true,
            }],
            "mount_change": {"former_generation": 6, "rival": "shop_old"},
        });
        let record: ReplicaFiles = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(serde_json::to_value(&record).unwrap(), stored);
    }
}

#[test]
fn records_that_the_fixture_lacks_keep_their_stored_form() {
    let ports = json!([{"first": 80, "last": 81, "proto": "tcp", "mode": "ingress", "on": ""}]);
    let stored = json!({"revision": 7, "ports": ports});
    let new_ports: NewPorts = serde_json::from_value(stored.clone()).unwrap();
    assert_eq!(serde_json::to_value(&new_ports).unwrap(), stored);

    let stored = json!({
        "begun_moves": {"web": {"1": [[2, 3]]}},
        "moves_after_failures": {"web": {"2": {"generation": 7, "to": 1, "attempts": 3, "at_ms": 9}}},
    });
    let moves: model::fields::ClusterFields = serde_json::from_value(stored.clone()).unwrap();
    assert_eq!(serde_json::to_value(&moves).unwrap(), stored);

    let stored = json!({
        "holders": {"1": [1]}, "outlives_ms": u64::MAX, "fences": {}, "sources": ["rows"], "turns": {"rows/16": {"1": 7}},
    });
    let writers: Writers = serde_json::from_value(stored.clone()).unwrap();
    assert_eq!(serde_json::to_value(&writers).unwrap(), stored);
}
