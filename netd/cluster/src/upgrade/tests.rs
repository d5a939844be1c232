use std::collections::BTreeMap;

use model::{RowBody, RowKey, TunnelAbilities, api::CallerRole, intent::Role, intent::Service};
use netd_gossip::testing::members;
use serde_json::{Value, json};

use super::*;
use crate::settings;

const WIREGUARD: TunnelAbilities = TunnelAbilities {
    has_wireguard: true,
    is_on_named_vpn: false,
    is_on_loopback: false,
};
const PLAIN: TunnelAbilities = TunnelAbilities {
    has_wireguard: false,
    ..WIREGUARD
};
const VPN: TunnelAbilities = TunnelAbilities {
    is_on_named_vpn: true,
    ..PLAIN
};

/// The command that finishes the upgrade of a cluster without encryption.
pub(crate) fn finish_command(intent: &Intent) -> Command {
    let finish = Finish::plan(intent, &BTreeMap::new(), choices("encryption=off")).unwrap();
    finish.command(intent)
}

fn choices(text: &str) -> BTreeMap<String, String> {
    let pairs = text.split_whitespace().filter_map(|pair| pair.split_once('='));
    pairs.map(|(key, value)| (key.into(), value.into())).collect()
}

/// The manager h1 and the workers h2 and h3, with the settings that `cluster init` of 0.6 has stored.
fn cluster_of_0_6() -> Intent {
    let (mut intent, _) = members(&["198.18.0.1", "198.18.0.2", "198.18.0.3"]);
    intent.nodes.get_mut(&NodeId(1)).unwrap().role = Role::Manager;
    intent.fields.cluster.format = Some(PREVIOUS);
    intent.fields.cluster.worker_access = Some(CallerRole::Operate);
    intent
}

fn nodes_with(tunnels: [TunnelAbilities; 3]) -> BTreeMap<NodeId, Readiness> {
    let readiness = |tunnel| Readiness {
        tunnel,
        ..Readiness::default()
    };
    (1..).map(NodeId).zip(tunnels.map(readiness)).collect()
}

fn finished(intent: &Intent, finish: &Finish) -> Intent {
    finish.check().unwrap();
    finish.outcome(intent)
}

fn setting(intent: &Intent, key: &str) -> String {
    let views = settings::views(intent, intent.fields.cluster.worker_access);
    views.into_iter().find(|view| view.key == key).unwrap().value
}

#[test]
fn finishing_turns_on_each_protection_that_the_operator_does_not_decline() {
    let keys = ["volumes", "worker-access", "encryption", "site-update-order"];
    for (chosen, expected) in [
        ("", "stay read on start-first"),
        ("volumes=move", "move read on start-first"),
        ("worker-access=operate encryption=off", "stay operate off start-first"),
        ("site-update-order=stop-first", "stay read on stop-first"),
    ] {
        let intent = cluster_of_0_6();
        let finish = Finish::plan(&intent, &nodes_with([WIREGUARD; 3]), choices(chosen)).unwrap();
        let after = finished(&intent, &finish);
        assert_eq!(keys.map(|key| setting(&after, key)).join(" "), expected, "{chosen}");
        assert!(after.fields.cluster.strict_protection && format::of(&after) == CURRENT);
        assert_eq!(after.fields.encryption_port(), 7947);

        let repeat = Finish::plan(&after, &BTreeMap::new(), BTreeMap::new()).unwrap();
        assert_eq!(
            finished(&after, &repeat).fields,
            after.fields,
            "a repeat after {chosen}"
        );
    }
    assert!(Finish::plan(&cluster_of_0_6(), &BTreeMap::new(), choices("autolock=true")).is_err());
}

#[test]
fn a_node_without_wireguard_stops_the_finish_unless_the_cluster_needs_none() {
    for (tunnels, chosen, expected) in [
        ([WIREGUARD, PLAIN, VPN], "", Err("h2, h3")),
        ([WIREGUARD, PLAIN, VPN], "encryption=off", Ok("off")),
        ([VPN; 3], "", Ok("waived")),
        ([VPN; 3], "encryption=on", Err("h1, h2, h3")),
    ] {
        let intent = cluster_of_0_6();
        let finish = Finish::plan(&intent, &nodes_with(tunnels), choices(chosen)).unwrap();
        match expected {
            Ok(value) => assert_eq!(setting(&finished(&intent, &finish), "encryption"), value),
            Err(hosts) => {
                let refusal = finish.check().unwrap_err();
                assert!(refusal.message.ends_with(hosts), "{refusal}");
                assert!(refusal.hint.ends_with("--finish --set encryption=off"), "{refusal}");
            }
        }
    }
}

