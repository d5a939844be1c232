use model::encryption::{DEFAULT_PORT, EncryptionPhase::*, WireguardKey};
use netd_gossip::testing::members;

use super::*;

const SECOND: NodeId = NodeId(2);

/// Two nodes that have completed `phase`.
fn cluster(phase: EncryptionPhase, wanted: bool) -> (Intent, Reports) {
    let (mut intent, _) = members(&["198.18.0.1", "198.18.0.2"]);
    intent.fields.cluster.encryption = wanted;
    intent.fields.cluster.encryption_phase = phase;
    let mut reports = Reports::new();
    for n in [1, 2] {
        let report = EncryptionReport {
            phase,
            port: DEFAULT_PORT,
            registration: Some(Registration {
                public_key: WireguardKey([n; 32]),
                generation: 0,
                underlay_mtu: 1500,
            }),
            ..EncryptionReport::default()
        };
        let patch = register_key(&intent, NodeId(n.into()), &report).unwrap();
        intent.fields.apply(&patch);
        reports.insert(NodeId(n.into()), report);
    }
    (intent, reports)
}

fn next(intent: &Intent, reports: &Reports) -> Option<EncryptionPhase> {
    let mut fields = intent.fields.clone();
    fields.apply(&advance_phase(intent, reports)?);
    Some(fields.cluster.encryption_phase)
}

#[test]
fn a_node_s_report_decides_each_step() {
    type Fault = fn(&mut EncryptionReport);
    let sound: Fault = |_| {};
    let late: Fault = |r| r.phase = Off;
    let old_port: Fault = |r| r.port = 1;
    let no_device: Fault = |r| r.device_problem = Some("no WireGuard".to_owned().into());
    let failed: Fault = |r| r.pass_problem = Some("no VXLAN".to_owned().into());
    let closed: Fault = |r| r.unreached = Some(NodeId(1));
    for (phase, fault, forwards, backwards) in [
        (Off, sound, Some(Prepare), None),
        (Prepare, no_device, None, Some(Off)),
        (Receive, sound, Some(Send), Some(Prepare)),
        (Receive, closed, None, Some(Prepare)),
        (Receive, old_port, None, None),
        (Send, late, None, None),
        (Send, failed, None, None),
        (Send, no_device, None, Some(Receive)),
        (On, sound, None, Some(Send)),
    ] {
        for (wanted, expected) in [(true, forwards), (false, backwards)] {
            let (intent, mut reports) = cluster(phase, wanted);
            fault(reports.get_mut(&SECOND).unwrap());
            assert_eq!(next(&intent, &reports), expected, "{phase}, wanted: {wanted}");
            assert!(
                progress(&intent, &reports)
                    .waits_for
                    .iter()
                    .all(|wait| wait.reason.starts_with("h2"))
            );
        }
    }
}

#[test]
fn a_dead_node_stops_only_the_way_to_on() {
    for (wanted, expected) in [(true, None), (false, Some(Receive))] {
        let (mut intent, mut reports) = cluster(Send, wanted);
        reports.remove(&SECOND);
        assert_eq!(next(&intent, &reports), None);
        intent.nodes.get_mut(&SECOND).unwrap().down = true;
        assert_eq!(next(&intent, &reports), expected);
    }
}

#[test]
fn no_node_registers_the_key_of_another() {
    let (intent, mut reports) = cluster(Prepare, true);
    reports.insert(SECOND, reports[&NodeId(1)].clone());
    assert_eq!(register_key(&intent, SECOND, &reports[&SECOND]), None);
    assert!(
        progress(&intent, &reports).waits_for[0]
            .reason
            .contains("key of another node")
    );
}

#[test]
fn a_network_turns_encryption_on_for_good() {
    let (mut intent, reports) = cluster(Send, false);
    let name: model::Name = "secure".parse().unwrap();
    intent.fields.networks.or_default(name.clone()).encrypted = true;
    assert!(intent.fields.awaits_encryption(&name));
    let patch = advance_phase(&intent, &reports).unwrap();
    intent.fields.apply(&patch);
    assert!(intent.fields.cluster.encryption && !intent.fields.awaits_encryption(&name));
}

#[test]
fn both_tunnels_share_a_port_only_while_one_exists() {
    for (phase, wanted, hint) in [
        (On, true, None),
        (Off, false, None),
        (On, false, Some("encryption=off encryption-port=7947")),
        (Off, true, Some("encryption=on encryption-port=7947")),
        (Send, true, Some("encryption=on encryption-port=7947")),
    ] {
        let (mut intent, _) = cluster(phase, wanted);
        intent.fields.cluster.format = Some(model::format::CURRENT);
        assert!(check_ports(&intent.fields, 4789).is_ok());

        intent.fields.cluster.encryption_port = Some(4789);
        let found = check_ports(&intent.fields, 4789).err().map(|error| error.hint);
        assert_eq!(found, hint.map(|words| format!("netctl cluster update {words}")));
    }
}

/// `words` may have `wireguard`, `vpn` and `loopback`.
fn abilities(words: &str) -> model::TunnelAbilities {
    model::TunnelAbilities {
        has_wireguard: words.contains("wireguard"),
        is_on_named_vpn: words.contains("vpn"),
        is_on_loopback: words.contains("loopback"),
    }
}

#[test]
fn a_waiver_needs_every_node() {
    for (first, second, expected) in [
        ("wireguard", "wireguard", Ok((true, false))),
        ("vpn", "vpn wireguard", Ok((false, true))),
        ("vpn wireguard", "wireguard", Ok((true, false))),
        ("vpn", "wireguard", Err(vec!["n1".to_owned()])),
    ] {
        let mut fields = model::fields::ClusterFields::default();
        fields.format = Some(model::format::CURRENT);
        let decided = encrypt_or_waive(&mut fields, &[("n1", abilities(first)), ("n2", abilities(second))]);
        let found = decided.map(|()| (fields.encryption, fields.encryption_waived));
        assert_eq!(found, expected, "{first}, {second}");
    }
}

#[test]
fn no_host_makes_traffic_plain_without_an_opt_out() {
    for (setting, host, may_join, may_move) in [
        ("off", "", true, true),
        ("on", "wireguard", true, true),
        // A member is never refused for lacking WireGuard: it loses packets, and sends no plain ones.
        ("on", "vpn", false, true),
        ("waived", "vpn", true, true),
        ("waived", "wireguard", false, false),
        ("waived", "", false, false),
    ] {
        let (mut intent, _) = cluster(if setting == "on" { On } else { Off }, setting == "on");
        intent.fields.cluster.encryption_waived = setting == "waived";
        let joins = check_join(&intent, "n3", abilities(host)).is_ok();
        let moves = must_encrypt_before_move(&intent, "n2", abilities(host)).is_ok();
        assert_eq!((joins, moves), (may_join, may_move), "{setting}, {host}");
    }
}
