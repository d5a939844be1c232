use serde_json::{Value, json};

use crate::{
    cni::{self, Call, ErrorCode, Failure},
    input::parse_json,
    netavark::{Container, Network},
};

/// Parses an ADD with these further variables and keys.
fn call(variables: &[&str], keys: &str) -> Result<Call, Failure> {
    let usual = [
        "CNI_COMMAND=ADD",
        "CNI_CONTAINERID=c1",
        "CNI_IFNAME=eth0",
        "CNI_NETNS=/run/netns/a",
    ];
    let pairs = usual.iter().chain(variables).map(|pair| pair.split_once('=').unwrap());
    let config = format!("\u{feff}{{\"cniVersion\": \"1.0.0\",\r\n\"name\": \"app\"{keys}}}");
    cni::parse(
        &pairs.map(|(key, value)| (key.into(), value.into())).collect(),
        &parse_json(config.as_bytes())?,
    )
}

fn port(published: u16, target: u16) -> Value {
    json!({"published": published, "target": target, "proto": "udp", "address": "127.0.0.1"})
}

#[test]
fn each_client_s_form_is_read() {
    #[rustfmt::skip]
    let cases = [
        ("CNI_ARGS=IgnoreUnknown=1;K8S_POD_NAME=Db", r#","runtimeConfig":{"aliases":{"app":["a"],"b":["b"]}}"#, "aliases", json!(["db", "a"])),
        ("CNI_ARGS=", r#","runtimeConfig":{"aliases":["a"],"portMappings":null}"#, "aliases", json!(["c1", "a"])),
        ("CNI_ARGS=K8S_POD_NAME=a..b;NETD_ALIASES=x, y", "", "aliases", json!(["x", "y"])),
        ("NETD_CNI_ARGS= netd_service = \"Web\" ;", r#","service":"other""#, "service", json!("web")),
        ("CNI_ARGS=NETD_SERVICE=", r#","service":"other""#, "service", json!(null)),
        ("CNI_ARGS=NOMAD_JOB_ID=a=b", r#","network":"shop","ipam":{}"#, "network", json!("shop")),
        ("CNI_ARGS=IP=10.77.0.9", r#","runtimeConfig":{"ips":["fd77::9/64"]}"#, "addresses", json!(["fd77::9", "10.77.0.9"])),
        ("CNI_ARGS=", r#","runtimeConfig":{"portMappings":[{"HostPort":1,"ContainerPort":2,"Protocol":"UDP","HostIP":"127.0.0.1"}]}"#, "ports", json!([port(1, 2)])),
    ];
    for (variable, keys, field, expected) in cases {
        let Call::Add(_, request) = call(&[variable], keys).unwrap() else {
            panic!("no ADD")
        };
        assert_eq!(json!(request)[field], expected, "{variable} {keys}");
    }
}

#[test]
fn a_refusal_names_its_cause_and_del_still_succeeds() {
    for (variable, keys, code, cause) in [
        ("CNI_NETNS=", "", ErrorCode::Environment, "CNI_NETNS"),
        ("CNI_COMMAND=UP", "", ErrorCode::Environment, "UP"),
        ("CNI_ARGS=NETD_SERVCE=web", "", ErrorCode::Environment, "NETD_SERVCE"),
        ("NETD_CNI_ARGS=service=web", "", ErrorCode::Environment, "service=web"),
        ("CNI_ARGS=IP=10.77", "", ErrorCode::Config, "10.77"),
        ("CNI_ARGS=MAC=02:00:00:00:00:01", "", ErrorCode::Config, "MAC"),
        ("CNI_ARGS=NETD_ALIASES=a b", "", ErrorCode::Config, "a b"),
        ("CNI_ARGS=", r#","cniVersion":"0.2.0""#, ErrorCode::Version, "0.2.0"),
        (
            "CNI_ARGS=",
            r#","ipam":{"type":"dhcp"}"#,
            ErrorCode::UnsupportedField,
            "ipam",
        ),
        ("CNI_ARGS=", r#","service":7"#, ErrorCode::Config, "service"),
    ] {
        let failure = call(&[variable], keys).unwrap_err();
        assert!(failure.0 == code && failure.1.message.contains(cause), "{failure:?}");
        // A later release must find the endpoints of this one.
        let del = Call::Del("cni-c1-524b645071321c6f".parse().unwrap());
        assert_eq!(call(&[variable, "CNI_COMMAND=DEL"], keys).unwrap(), del);
    }
    assert!(parse_json(b"{\0}\0").unwrap_err().message.contains("UTF-16"));
}

#[test]
fn netavark_s_ranges_and_options_are_read() {
    let ports =
        json!({"container_port": 53, "host_ip": "127.0.0.1", "host_port": 65534, "protocol": "udp", "range": 2});
    let input = json!({
        "container_id": "1f", "container_name": "c1", "port_mappings": [ports],
        "network": {"name": "app", "options": {"service": "web", "network": "shop"}},
        "network_options": {"interface_name": "eth0", "options": {"service": "db"}},
    });
    let request = json!(Container::parse(&input).unwrap().request("/run/netns/a").unwrap());
    assert_eq!(request["ports"], json!([port(65534, 53), port(65535, 54)]));
    assert_eq!([&request["network"], &request["service"]], ["shop", "db"]);
    for (key, value, cause) in [
        ("subnets", json!([{}]), "--subnet"),
        ("options", json!({"mtu": "1"}), "mtu"),
    ] {
        let refusal = Network::parse(&json!({"name": "app", key: value})).err().unwrap();
        assert!(refusal.message.contains(cause), "{refusal}");
    }
}