#[test]
fn a_worker_keeps_the_access_that_its_endpoints_need_and_gains_none() {
    let mut nodes = nodes_with([WIREGUARD; 3]);
    for id in [1, 3] {
        nodes.get_mut(&NodeId(id)).unwrap().needs_operate_for = Some("another runner".into());
    }
    for (access_before, is_h3_confined) in [(CallerRole::Operate, false), (CallerRole::Read, true)] {
        let mut intent = cluster_of_0_6();
        intent.fields.cluster.worker_access = Some(access_before);
        let finish = Finish::plan(&intent, &nodes, BTreeMap::new()).unwrap();
        let after = finished(&intent, &finish);
        assert!(after.is_confined(NodeId(2)) && after.fields.node(NodeId(1)).access.is_none());
        assert_eq!(after.is_confined(NodeId(3)), is_h3_confined);
    }
}

#[test]
fn existing_sites_keep_their_order() {
    let site = |mut spec: Value| {
        spec["https"] = json!({"shop.test": {"port": 80}});
        Service {
            spec: serde_json::from_value(spec).unwrap(),
            ..Service::default()
        }
    };
    for (spec, chosen, expected) in [
        (json!({}), "", "stop-first"),
        (json!({}), "site-update-order=start-first", "start-first"),
        (json!({"update": {"order": "start-first"}}), "", "start-first"),
        (json!({"update_stops_first": true}), "", "start-first"),
    ] {
        let mut intent = cluster_of_0_6();
        intent.services.insert("web".parse().unwrap(), site(spec.clone()));
        let finish = Finish::plan(&intent, &nodes_with([WIREGUARD; 3]), choices(chosen)).unwrap();
        let after = finished(&intent, &finish);
        assert_eq!(setting(&after, "site-update-order"), expected, "{spec} {chosen}");
    }
}

#[test]
fn only_an_unfinished_upgrade_names_missing_protections() {
    let missing = |intent: &Intent| view(intent, &Facts::default(), NodeId(1)).missing_protections;
    let mut intent = cluster_of_0_6();
    assert_eq!(missing(&intent).len(), 3);

    let declined = choices("volumes=move encryption=off");
    let finish = Finish::plan(&intent, &nodes_with([PLAIN; 3]), declined).unwrap();
    assert!(missing(&finished(&intent, &finish)).is_empty());

    settings::safe_defaults(&mut intent.fields.cluster);
    assert_eq!(missing(&intent), ["netd does not encrypt the traffic between nodes"]);
}

#[test]
fn the_upgrade_waits_for_each_older_or_silent_node() {
    for (version, health, waits_for) in [
        ("0.7.0", NodeHealth::Ready, None),
        ("1.0.0-rc1", NodeHealth::Ready, None),
        ("0.6.9", NodeHealth::Ready, Some("h2 runs 0.6.9")),
        ("new", NodeHealth::Ready, Some("h2 runs new")),
        ("0.7.0", NodeHealth::DaemonDown, Some("h2 does not answer")),
        ("0.7.0", NodeHealth::Unknown, Some("h2 does not answer")),
    ] {
        let (intent, mut facts) = members(&["198.18.0.1", "198.18.0.2"]);
        let rows = facts.rows.get_mut(&NodeId(2)).unwrap();
        if let RowBody::Node(row) = &mut rows.get_mut(&RowKey::Node).unwrap().body {
            row.version = version.into();
        }
        facts.health.insert(NodeId(2), health);
        assert_eq!(view(&intent, &facts, NodeId(1)).waits_for, waits_for.as_slice());
    }
}

