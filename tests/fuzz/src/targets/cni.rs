//! The fuzz target for netd-cni: a line with `CNI_ARGS`, then the JSON of either protocol.

use netd_cni::{cni, input::parse_json, netavark};

pub(super) fn open(bytes: &[u8]) {
    let mut parts = bytes.splitn(2, |byte| *byte == b'\n');
    let arguments = String::from_utf8_lossy(parts.next().unwrap_or_default());
    let Ok(input) = parse_json(parts.next().unwrap_or_default()) else {
        return;
    };
    let variables = ["CNI_ARGS", "CNI_CONTAINERID", "CNI_IFNAME", "CNI_NETNS"];
    let mut environment = cni::Environment::from(variables.map(|name| (name.to_owned(), arguments.to_string())));
    for command in ["ADD", "DEL", "GC", "STATUS"] {
        environment.insert("CNI_COMMAND".into(), command.into());
        let _ = cni::parse(&environment, &input).map_err(|failure| failure.to_json(&input));
    }
    let _ = netavark::Network::parse(&input["network"]);
    let _ = netavark::Container::parse(&input).map(|container| (container.endpoint(), container.request("/n")));
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let cni = r#"K8S_POD_NAME=c1;IP=10.77.0.9;NETD_SERVICE=web;NETD_ALIASES=a,b
        {"cniVersion":"1.1.0","name":"app","cni.dev/valid-attachments":[{"containerID":"c1","ifname":"eth0"}],
        "runtimeConfig":{"aliases":{"app":["db"]},"ips":["fd77::9/64"],
        "portMappings":[{"hostPort":53,"containerPort":53,"protocol":"udp","hostIP":"127.0.0.1"}]}}"#;
    let netavark = r#"
        {"container_id":"1f","container_name":"c1","network":{"name":"app","options":{"service":"web"}},
        "port_mappings":[{"container_port":53,"host_ip":"","host_port":65530,"protocol":"tcp,udp","range":2}],
        "network_options":{"aliases":["db"],"interface_name":"eth0","static_ips":["10.77.0.9"],"options":null}}"#;
    vec![cni.into(), netavark.into()]
}
