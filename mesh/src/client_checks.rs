//! Fills the trie by which a backend's node applies allow lists in place of a stopped ingress node.
//!
//! Both data paths use it.
//!
//! Normally the node at which a connection enters applies `--allow-from`. A node whose netd is stopped keeps its last
//! lists, and may admit clients that a later list excludes. So the backend's node checks each new flow that such a node
//! brings. It refuses the flow if the backend's service has a list, and the source is neither on it nor exempt. While
//! no node is stopped, the trie is empty, and one lookup is the whole cost.
//!
//! A source is exempt if it may stand for an admitted client:
//!
//! | source | may stand for |
//! |---|---|
//! | an address of a stopped node, or a floating one | the node's own call, or a masqueraded client |
//! | an address of a network | a task on that network, or the HTTPS proxy |
//! | 240.0.0.0/4, 100::/64 | a translated client, or a host that lacks a family |
//! | any, if IPVS takes part and the sender has a gateway on the network | a call of the VIP from behind that gateway |
//!
//! For the first case, every node's row lists its host's addresses. A node whose row has no room for all of them is not
//! checked. A stopped node's call from an address that it has got since the stop counts as an outside client's.
//!
//! Flows through a running node are not checked again. Otherwise a backend's node whose own netd is stopped would
//! refuse the clients that a later list admits.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use ebpf_abi::client_checks::{CheckKey, EXEMPT_LIST};
use ipnet::IpNet;
use model::NodeId;

use crate::ebpf::encode_address;

/// The sources that netd gives to translated clients, and to a host that lacks a family.
const STAND_IN_SOURCES: [IpNet; 2] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(240, 0, 0, 0)), 4),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 0)), 64),
];

/// The entries of the trie `client_checks`.
pub type CheckRows = BTreeMap<CheckKey, u32>;

/// What one node checks.
#[derive(Debug, Clone, Default)]
pub struct DesiredChecks {
    pub stopped_nodes: BTreeSet<NodeId>,
    /// The sources that may stand for an admitted client: the addresses of the stopped nodes, and the networks.
    pub exempt: BTreeSet<IpNet>,
    /// The addresses of the local backends that have an allow list, each with its service's index.
    pub backends: BTreeMap<IpAddr, u32>,
    /// The allowed sources, by the service's index.
    pub lists: BTreeMap<u32, BTreeSet<IpNet>>,
}

impl DesiredChecks {
    pub fn rows(&self) -> CheckRows {
        let mut rows = CheckRows::new();
        if self.stopped_nodes.is_empty() || self.backends.is_empty() {
            return rows;
        }

        for node in &self.stopped_nodes {
            rows.insert(CheckKey::stopped_node(node.0 as u32), 1);
        }
        for (address, list) in &self.backends {
            rows.insert(CheckKey::backend(&encode_address(*address)), *list);
        }
        for source in self.exempt.iter().chain(&STAND_IN_SOURCES) {
            rows.insert(source_key(EXEMPT_LIST, source), 1);
        }
        for (list, sources) in &self.lists {
            rows.extend(sources.iter().map(|source| (source_key(*list, source), 1)));
        }
        rows
    }
}

fn source_key(list: u32, source: &IpNet) -> CheckKey {
    let host_bits = source.max_prefix_len() - source.prefix_len();
    CheckKey::source(list, &encode_address(source.network()), host_bits)
}

/// Returns the rows to write before `wanted`, so that no check runs while its list is incomplete.
pub fn interim_rows(installed: &CheckRows, wanted: &CheckRows) -> CheckRows {
    let mut interim = installed.clone();
    interim.retain(|key, _| key.is_source() || wanted.contains_key(key));
    interim.extend(wanted.iter().filter(|(key, _)| key.is_source()));
    interim
}

#[cfg(test)]
mod tests {
    use ebpf_abi::client_checks::ClientChecks;

    use super::*;

    struct Trie(CheckRows);

    fn leading_bits(key: &CheckKey, count: u32) -> Vec<u8> {
        let bytes = key.data.into_iter().flat_map(u32::to_ne_bytes);
        let bits = bytes.flat_map(|byte| (0..8).rev().map(move |bit| (byte >> bit) & 1));
        bits.take(count as usize).collect()
    }

    impl ClientChecks for Trie {
        fn find(&self, key: &CheckKey) -> u32 {
            let mut rows = self.0.iter().rev();
            rows.find(|(row, _)| leading_bits(row, row.prefix_len) == leading_bits(key, row.prefix_len))
                .map_or(0, |(_, value)| *value)
        }
    }

    #[test]
    fn only_the_unlisted_clients_of_a_stopped_node_are_refused() {
        let mut desired = DesiredChecks {
            stopped_nodes: [NodeId(2)].into(),
            exempt: ["198.18.0.2/32", "10.77.0.0/16"].map(|net| net.parse().unwrap()).into(),
            backends: ["10.77.0.9", "fd00::9"]
                .map(|address| (address.parse().unwrap(), 7))
                .into(),
            lists: [(7, ["192.0.2.0/24", "::/0"].map(|net| net.parse().unwrap()).into())].into(),
        };
        let trie = Trie(desired.rows());
        let interim = Trie(interim_rows(&CheckRows::new(), &trie.0));

        for (ingress, client, backend, is_excluded) in [
            (2, "203.0.113.5", "10.77.0.9", true),
            (3, "203.0.113.5", "10.77.0.9", false),
            (2, "203.0.113.5", "10.77.0.10", false),
            (2, "192.0.2.5", "10.77.0.9", false),
            (2, "2001:db8::5", "fd00::9", false),
            (2, "198.18.0.2", "10.77.0.9", false),
            (2, "10.77.3.3", "10.77.0.9", false),
            (2, "240.64.1.1", "10.77.0.9", false),
        ] {
            let [from, to] = [client, backend].map(|address| encode_address(address.parse().unwrap()));
            assert_eq!(
                trie.excludes(ingress, &from, &to),
                is_excluded,
                "{client} by node {ingress}"
            );
            assert!(!interim.excludes(ingress, &from, &to));
        }

        desired.stopped_nodes.clear();
        assert!(desired.rows().is_empty());
    }
}
