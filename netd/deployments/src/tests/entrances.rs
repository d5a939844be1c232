//! Changes that give a service other files and a new entrance.

use model::{NodeId, replica_files::RecordedFiles};

use super::parse_spec;
use crate::{EarlyEntrance, PresentTask};

#[test]
fn a_new_entrance_must_not_lead_to_files_that_are_given_up() {
    let name = "db".parse().unwrap();
    // The columns are the stored service, what its task runs, the next specification, and the early entrance.
    for (current, task, next, expected) in [
        ("volume=a", "volume=a", "volume=b port=80:80", Some("port 80/tcp")),
        ("volume=a", "volume=a", "port=80:80", Some("port 80/tcp")),
        (
            "volume=a global",
            "volume=a",
            "volume=b global host-port",
            Some("port 80/tcp"),
        ),
        (
            "volume=a port=80:80",
            "volume=a",
            "volume=b port=81:80",
            Some("port 81/tcp"),
        ),
        (
            "volume=a bound=127.0.0.1:80:80",
            "volume=a",
            "volume=b port=80:80",
            Some("port 80/tcp"),
        ),
        ("volume=a", "volume=a", "volume=b route", Some("route a.test")),
        ("volume=a redirect", "volume=a", "volume=b route", Some("route a.test")),
        ("volume=a api-path", "volume=a", "volume=b route", Some("route a.test")),
        ("volume=a", "volume=a", "volume=b alias=store", Some("alias store")),
        (
            "volume=a",
            "volume=a",
            "volume=a subpath=17 port=80:80",
            Some("port 80/tcp"),
        ),
        (
            "volume=a subpath=16",
            "volume=a subpath=16",
            "volume=a port=80:80",
            None,
        ),
        (
            "bind=/srv/a",
            "bind=/srv/a",
            "read-only=/srv port=80:80",
            Some("port 80/tcp"),
        ),
        ("bind=/srv/a", "bind=/srv/a", "read-only=/srv/a port=80:80", None),
        ("bind=/var/log/a", "bind=/var/log/a", "port=80:80", None),
        ("volume=a", "volume=a", "volume=b front-alias=sql", Some("alias sql")),
        ("bind=/srv/a", "bind=/srv/a", "bind=/srv/a/ port=80:80", None),
        // The mounts have changed in an earlier update, which has not replaced the task yet.
        ("volume=b", "volume=a", "volume=b port=80:80", Some("port 80/tcp")),
        ("volume=b", "volume=b", "volume=b port=80:80", None),
        // That update is undone before it has replaced the task.
        ("volume=b", "volume=a", "volume=a port=80:80", None),
        ("volume=a", "-", "volume=b port=80:80", None),
        ("volume=a", "volume=a", "volume=b port=80:80 replicas=0", None),
        ("", "", "volume=b port=80:80", None),
        ("volume=a port=80:80", "volume=a", "volume=b port=80:90", None),
        (
            "volume=a port=80:80",
            "volume=a",
            "volume=b bound=127.0.0.1:80:80",
            None,
        ),
        ("volume=a route", "volume=a", "volume=b route=staff api-path", None),
        ("volume=a", "volume=a", "volume=b redirect", None),
        ("volume=a alias=store", "volume=a", "volume=b alias=store", None),
    ] {
        let found = EarlyEntrance::find(
            &parse_spec(current).unwrap(),
            &parse_spec(next).unwrap(),
            parse_spec(task).iter().map(|spec| PresentTask { spec, files: &[] }),
            None,
        );

        let refusal = found.map(|early| early.to_refusal(&name, &parse_spec(current).unwrap()).message);
        let context = format!("{current} to {next}, with a task of {task}: {refusal:?}");
        assert_eq!(refusal.is_some(), expected.is_some(), "{context}");
        if let Some((refusal, entrance)) = refusal.zip(expected) {
            assert!(refusal.contains(entrance) && refusal.contains("a, which"), "{context}");
        }
    }
}

#[test]
fn a_mount_that_covers_a_kept_volume_gives_it_up() {
    let mut kept = RecordedFiles::new("/data".to_owned(), "kept".to_owned(), NodeId(1));
    kept.kept_for = Some("postgres".to_owned());
    let files = &[kept];

    for (task, next, is_early) in [
        ("", "volume=b port=80:80", true),
        ("", "volume=kept port=80:80", false),
        ("", "bind=/srv port=80:80", false),
        ("", "port=80:80", false),
        // The record still lists the volume that an earlier update has covered.
        ("volume=b", "volume=b port=80:80", false),
    ] {
        let spec = &parse_spec(task).unwrap();
        let found = EarlyEntrance::find(spec, &parse_spec(next).unwrap(), [PresentTask { spec, files }], None);
        assert_eq!(found.is_some(), is_early, "{task} to {next}");
    }
}

#[test]
fn the_refusal_for_a_dead_node_names_it_and_offers_no_scaling() {
    let mut files = RecordedFiles::new("/data".to_owned(), "a".to_owned(), NodeId(2));
    files.hostname = "n2".to_owned();
    let current = parse_spec("volume=b").unwrap();
    let next = parse_spec("volume=b port=80:80").unwrap();

    let early = EarlyEntrance::find(&current, &next, [], Some(&files)).unwrap();
    let refusal = early.to_refusal(&"db".parse().unwrap(), &current);
    assert!(refusal.message.contains("unreachable node n2"), "{refusal}");
    assert!(
        refusal.hint.starts_with("bring n2 back") && !refusal.hint.contains("scale"),
        "{refusal}"
    );
}
