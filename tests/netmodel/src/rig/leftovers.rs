//! Searches a node's kernel for what is left of removed networks, services and addresses.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, ensure};
use lab::{Host, eventually};

use crate::plan::probes::is_port_of_a_service;

/// netd puts off some removals for a while.
const LIMIT: Duration = Duration::from_secs(120);

/// Prints the objects of the host's namespace, and the names of netd's other ones. A kernel lacks some of these tools'
/// subsystems.
const LIST_OBJECTS: &str = r#"
ip -o link
ip -o address
ip route show table all
ip -6 route show table all
ip rule
ip -6 rule
ip neighbour show nud permanent
find /run/netd/netns -mindepth 1 || true
nft list ruleset || true
iptables-legacy-save
ip6tables-legacy-save
cat /proc/sys/net/ipv4/ip_local_reserved_ports
"#;

/// Parts of the names and addresses that only the model's networks, tasks and floating addresses have.
const TRACES: &[&str] = &[
    "10.201.",
    "10.202.",
    "10.203.",
    "fd77:",
    "198.18.0.80",
    "fd18::50",
    "netd:ep:",
    "netd:net:",
    "/run/netd/netns/",
];

/// The names that IPVS gives to the objects of the network `default`, which every cluster keeps.
const OF_DEFAULT_NETWORK: [&str; 2] = ["netd:net:4096", "/net-4096"];
/// IPVS loads these maps only for the first task, and each keeps one entry: the subnet of `default`, and the sign that
/// the targets are complete.
const MAPS_WITH_ONE_ENTRY: [&str; 2] = ["netd-ipvs/map_gateways_", "netd-ipvs/map_target_table_"];

/// Prints the name and the number of entries of each pinned hash map and trie, or of the first table in an array of
/// maps. The other types of maps have a fixed size, or hold flows that the kernel evicts by itself.
const COUNT_MAP_ENTRIES: &str = r#"
for map in /sys/fs/bpf/netd*/map_*; do
    [ -e "$map" ] || continue
    table="pinned $map"
    if bpftool map show $table | grep -Eq '^[0-9]+: array_of_maps '; then
        # The cell holds the table's id, whose bytes bpftool prints in little-endian order.
        set -- $(bpftool map lookup $table key 0 0 0 0 | sed 's/.*value: //')
        table="id $((0x$4$3$2$1))"
    fi
    bpftool map show $table | grep -Eq '^[0-9]+: (hash|lpm_trie) ' || continue
    echo "$map" "$(bpftool --json map dump $table | grep -o '"key":\[' | wc -l)"
done
"#;

/// The number of entries, by the path of the map.
pub(super) type MapSizes = BTreeMap<String, u64>;

pub(super) fn map_sizes(host: &Host) -> Result<MapSizes> {
    let output = host.script(COUNT_MAP_ENTRIES, &[])?.stdout;
    let sizes = output.lines().filter_map(|line| line.split_once(' '));
    sizes.map(|(map, size)| Ok((map.to_owned(), size.parse()?))).collect()
}

/// `empty_maps` has the sizes from before the first network.
pub(super) fn wait_until_none(host: &Host, empty_maps: &MapSizes) -> Result<()> {
    eventually(&format!("a clean kernel on {}", host.name()), LIMIT, || {
        let objects = host.script(LIST_OBJECTS, &[])?.stdout;
        let is_left = |line: &&str| TRACES.iter().any(|trace| line.contains(trace)) || has_published_port(line);
        let mut left = Vec::from_iter(objects.lines().filter(is_left).map(str::to_owned));
        left.retain(|line| !OF_DEFAULT_NETWORK.iter().any(|name| line.ends_with(name)));

        for (map, size) in map_sizes(host)? {
            let keeps_one = MAPS_WITH_ONE_ENTRY.iter().any(|name| map.contains(name));
            let before = empty_maps.get(&map).copied().unwrap_or(keeps_one.into());
            left.extend((size > before).then(|| format!("{map} has {size} entries, and had {before}")));
        }
        ensure!(left.is_empty(), "it still has:\n{}", left.join("\n"));
        Ok(true)
    })
    .map(drop)
}

fn has_published_port(line: &str) -> bool {
    let mut numbers = line.split([' ', ',', '-', '\t']).filter_map(|word| word.parse().ok());
    numbers.any(is_port_of_a_service)
}
