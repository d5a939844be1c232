//! Arranges many entries as a tree of chains, with at most [`FANOUT`] branches per level.
//!
//! iptables tries the rules of a chain one by one, which is too slow for thousands of services. So the entries are
//! split by the bits of their address, as in a radix tree, and those with the same address by ranges of ports.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;

use super::{ListChains, ListEntry, RuleMatches, port_match, prefix_match};

/// Maximum groups in an inner chain, and entries in a leaf chain.
const FANOUT: usize = 16;
/// Address bits per level: 2^4 = [`FANOUT`].
const BITS_PER_LEVEL: u32 = 4;
/// A group of up to this many entries gets no chain of its own.
const MAX_INLINE_ENTRIES: usize = 2;

/// An entry and its iptables target, such as `-j ACCEPT`.
type Leaf = (ListEntry, String);

/// Adds the chain `root` and those below it to `chains`. All entries must have the same address family.
///
/// Their source prefixes must not overlap, and entries with the same address must differ in protocol or port. A goto
/// never returns to its chain, so it would otherwise capture the packets of a sibling group.
pub(super) fn build_tree(root: &str, leaves: Vec<Leaf>, chains: &mut ListChains) {
    let mut tree = Tree {
        root,
        next_number: 1,
        chains,
    };
    let lines = tree.render_chain(leaves);
    tree.chains.insert(root.to_owned(), lines);
}

struct Tree<'a> {
    root: &'a str,
    /// The suffix of the next chain's name.
    next_number: usize,
    chains: &'a mut ListChains,
}

impl Tree<'_> {
    fn render_chain(&mut self, leaves: Vec<Leaf>) -> Vec<String> {
        if leaves.len() <= FANOUT {
            return leaves.iter().map(render_leaf).collect();
        }

        let mut lines = Vec::new();
        let addresses_differ = common_prefix_len(&leaves) < u128::BITS;
        if addresses_differ {
            for group in split_by_address(leaves) {
                lines.extend(self.render_group(group, match_common_prefix));
            }
        } else {
            for group in split_by_port(leaves) {
                lines.extend(self.render_group(group, match_port_range));
            }
        }
        lines
    }

    /// Emits a group inline, or as one goto to its own chain. After that chain, packets continue in the tree's caller.
    fn render_group(&mut self, leaves: Vec<Leaf>, match_group: fn(&[Leaf]) -> RuleMatches) -> Vec<String> {
        if leaves.len() <= MAX_INLINE_ENTRIES {
            return leaves.iter().map(render_leaf).collect();
        }

        let name = format!("{}-{}", self.root, self.next_number);
        self.next_number += 1;
        let goto = match_group(&leaves).line(&format!("-g {name}"));
        let lines = self.render_chain(leaves);
        self.chains.insert(name, lines);
        vec![goto]
    }
}

fn render_leaf((entry, target): &Leaf) -> String {
    let mut matches = RuleMatches::default();
    matches.add_entry(entry);
    matches.line(target)
}

/// An address as the highest bits of a number.
fn left_aligned_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u128::from(u32::from(address)) << (u128::BITS - u32::BITS),
        IpAddr::V6(address) => address.into(),
    }
}

/// The address that entries of a list differ in: the destination, or else the source.
fn key_address(entry: &ListEntry) -> Option<IpAddr> {
    entry.to.or_else(|| entry.from.map(|source| source.addr()))
}

fn key_bits(entry: &ListEntry) -> u128 {
    key_address(entry).map_or(0, left_aligned_bits)
}

/// Length of the addresses' common prefix.
fn common_prefix_len(leaves: &[Leaf]) -> u32 {
    let mut keys = leaves.iter().map(|(entry, _)| key_bits(entry));
    let first = keys.next().unwrap_or(0);
    keys.map(|key| (key ^ first).leading_zeros())
        .min()
        .unwrap_or(u128::BITS)
}

/// Groups by the bits that follow those in common.
fn split_by_address(leaves: Vec<Leaf>) -> Vec<Vec<Leaf>> {
    let skipped_bits = common_prefix_len(&leaves).min(u128::BITS - BITS_PER_LEVEL);
    let mut groups: BTreeMap<u128, Vec<Leaf>> = BTreeMap::new();
    for (entry, target) in leaves {
        let digit = (key_bits(&entry) << skipped_bits) >> (u128::BITS - BITS_PER_LEVEL);
        groups.entry(digit).or_default().push((entry, target));
    }
    groups.into_values().collect()
}

/// Matches the longest prefix that contains all addresses of a group.
fn match_common_prefix(leaves: &[Leaf]) -> RuleMatches {
    let mut matches = RuleMatches::default();
    let Some((entry, _)) = leaves.first() else {
        return matches;
    };
    let Some(address) = key_address(entry) else {
        return matches;
    };

    // Equal IPv4 addresses have 128 bits in common, which is too long for a prefix: match the single address.
    let prefix = IpNet::new(address, common_prefix_len(leaves) as u8).unwrap_or(IpNet::from(address));
    match entry.to {
        Some(_) => matches.to = prefix_match("-d", prefix),
        None => matches.from = prefix_match("-s", prefix),
    }
    matches
}

/// Splits entries into groups of neighbouring ports, each of a single protocol.
fn split_by_port(mut leaves: Vec<Leaf>) -> Vec<Vec<Leaf>> {
    leaves.sort_by_key(|(entry, _)| (entry.transport, entry.port));
    // With three protocols, up to two groups end early.
    let size = leaves.len().div_ceil(FANOUT - 2);

    let mut groups: Vec<Vec<Leaf>> = Vec::new();
    for leaf in leaves {
        match groups.last_mut() {
            Some(group)
                if group.len() < size
                    && group
                        .first()
                        .is_some_and(|(entry, _)| entry.transport == leaf.0.transport) =>
            {
                group.push(leaf);
            }
            _ => groups.push(vec![leaf]),
        }
    }
    groups
}

/// Matches the protocol and the range of ports of a sorted group.
fn match_port_range(leaves: &[Leaf]) -> RuleMatches {
    let mut matches = RuleMatches::default();
    if let (Some((first, _)), Some((last, _))) = (leaves.first(), leaves.last())
        && let (Some(transport), Some(from), Some(to)) = (first.transport, first.port, last.port)
    {
        matches.port = Some(port_match(transport, from, to));
    }
    matches
}
