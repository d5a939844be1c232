//! Names the tables that netd keeps in nf_tables.

use mesh::Family;

use super::uapi::{NFPROTO_INET, NFPROTO_IPV4, NFPROTO_IPV6};

/// One of netd's tables. `mesh::rules` builds those of the host and the sandboxes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OwnTable {
    /// The table of the host on both data paths, and of each sandbox with IPVS.
    Main,
    /// On both data paths, what the host must not forward.
    Forward,
    /// With eBPF, the ports that lead IPv6 clients to the translator.
    Nat64,
    /// With eBPF, the egress addresses of tasks.
    Egress,
    /// With eBPF, the ports whose clients pass the host's firewall.
    Filter,
    /// With eBPF, the way through conntrack and back to the programs.
    Detour(Family),
    /// In a task's namespace, the way to netd's DNS server.
    TaskDns,
}

impl OwnTable {
    /// The tables in the host's namespace that only the eBPF data path has.
    pub const SIDE_TABLES: [OwnTable; 5] = [
        OwnTable::Nat64,
        OwnTable::Egress,
        OwnTable::Filter,
        OwnTable::Detour(Family::V4),
        OwnTable::Detour(Family::V6),
    ];

    pub(in crate::firewall) const fn name(self) -> &'static str {
        match self {
            OwnTable::Main => "netd",
            OwnTable::Forward => "netd-forward",
            OwnTable::Nat64 => "netd-nat64",
            OwnTable::Egress => "netd-egress",
            OwnTable::Filter => "netd-filter",
            OwnTable::Detour(_) => "netd-detour",
            OwnTable::TaskDns => "netd-dns",
        }
    }

    /// The table's family, as `NFPROTO_*`.
    pub(in crate::firewall) const fn protocol(self) -> u8 {
        match self {
            OwnTable::Detour(Family::V4) => NFPROTO_IPV4,
            OwnTable::Detour(Family::V6) => NFPROTO_IPV6,
            _ => NFPROTO_INET,
        }
    }

    /// Finds the table of the host's namespace with this family and name.
    pub(in crate::firewall) fn find(protocol: u8, name: &str) -> Option<OwnTable> {
        [OwnTable::Main, OwnTable::Forward]
            .into_iter()
            .chain(OwnTable::SIDE_TABLES)
            .find(|table| table.protocol() == protocol && table.name() == name)
    }
}
