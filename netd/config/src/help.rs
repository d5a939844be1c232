//! Describes each configuration key, for error messages and for docs/reference/configuration.md.

#[cfg_attr(
    not(test),
    expect(dead_code, reason = "only the manual shows the default and the meaning")
)]
struct Key {
    name: &'static str,
    /// A phrase that completes the sentence "it takes ...".
    takes: &'static str,
    /// The default in words. It is `None` if the key's line in `dist/config.toml` shows the default.
    default: Option<&'static str>,
    meaning: &'static str,
}

const KEYS: &[Key] = &[
    Key {
        name: "node.name",
        takes: "a name for people, such as \"n1\"",
        default: Some("the host's name"),
        meaning: "The name that netctl shows. It may have letters, digits, dots, hyphens and underscores.",
    },
    Key {
        name: "node.state_dir",
        takes: "a folder that survives a reboot, such as \"/var/lib/netd\"",
        default: None,
        meaning: "The directory for keys, certificates and other state that survives a reboot.",
    },
    Key {
        name: "node.run_dir",
        takes: "a folder for the socket, such as \"/run/netd\"",
        default: None,
        meaning: "The directory for sockets, network namespaces and the journals of watches.",
    },
    Key {
        name: "node.bpffs_dir",
        takes: "a folder on a bpffs, such as \"/sys/fs/bpf/netd\"",
        default: None,
        meaning: "The directory for the pins of the eBPF data path. If no bpffs exists there, netd mounts one on \
            the parent directory, so no other directory of netd may lie below that.",
    },
    Key {
        name: "cluster.listen",
        takes: "an address and a port, such as \"0.0.0.0:2377\"",
        default: None,
        meaning: "The address and port on which a manager listens for other nodes.",
    },
    Key {
        name: "cluster.advertise",
        takes: "an address or a device of this host, such as \"eth0\"",
        default: Some("the only address, or the one that routes to the manager"),
        meaning: "The address or device at which other nodes reach this one.",
    },
    Key {
        name: "cluster.behind_nat",
        takes: "true or false",
        default: None,
        meaning: "Whether the node joins as with `--behind-nat`, also at first boot and by `docker swarm join`. It \
            has no effect on a node that has already joined.",
    },
    Key {
        name: "cluster.gossip_port",
        takes: "a port, such as 7946",
        default: None,
        meaning: "The UDP and TCP port of gossip.",
    },
    Key {
        name: "cluster.join",
        takes: "a list of managers, such as [\"198.51.100.1:2377\"]",
        default: Some("none"),
        meaning: "The managers to join at first boot, as addresses or as URLs of `--discover`. netd retries until \
            one answers.",
    },
    Key {
        name: "cluster.token_file",
        takes: "a file with the token, such as \"/etc/netd/token\"",
        default: Some("none"),
        meaning: "The file with the token for `cluster.join`. It may contain quotes, comments or the whole \
            join command.",
    },
    Key {
        name: "cluster.announce",
        takes: "a registry, such as \"etcd://198.51.100.9/production\"",
        default: Some("none"),
        meaning: "The registry in which netd announces this node while it is a manager.",
    },
    Key {
        name: "cluster.log_dir",
        takes: "a folder for the managers' log, such as \"/var/lib/netd/raft\"",
        default: Some("`raft` in `node.state_dir`"),
        meaning: "The directory of the managers' log. A disk of its own makes changes faster. Use a directory below \
            the mount point, since `cluster init --force-new` cannot replace a mount point.",
    },
    Key {
        name: "cluster.node_grace",
        takes: "a time, such as \"10s\"",
        default: None,
        meaning: "The first value of `node-grace` in a cluster that this node creates.",
    },
    Key {
        name: "cluster.daemon_grace",
        takes: "a time, such as \"10m\"",
        default: None,
        meaning: "The first value of `daemon-grace` in a cluster that this node creates.",
    },
    Key {
        name: "cluster.drain_ack_timeout",
        takes: "a time, such as \"5s\"",
        default: None,
        meaning: "The first value of `drain-ack-timeout` in a cluster that this node creates.",
    },
    Key {
        name: "cluster.encrypt",
        takes: "true or false",
        default: None,
        meaning: "Whether a cluster that this node creates encrypts the traffic between nodes. It has no effect on a join.",
    },
    Key {
        name: "datapath.mode",
        takes: "\"auto\", \"ebpf\" or \"ipvs\"",
        default: None,
        meaning: "The node's data path: `ebpf`, `ipvs`, or `auto`, which takes IPVS if the kernel has it, and else \
            eBPF.",
    },
    Key {
        name: "datapath.address",
        takes: "an address or a device of this host, such as \"eth0\"",
        default: Some("the advertised address"),
        meaning: "The address or device that receives the tunnel, with IPv4 or IPv6. If you name a device, the \
            tunnel uses no other.",
    },
    Key {
        name: "datapath.port",
        takes: "a port, such as 4789",
        default: None,
        meaning: "The first value of `data-path-port` in a cluster that this node creates.",
    },
    Key {
        name: "datapath.flows",
        takes: "a number of flows, such as 262144",
        default: Some("by memory: 262,144 with 4 to 32 GiB"),
        meaning: "The number of flows that the node remembers, from 8,192 to 16,777,216. eBPF rounds it up to a \
            power of two; raise it if `flows_recycled` grows without a flood. With IPVS it limits the tables of \
            client ports; raise it if `netctl status` says so.",
    },
    Key {
        name: "datapath.lookup_cells",
        takes: "a number of cells, such as 4194304",
        default: Some("262,144, and more on demand"),
        meaning: "With eBPF, the least size of the table that spreads flows over tasks, up to 134,217,728. A \
            service takes 1,021 cells or more, and a cell costs 8 bytes.",
    },
    Key {
        name: "dns.address",
        takes: "a loopback address, such as \"127.0.0.11\"",
        default: None,
        meaning: "The address of the DNS server inside the tasks' namespaces. Its port is 53.",
    },
    Key {
        name: "dns.resolv_conf",
        takes: "a file with resolvers, such as \"/etc/resolv.conf\"",
        default: None,
        meaning: "The file with the resolvers that netd asks for names outside the cluster. Tasks get its `search` \
            and `options`.",
    },
    Key {
        name: "dns.kernel",
        takes: "\"auto\" or \"off\"",
        default: None,
        meaning: "With `auto`, the kernel answers the cluster's names if it can load netd's program. With `off`, \
            netd answers all names.",
    },
    Key {
        name: "dns.host_listen",
        takes: "a loopback address and a port, such as \"127.0.0.153:53\"",
        default: Some("none"),
        meaning: "A loopback address and port on which netd also answers processes of the host, such as \
            `127.0.0.153:53`.",
    },
    Key {
        name: "log.level",
        takes: "\"error\", \"warn\", \"info\", \"debug\" or \"trace\"",
        default: None,
        meaning: "One of `error`, `warn`, `info`, `debug` and `trace`, or a list of [targets](#log-targets).",
    },
    Key {
        name: "log.format",
        takes: "\"text\" or \"json\"",
        default: None,
        meaning: "`text` has priorities and fields in the journal. `json` writes one object on each line.",
    },
    Key {
        name: "socket.read",
        takes: GROUPS,
        default: Some("none; the packaged file names `netd-read`"),
        meaning: "The groups that may list, inspect and watch, as names or gids. The role shows the environment and \
            output of every task.",
    },
    Key {
        name: "socket.operate",
        takes: GROUPS,
        default: Some("none; the packaged file names `netd`"),
        meaning: "The groups that may also change services. A member can run any command as root on every node.",
    },
    Key {
        name: "socket.administer",
        takes: GROUPS,
        default: Some("none; the packaged file names `netd-admin`"),
        meaning: "The groups that may also change nodes and settings, and read tokens and keys.",
    },
    Key {
        name: "audit.dir",
        takes: "a folder, such as \"/var/log/netd\"",
        default: Some("`audit` in `node.state_dir`"),
        meaning: "The directory of the audit log, which records changes and their callers.",
    },
    Key {
        name: "audit.max_size",
        takes: "a size, such as \"8M\"",
        default: None,
        meaning: "The size at which a file of the audit log is rotated, at least `4K`.",
    },
    Key {
        name: "audit.keep",
        takes: "a number of files from 1 to 255",
        default: None,
        meaning: "The number of rotated files that netd keeps for each file of the audit log, from 1 to 255.",
    },
    Key {
        name: "metrics.listen",
        takes: "an address and a port, such as \"127.0.0.1:9377\"",
        default: Some("none"),
        meaning: "An address and port for Prometheus, such as `127.0.0.1:9377`. It has no password and no TLS.",
    },
    Key {
        name: "metrics.sampling",
        takes: "a number of packets up to 65535, or 0 for off",
        default: None,
        meaning: "eBPF estimates bytes from one packet in this many, up to 65535. 0 turns counting off.",
    },
];

