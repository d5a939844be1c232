//! Writes the table `inet netd` of the eBPF data path, in the calling thread's namespace.
//!
//! `overlay` plans the table as a [`Filter`], and `mesh` has its rules. This module joins the two.

use mesh::rules::{Device, EbpfHostRules, SubnetRules, TunnelRules, WireguardRules, nft::NftTable};
use overlay::{Filter, names};

use super::{FirewallError, OwnTable, TableState, TableWriter};

/// Compares the kernel's table with `wanted`. Any table differs from `None`.
pub(crate) fn compare(wanted: Option<&Filter>) -> Result<TableState, FirewallError> {
    let mut writer = TableWriter::new(OwnTable::Main);
    match wanted {
        Some(filter) => writer.compare(&build(filter)),
        None if writer.exists()? => Ok(TableState::Different),
        None => Ok(TableState::Absent),
    }
}

/// Makes the table hold `filter`. Returns `false` if it already did.
pub(crate) fn set(filter: &Filter) -> Result<bool, FirewallError> {
    TableWriter::new(OwnTable::Main).apply(build(filter))
}

/// Removes the table. Returns `false` if there was none.
pub(crate) fn remove() -> Result<bool, FirewallError> {
    TableWriter::new(OwnTable::Main).remove()
}

pub(crate) fn build(filter: &Filter) -> NftTable {
    let tunnel = filter.tunnel.map(|(address, port)| TunnelRules {
        address,
        port,
        device: filter.tunnel_device.clone(),
    });
    let wireguard = filter.untracked_wireguard.map(|(address, untracked)| WireguardRules {
        address,
        port: untracked.port,
        only_udp_length: untracked.only_udp_length,
    });

    let rules = EbpfHostRules {
        tunnel,
        wireguard,
        subnets: SubnetRules {
            devices: Device::prefix_except(names::VETH_PREFIX, &filter.foreign_devices),
            pools: filter.pools.clone(),
            claimed: filter.claimed.clone(),
            outside: filter.outside.clone(),
        },
        nat64_device: filter.nat64.then(|| names::NAT64.to_owned()),
        filter_device: names::FILTER.to_owned(),
    };
    rules.table()
}
