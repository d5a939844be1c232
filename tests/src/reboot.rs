//! The reboot of a host in the lab.

use lab::Host;

/// Simulates a reboot: kills all processes and clears the kernel's state and /run.
pub fn reboot(host: &Host) -> anyhow::Result<()> {
    host.power_cut()?;
    for line in [
        "rm -rf /sys/fs/bpf/netd /sys/fs/bpf/netd-nat64",
        "ip link del nx0",
        "ip link del nv64",
        "ip link del nvh0",
        "nft delete table inet netd",
        "nft delete table inet netd-nat64",
        "nft delete table inet netd-filter",
        "nft delete table ip netd-detour",
        "nft delete table ip6 netd-detour",
        "find /run/netd/netns /run/netns -type f -exec umount {} ;",
        "rm -rf /run/netd /run/netns",
    ] {
        // Not all of it is there on every host.
        host.sh(line)?;
    }
    let has_ipvs = host.data_path()? == "ipvs";
    for tool in ["iptables-legacy", "ip6tables-legacy"].iter().filter(|_| has_ipvs) {
        for table in ["raw", "mangle", "nat", "filter"] {
            host.sh(&format!("{tool} -t {table} -F"))?.ok()?;
            host.sh(&format!("{tool} -t {table} -X"))?.ok()?;
        }
    }
    host.heal()
}
