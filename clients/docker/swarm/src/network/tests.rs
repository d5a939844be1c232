use model::{Meta, api::NetworkInfo, intent::Network};
use serde_json::json;

use super::*;

fn stored(Creation { name, spec, .. }: Creation) -> NetworkInfo {
    NetworkInfo {
        name,
        network: Network {
            vni: spec.vni.unwrap(),
            subnet: spec.subnet.unwrap(),
            subnet6: spec.subnet6,
            further_subnets: spec.further_subnets,
            internal: spec.internal,
            mtu: spec.mtu,
        },
        meta: Meta {
            id: "k".repeat(25),
            ..Meta::default()
        },
        labels: spec.labels,
        annotations: spec.annotations,
    }
}

#[test]
fn every_field_comes_back() {
    let body = json!({
        "Name": "Shop_back", "Driver": "overlay", "Internal": true, "Attachable": false, "EnableIPv6": true,
        "Labels": {"a": "b"},
        "Options": {"encrypted": "", annotation::MTU_OPTION: "1400", annotation::VNI_OPTION: "77"},
        "IPAM": {"Driver": "default", "Options": {"x": "y"}, "Config": [
            {"Subnet": "10.9.0.0/24", "IPRange": "10.9.0.128/25", "Gateway": "10.9.0.1"},
            {"Subnet": "fd09::/64", "Gateway": "fd09::1"},
        ]},
    });
    let creation = from_docker(&body).unwrap();
    assert_eq!((creation.name.as_str(), creation.spec.mtu), ("shop_back", Some(1400)));
    assert!(creation.spec.encrypted);
    let ipam = json!({"ip_ranges": ["10.9.0.128/25"], "gateways": ["10.9.0.1", "fd09::1"]});
    assert_eq!(json!(creation.spec.ipam), ipam);
    let answer = to_docker(&stored(creation));
    for (key, value) in body.as_object().unwrap() {
        assert_eq!(&answer[key], value, "{key}");
    }
    assert_eq!(
        from_docker(&answer).unwrap().spec.vni,
        None,
        "an import takes a free VNI"
    );
}

#[test]
fn several_subnets_come_back_and_give_their_own_prefixes() {
    let pools = json!([
        {"Subnet": "10.9.0.0/24", "Gateway": "10.9.0.1"},
        {"Subnet": "10.8.0.0/26", "Gateway": "10.8.0.1"},
    ]);
    let body = json!({"Name": "a", "Options": {annotation::VNI_OPTION: "77,78"}, "IPAM": {"Config": pools}});
    let info = stored(from_docker(&body).unwrap());
    assert_eq!(info.network.vni.get(), 77);
    assert_eq!(to_docker(&info)["IPAM"]["Config"], pools);
    assert_eq!(answer::addresses(&info, "10.8.0.5".parse().ok(), None), ["10.8.0.5/26"]);
}

#[test]
fn refusals_name_the_value() {
    let pools = |pools| json!({"name": "a", "ipam": {"config": pools}});
    for (body, status, text) in [
        (json!({}), 400, "name is empty"),
        (json!({"Name": "Default"}), 403, "pre-defined"),
        (json!({"Name": "ingress"}), 409, "--ingress"),
        (
            json!({"Name": "a", "Ingress": true, "Attachable": true}),
            400,
            "attachable",
        ),
        (
            json!({"Name": "a", "Scope": "swarm", "Ingress": true}),
            403,
            "global scope",
        ),
        (json!({"Name": "a", "Scope": "swarm", "Driver": "host"}), 403, "host"),
        (
            json!({"Name": "a", "Scope": "swarm", "EnableIPv6": true, "ConfigFrom": {"Network": "b"}}),
            403,
            "configuration network",
        ),
        (
            json!({"Name": "a", "Driver": "macvlan"}),
            400,
            "-d macvlan --scope swarm",
        ),
        (
            json!({"Name": "a", "Options": {annotation::MTU_OPTION: "70000"}}),
            400,
            "70000",
        ),
        (pools(json!([{"Subnet": "bad"}])), 400, "invalid subnet bad"),
        (
            pools(json!([{"Subnet": "10.9.0.0/24", "Gateway": "10.9.0.1/24"}])),
            400,
            "10.9.0.1/24",
        ),
    ] {
        let error = from_docker(&body).unwrap_err();
        assert!(
            error.status == status && error.message.contains(text),
            "{body}: {error:?}"
        );
    }
}