const GROUPS: &str = "a list of group names or gids, such as [\"netd\", 990]";

/// Formats a parse error on one line, with the values that its key accepts.
pub(crate) fn explain(error: &toml::de::Error) -> String {
    let text = error.to_string();
    // The parser names the key on a separate line: "in `datapath.port`".
    let key = text
        .lines()
        .find_map(|line| line.strip_prefix("in `")?.strip_suffix('`'));
    let accepted = key.and_then(|key| KEYS.iter().find(|known| known.name == key));

    match (key, accepted) {
        (_, Some(Key { name, takes, .. })) => format!("{name}: {}; it takes {takes}", error.message()),
        (Some(key), None) => format!("{key}: {}", error.message()),
        (None, None) => error.message().to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use manual_blocks::{Table, code};

    use super::*;
    use crate::Config;

    /// No setting accepts a table, so assigning one provokes an error for each key.
    #[test]
    fn every_key_says_what_it_takes() {
        for Key { name: key, takes, .. } in KEYS {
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
            let known = KEYS
                .iter()
                .filter(|key| key.name.starts_with(&format!("{section}.")))
                .count();
            assert_eq!(listed, known, "{}", e.message());
        }
    }

    /// Parses `dist/config.toml` with all its lines enabled.
    fn packaged_file() -> toml::Table {
        let lines = include_str!("../../../dist/config.toml").lines();
        let settings = lines.filter(|line| !line.starts_with("# "));
        let enabled = Vec::from_iter(settings.map(|line| line.trim_start_matches('#')));
        enabled.join("\n").parse().unwrap()
    }

    #[test]
    fn the_packaged_file_has_each_key_and_shows_its_default() {
        let file = packaged_file();
        let defaults: Config = toml::from_str("").unwrap();
        for key in KEYS {
            let (section, name) = key.name.split_once('.').unwrap();
            let value = file[section].get(name).expect(key.name);
            let config: Config = toml::from_str(&format!("{} = {value}", key.name)).unwrap();
            if key.default.is_none() {
                assert_eq!(format!("{config:?}"), format!("{defaults:?}"), "{}", key.name);
            }
        }
    }

    #[test]
    fn generated_reference_is_current() {
        let file = packaged_file();
        let mut table = Table::new(["key", "default", "meaning"]);
        for key in KEYS {
            let (section, name) = key.name.split_once('.').unwrap();
            let packaged_value = code([&file[section][name]]);
            table.add_row([&code([key.name]), key.default.unwrap_or(&packaged_value), key.meaning]);
        }
        manual_blocks::check("configuration.md", "node settings", &table.to_string());
    }
}
