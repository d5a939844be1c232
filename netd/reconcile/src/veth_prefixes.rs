//! Chooses the prefixes by which rules in other programs' firewall chains match netd's veths.
//!
//! An iptables rule has room for one name or prefix, and for no exception. So a host with a device such as `nvlan0`
//! needs several longer prefixes in place of `nv`.

use std::collections::BTreeSet;

use model::row::Datapath;
use overlay::names::{HOST_PREFIX, NAT64, VETH_PREFIX, is_netd_device};

/// Returns prefixes that cover netd's veths in the host's namespace, and none of the `host_devices`.
pub(crate) fn veth_prefixes(datapath: Datapath, host_devices: &BTreeSet<String>) -> Vec<String> {
    let mut prefixes = Vec::new();
    if datapath == Datapath::Ipvs && is_shared(VETH_PREFIX, host_devices) {
        prefixes.push(NAT64.to_owned());
        narrow(HOST_PREFIX, host_devices, &mut prefixes);
    } else {
        narrow(VETH_PREFIX, host_devices, &mut prefixes);
    }
    prefixes
}

fn is_shared(prefix: &str, host_devices: &BTreeSet<String>) -> bool {
    host_devices.iter().any(|name| name.starts_with(prefix))
}

/// Adds `prefix`, or else its continuations. netd's names go on with hexadecimal digits.
fn narrow(prefix: &str, host_devices: &BTreeSet<String>, prefixes: &mut Vec<String>) {
    if !is_shared(prefix, host_devices) || is_netd_device(prefix) {
        prefixes.push(prefix.to_owned());
        return;
    }
    for digit in 0..16 {
        narrow(&format!("{prefix}{digit:x}"), host_devices, prefixes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_cover_only_the_devices_of_netd() {
        for (datapath, ours, theirs, count) in [
            (Datapath::Ebpf, "nvb012345678", "eth0", 1),
            (Datapath::Ebpf, "nvb012345678", "nvlan0", 16),
            (Datapath::Ebpf, "nvb012345678", "nvbr0", 31),
            (Datapath::Ipvs, "nvh4096", "eth0", 1),
            (Datapath::Ipvs, "nvh4096", "nvbr0", 2),
        ] {
            let prefixes = veth_prefixes(datapath, &[theirs.to_owned()].into());
            let covered = [ours, NAT64, theirs].map(|name| prefixes.iter().any(|prefix| name.starts_with(prefix)));
            assert_eq!((covered, prefixes.len()), ([true, true, false], count), "{theirs}");
        }
    }
}