#[test]
fn an_older_node_is_refused_with_the_release_that_it_needs() {
    for (format, version, needed) in [
        (None, Some("0.6.0"), None),
        (None, Some("0.5.0"), Some("0.6")),
        (None, None, Some("0.6")),
        (Some(Release(0, 5)), Some("0.6.0"), None),
        (Some(Release(0, 5)), Some("0.5.0"), Some("0.6")),
        (Some(PREVIOUS), Some("0.6.0"), None),
        (Some(CURRENT), Some("0.5.0"), Some("0.7")),
        (Some(CURRENT), Some("0.6.0"), Some("0.7")),
        (Some(CURRENT), Some("0.7.0"), None),
    ] {
        let mut intent = Intent::default();
        intent.fields.cluster.format = format;
        let hint = admit(&intent, "h2", version).err().map(|refusal| refusal.hint);
        let expected = needed.map(|needed| format!("upgrade netd on h2 to {needed}"));
        assert_eq!(
            hint.as_ref().and_then(|hint| hint.split(';').next()),
            expected.as_deref()
        );
    }
}

#[test]
fn a_leader_on_hold_changes_only_the_format_and_the_nodes() {
    let mut intent = cluster_of_0_6();
    let removal = Command::RemoveNode { node: NodeId(2) };
    let conditional_removal = Command::IfMatch {
        tags: Vec::new(),
        command: Box::new(removal.clone()),
    };
    let demotion = Command::SetRole {
        node: NodeId(2),
        role: Role::Worker,
        rpc: None,
    };
    let others = [
        Command::UpdateSettings(Vec::new()),
        Command::SetNodeDown {
            node: NodeId(2),
            down: true,
        },
        Command::SetFields {
            patch: crate::nat::mark_behind_nat(NodeId(2)),
            command: None,
        },
    ];

    for (revision, format, is_held) in [
        (0, None, false),
        (9, None, true),
        (9, Some(Release(0, 5)), true),
        (9, Some(PREVIOUS), false),
        (9, Some(CURRENT), false),
    ] {
        (intent.revision, intent.fields.cluster.format) = (revision, format);
        assert_eq!(view(&intent, &Facts::default(), NodeId(1)).on_hold, is_held);

        let end_of_hold = end_of_hold::command(&intent, BTreeMap::new());
        for command in [&removal, &conditional_removal, &demotion, &end_of_hold] {
            assert!(check_hold(&intent, command).is_ok(), "{command:?} in {format:?}");
        }
        for command in &others {
            let hint = check_hold(&intent, command).err().map(|refusal| refusal.hint);
            assert_eq!(
                hint.as_deref(),
                is_held.then_some(FINISH_COMMAND),
                "{command:?} in {format:?}"
            );
        }
    }
}

#[test]
fn the_hold_ends_only_if_every_node_can_read_the_previous_format() {
    for (release, obstacle) in [
        (Some("0.7"), None),
        (Some("0.6"), None),
        (Some("0.5"), Some("h2 runs 0.5")),
        (None, Some("h2 does not answer (silent)")),
    ] {
        let answer = release
            .ok_or(ApiError::new(Code::Unavailable, "silent", ""))
            .map(|release| {
                let mut view = UpgradeView::default();
                view.release = release.to_owned();
                view
            });
        let refusal = check_end_of_hold(&cluster_of_0_6(), [(NodeId(2), answer)].into()).err();
        let expected = obstacle.map(|obstacle| format!("the upgrade to 0.6 cannot be finished: {obstacle}"));
        assert_eq!(refusal.map(|refusal| refusal.message), expected);
    }
}

#[test]
fn the_current_release_is_the_version_of_the_packages() {
    assert_eq!(Release::read(env!("CARGO_PKG_VERSION")), Some(CURRENT));
}

#[test]
fn only_clients_from_before_the_previous_release_are_refused() {
    for (header, value, is_admitted) in [
        ("user-agent", "netd-client/0.5.0", false),
        ("netd-client-release", "0.5", false),
        ("netd-older-client", "0.2", false),
        ("user-agent", "netd-client/0.6.0", true),
        ("user-agent", "netd-client/0.7.0", true),
        ("user-agent", "curl/0.1", true),
    ] {
        let outcome = admit_client(|name| (name == header).then_some(value));
        assert_eq!(outcome.is_ok(), is_admitted, "{header}: {value}");
    }
}
