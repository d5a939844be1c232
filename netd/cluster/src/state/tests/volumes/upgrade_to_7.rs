//! Finishing the upgrade to format 7, from which `stay` means all rules for all data.

use model::Release;

use super::*;
use crate::volumes::{UnnamedUse, Use};

fn cluster_of_format_6(workers: u8, volumes: &str) -> Log {
    let mut log = Log::without_format(workers);
    set_format(&mut log, Release(0, 6));
    if volumes != "move" {
        log.ok(setting(&log, "volumes", volumes));
    }
    log
}

/// Records what n2 reports of `db.1`, as the leader does before it finishes the upgrade.
fn record_inventory(log: &mut Log, sources: &[&str]) {
    let unnamed = sources.is_empty().then(|| UnnamedUse {
        service: name("db"),
        slot: 1,
        target: "/data".into(),
        volume: "0f".repeat(32),
    });
    let binds = sources
        .iter()
        .filter(|source| volumes::is_bind(source))
        .map(|path| Use {
            service: name("db"),
            slot: 1,
            volume: (*path).to_owned(),
            writes: true,
        });
    log.ok(Command::Volumes(VolumeChange::Inventory {
        node: N2,
        unnamed: Vec::from_iter(unnamed),
        binds: binds.collect(),
        unbound: BTreeSet::new(),
    }));
}

#[test]
fn a_running_task_keeps_its_place_and_then_stays_with_its_data() {
    // Without sources, the data is in a volume of the image.
    for (sources, obstacle) in [
        (&["data"][..], "its volume data and is down"),
        (&["/srv/db"], "its folder /srv/db and is down"),
        (&[], "its unnamed volume at /data and is down"),
    ] {
        for (of_cluster, of_service, chosen, stays) in [
            ("move", json!({}), "stay", true),
            ("stay", json!({}), "stay", true),
            ("stay-all", json!({}), "stay", true),
            ("move", json!({"volumes": "stay"}), "move", true),
            ("move", json!({}), "move", false),
            ("move", json!({"volumes": "move"}), "stay", false),
        ] {
            let case = format!("{sources:?} of {of_service}, from {of_cluster} to {chosen}");
            let mut log = cluster_of_format_6(2, of_cluster);
            log.ok(down(N1, true));
            log.ok(mounting("db", sources, of_service));
            survey(&mut log);
            log.ok(down(N1, false));
            let before = log.service("db").clone();

            if stays {
                record_inventory(&mut log, sources);
            }
            edit_cluster(&mut log, |fields| set_format_7(fields, chosen));
            assert_eq!(*log.service("db"), before, "{case}");
            assert_eq!(runs_on(&log), [N2], "{case}");

            log.ok(down(N2, true));
            assert_eq!(node_of(&log, "db", 1).is_none(), stays, "{case}");
            if stays {
                assert_waits(&log, &format!("{obstacle}; it starts when that node is back"));
                log.ok(down(N2, false));
                assert_eq!(runs_on(&log), [N2], "{case}");
            }
        }
    }
}

#[test]
fn a_cache_learns_of_the_label_after_the_safe_remedy() {
    let mut log = written_on_n2(mounting("db", &[], json!({})));
    edit_cluster(&mut log, |fields| set_format_7(fields, "stay"));
    record_inventory(&mut log, &[]);

    log.ok(availability(N2, Availability::Drain));
    assert_waits(
        &log,
        "netctl node activate host2; if that is only a cache, add the label netd.volumes=move, or run: netctl service",
    );
}

#[test]
fn the_setting_has_two_values_from_format_7_on() {
    for (format, value, shown) in [
        (6, "stay", "stay"),
        (6, "stay-all", "stay-all"),
        (7, "stay", "stay"),
        (7, "stay-all", "stay"),
        (7, "move", "move"),
    ] {
        let mut fields = ClusterFields::default();
        fields.format = Some(Release(0, format));
        let change = SettingsChange::parse([("volumes".into(), value.into())].into(), &fields).unwrap();
        assert_eq!(
            change.show(),
            [format!("volumes={shown}")],
            "{value} in format {format}"
        );
    }
}

