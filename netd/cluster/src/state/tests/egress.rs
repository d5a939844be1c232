//! The checks of the option `--egress`.

use serde_json::{Value, json};

use super::*;

/// Has the gateway `vpn` on the network `app`, and its user `mail`.
fn log() -> Log {
    let mut log = Log::without_format(0);
    set_format(&mut log, model::Release(0, 5));
    log.ok(network("app", subnet("10.77.0.0/16")));
    let internal = model::NetworkSpec {
        internal: true,
        ..subnet("10.78.0.0/16")
    };
    log.ok(network("closed", internal));
    log.ok(service_from("vpn", json!({"networks": ["app"], "gateway": true})));
    log.ok(service_from("mail", json!({"networks": ["app"], "egress": "vpn"})));
    log
}

fn replace(log: &Log, service: &str, mut json: Value) -> Command {
    json["command"] = json!(["serve"]);
    Command::ReplaceService {
        name: name(service),
        spec: serde_json::from_value(json).unwrap(),
        seen: log.service(service).changed,
    }
}

#[test]
fn a_way_out_that_cannot_work_is_refused() {
    let mut log = log();
    for (network, egress, words) in [
        ("app", "224.0.0.1", "no unicast address"),
        ("app", "10.78.0.9", "lies in the overlay network closed"),
        ("app", "2001:db8::80", "no network with IPv6"),
        ("closed", "192.0.2.80", "only on internal networks"),
        ("app", "vnp", "gateways: vpn"),
        ("app", "mail", "not marked as a gateway"),
        ("closed", "vpn", "share no network"),
        ("app", "new", "circle: new -> new"),
    ] {
        let refusal = log.no(service_from("new", json!({"networks": [network], "egress": egress})));
        assert!(refusal.message.contains(words), "{egress}: {refusal}");
    }

    let on_host = json!({"run": {"image": "mail:1", "host_network": true}, "egress": "192.0.2.80"});
    assert!(
        log.no(service_from("new", on_host))
            .message
            .contains("namespace of the host")
    );
}

#[test]
fn a_gateway_stays_while_it_has_users() {
    let mut log = log();
    for command in [
        Command::RemoveService { name: name("vpn") },
        replace(&log, "vpn", json!({"networks": ["app"]})),
        replace(&log, "vpn", json!({"networks": ["closed"], "gateway": true})),
    ] {
        let refusal = log.no(command);
        assert!(refusal.message.contains("vpn is the way out of mail"), "{refusal}");
    }

    let generation = log.service("mail").generation;
    log.edit("mail", |spec| spec.egress = None);
    assert_eq!(log.service("mail").generation, generation, "the tasks are replaced");
    log.ok(Command::RemoveService { name: name("vpn") });
}

#[test]
fn the_hint_for_a_gateway_in_use_removes_the_label_too() {
    let mut log = log();
    log.ok(service_from("tunnel", json!({"networks": ["app"], "gateway": true})));
    let user = json!({"networks": ["app"], "egress": "tunnel", "labels": {"netd.egress": "tunnel"}});
    log.ok(service_from("scraper", user));

    let refusal = log.no(Command::RemoveService { name: name("tunnel") });
    assert_eq!(
        refusal.hint,
        "netctl service update scraper --egress none --label-rm netd.egress"
    );
}

#[test]
fn the_gateway_of_a_stack_may_come_second() {
    let mut log = log();
    let in_stack = |mut json: Value| {
        json["labels"] = json!({model::STACK_LABEL: "shop"});
        json["networks"] = json!(["app"]);
        json
    };
    log.ok(service_from(
        "shop_app",
        in_stack(json!({"egress": "shop_vpn", "gateway": true})),
    ));

    let unmarked = log.no(service_from("shop_vpn", in_stack(json!({}))));
    assert!(unmarked.message.contains("needs --gateway"), "{unmarked}");
    let circle = log.no(service_from(
        "shop_vpn",
        in_stack(json!({"gateway": true, "egress": "shop_app"})),
    ));
    assert!(circle.message.contains("shop_vpn -> shop_app -> shop_vpn"), "{circle}");
    log.ok(service_from("shop_vpn", in_stack(json!({"gateway": true}))));
}

#[test]
fn the_gateway_of_a_stack_may_go_first() {
    for (minor, users_stack, may_go) in [(6, "shop", true), (6, "blog", false), (5, "shop", false)] {
        let mut log = log();
        set_format(&mut log, model::Release(0, minor));
        let gateway = json!({"networks": ["app"], "gateway": true, "labels": {model::STACK_LABEL: "shop"}});
        let user = json!({"networks": ["app"], "egress": "shop_vpn", "labels": {model::STACK_LABEL: users_stack}});
        log.ok(service_from("shop_vpn", gateway));
        log.ok(service_from("shop_web", user));
        assert!(crate::state::check_gateway_removal(&log.state.intent(), &name("shop_vpn"), false).is_err());

        let removal = Command::RemoveService { name: name("shop_vpn") };
        if may_go {
            log.ok(removal);
            assert!(log.service("shop_web").spec.egress.is_some());
        } else {
            log.no(removal);
        }
    }
}
