//! The accepted values of each configuration key, for error messages.

/// Each key, with a phrase that completes the sentence "it takes ...".
const HELP: &[(&str, &str)] = &[
    ("node.name", "a name for people, such as \"n1\""),
    (
        "node.state_dir",
        "a folder that survives a reboot, such as \"/var/lib/netd\"",
    ),
    ("node.run_dir", "a folder for the socket, such as \"/run/netd\""),
    ("node.bpffs_dir", "a folder on a bpffs, such as \"/sys/fs/bpf/netd\""),
    ("cluster.listen", "an address and a port, such as \"0.0.0.0:2377\""),
    (
        "cluster.advertise",
        "an address or a device of this host, such as \"eth0\"",
    ),
    ("cluster.behind_nat", "true or false"),
    ("cluster.gossip_port", "a port, such as 7946"),
    ("cluster.join", "a list of managers, such as [\"198.51.100.1:2377\"]"),
    (
        "cluster.token_file",
        "a file with the token, such as \"/etc/netd/token\"",
    ),
    (
        "cluster.announce",
        "a registry, such as \"etcd://198.51.100.9/production\"",
    ),
    (
        "cluster.log_dir",
        "a folder for the managers' log, such as \"/var/lib/netd/raft\"",
    ),
    ("cluster.node_grace", "a time, such as \"10s\""),
    ("cluster.daemon_grace", "a time, such as \"10m\""),
    ("cluster.drain_ack_timeout", "a time, such as \"5s\""),
    ("datapath.mode", "\"auto\", \"ebpf\" or \"ipvs\""),
    (
        "datapath.address",
        "an address or a device of this host, such as \"eth0\"",
    ),
    ("datapath.port", "a port, such as 4789"),
    ("datapath.flows", "a number of flows, such as 262144"),
    ("datapath.lookup_cells", "a number of cells, such as 4194304"),
    ("dns.address", "a loopback address, such as \"127.0.0.11\""),
    ("dns.resolv_conf", "a file with resolvers, such as \"/etc/resolv.conf\""),
    ("dns.kernel", "\"auto\" or \"off\""),
    (
        "dns.host_listen",
        "a loopback address and a port, such as \"127.0.0.153:53\"",
    ),
    ("log.level", "\"error\", \"warn\", \"info\", \"debug\" or \"trace\""),
    ("log.format", "\"text\" or \"json\""),
    ("socket.read", GROUPS),
    ("socket.operate", GROUPS),
    ("socket.administer", GROUPS),
    ("audit.dir", "a folder, such as \"/var/log/netd\""),
    ("audit.max_size", "a size, such as \"8M\""),
    ("audit.keep", "a number of files from 1 to 255"),
    ("metrics.listen", "an address and a port, such as \"127.0.0.1:9377\""),
    ("metrics.sampling", "a number of packets up to 65535, or 0 for off"),
];

const GROUPS: &str = "a list of group names or gids, such as [\"netd\", 990]";

/// Formats a parse error on one line, with the values that its key accepts.
pub(crate) fn explain(error: &toml::de::Error) -> String {
    let text = error.to_string();
    // The parser names the key on a separate line: "in `datapath.port`".
    let key = text
        .lines()
        .find_map(|line| line.strip_prefix("in `")?.strip_suffix('`'));
    let accepted = key.and_then(|key| HELP.iter().find(|(known, _)| *known == key));

    match (key, accepted) {
        (_, Some((key, accepted))) => format!("{key}: {}; it takes {accepted}", error.message()),
        (Some(key), None) => format!("{key}: {}", error.message()),
        (None, None) => error.message().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    /// No setting accepts a table, so assigning one provokes an error for each key.
    #[test]
    fn every_key_says_what_it_takes() {
        for (key, takes) in HELP {
            let (section, name) = key.split_once('.').unwrap();
            let table: toml::Table = format!("[{section}.{name}]\nx = 1").parse().unwrap();
            let e = toml::Value::Table(table).try_into::<Config>().unwrap_err();
            let told = explain(&e);
            assert!(told.starts_with(&format!("{key}: ")) && told.ends_with(takes), "{told}");
        }
        // The parser lists a section's keys when it meets an unknown one.
        for section in [
            "node", "cluster", "datapath", "dns", "log", "socket", "audit", "metrics",
        ] {
            let table: toml::Table = format!("[{section}]\nnothing = 1").parse().unwrap();
            let e = toml::Value::Table(table).try_into::<Config>().unwrap_err();
            let listed = e.message().split('`').skip(3).step_by(2).count();
            let known = HELP
                .iter()
                .filter(|(key, _)| key.starts_with(&format!("{section}.")))
                .count();
            assert_eq!(listed, known, "{}", e.message());
        }
    }
}