/// The notices of an upgrade to the policy `chosen`. The image of a service `cache` has a volume at `/data`.
fn notices(log: &Log, chosen: &str) -> Vec<String> {
    let mut fields = ClusterFields::clone(&log.state.intent.fields.cluster);
    set_format_7(&mut fields, chosen);
    let unnamed = [(name("cache"), ["/data".to_owned()].into())].into();
    upgrade::data_notices(&log.state.intent, &fields, &unnamed)
}

#[test]
fn the_upgrade_lists_each_service_that_will_notice() {
    const WAITS: &str = "wait for the node with";
    const KEEPS: &str = "keep its unnamed volume at /data";
    const STOPS_FIRST: &str = "updated stop-first";

    let start_first = || json!({"update": {"order": "start-first"}});
    for (before, chosen, service, sources, spec, expected) in [
        ("move", "stay", "db", &["data"][..], json!({}), &[WAITS][..]),
        ("move", "stay", "db", &["/srv/db"], json!({}), &[WAITS]),
        ("move", "stay", "db", &["data"], start_first(), &[WAITS, STOPS_FIRST]),
        ("move", "stay", "db", &["data"], json!({"volumes": "move"}), &[]),
        ("move", "stay", "db", &["data"], json!({"mode": "global"}), &[]),
        ("move", "stay", "web", &[], start_first(), &[]),
        ("move", "stay", "web", &["/var/run/docker.sock"], start_first(), &[]),
        ("move", "stay", "cache", &[], json!({}), &[WAITS, KEEPS]),
        (
            "move",
            "stay",
            "cache",
            &[],
            start_first(),
            &[WAITS, KEEPS, STOPS_FIRST],
        ),
        ("move", "stay", "cache", &[], json!({"mode": "global"}), &[KEEPS]),
        ("move", "stay", "cache", &[], json!({"job": {}}), &[]),
        ("move", "move", "db", &["data"], start_first(), &[]),
        (
            "move",
            "move",
            "cache",
            &[],
            json!({"volumes": "stay"}),
            &[WAITS, KEEPS],
        ),
        ("stay", "stay", "db", &["data"], start_first(), &[]),
        ("stay", "stay", "db", &["/srv/db"], json!({}), &[WAITS]),
        ("stay-all", "stay", "cache", &["/srv/db"], json!({}), &[]),
    ] {
        let case = format!("{service} {sources:?} {spec}, from {before} to {chosen}");
        let mut log = cluster_of_format_6(0, before);
        log.ok(mounting(service, sources, spec));

        let lines = notices(&log, chosen);
        assert_eq!(lines.len(), usize::from(!expected.is_empty()), "{case}: {lines:?}");
        for line in lines {
            let mut effects = vec![WAITS, KEEPS, STOPS_FIRST];
            effects.retain(|effect| line.contains(effect));
            assert_eq!(effects, expected, "{case}: {line}");
            assert!(
                line.starts_with(service) && line.ends_with("netd.volumes=move"),
                "{line}"
            );
        }
    }
}

#[test]
fn the_upgrade_lists_the_writers_that_a_rule_will_separate() {
    let in_stack = |stack: &str| json!({"labels": {model::STACK_LABEL: stack}, "env": {"STACK": stack}});
    for (before, chosen, first, second, is_listed) in [
        ("move", "stay", json!({}), json!({}), true),
        ("move", "move", json!({}), json!({}), false),
        ("move", "stay", json!({}), json!({"env": {"ROLE": "worker"}}), false),
        (
            "move",
            "stay",
            json!({}),
            json!({"labels": {"netd.share-data": "true"}}),
            false,
        ),
        // These twins wait for each other already.
        ("stay-all", "stay", json!({}), json!({}), false),
        ("stay-all", "stay", in_stack("shop"), in_stack("staging"), true),
    ] {
        let case = format!("{first} and {second}, from {before} to {chosen}");
        let mut log = cluster_of_format_6(0, before);
        log.ok(mounting("db", &["data"], first));
        log.ok(mounting("pg", &["data"], second));

        let mut lines = notices(&log, chosen);
        lines.retain(|line| line.ends_with("netd.share-data=true"));
        assert_eq!(lines.len(), if is_listed { 2 } else { 0 }, "{case}: {lines:?}");
        if is_listed {
            assert!(
                lines[0].contains("while pg writes") && lines[1].contains("while db writes"),
                "{lines:?}"
            );
        }
    }
}
