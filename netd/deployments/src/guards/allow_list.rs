//! Compares and intersects allow lists. An empty list admits every client.

use std::{collections::BTreeSet, net::Ipv4Addr};

use ipnet::{IpNet, Ipv4Net};

pub(crate) type AllowList = BTreeSet<IpNet>;

/// The only entry of a list that admits no client. No connection comes from this address.
const NOBODY: IpNet = IpNet::V4(Ipv4Net::new_assert(Ipv4Addr::UNSPECIFIED, 32));
/// The most entries that a message shows.
const MAX_SHOWN: usize = 4;

/// Whether `after` admits a client that `before` excludes.
pub(crate) fn is_widened(before: &AllowList, after: &AllowList) -> bool {
    if before.is_empty() || before == after {
        return false;
    }

    // Two halves of a prefix admit the same clients as that prefix.
    let admitted = IpNet::aggregate(&before.iter().copied().collect());
    if after.is_empty() {
        let whole_families = admitted.iter().filter(|prefix| prefix.prefix_len() == 0);
        return whole_families.count() < 2;
    }
    after
        .iter()
        .any(|entry| *entry != NOBODY && !admitted.iter().any(|prefix| prefix.contains(entry)))
}

/// Returns the list that admits the clients which both lists admit.
pub(crate) fn intersect(first: &AllowList, second: &AllowList) -> AllowList {
    if !is_widened(second, first) {
        return first.clone();
    }
    if !is_widened(first, second) {
        return second.clone();
    }

    // Two prefixes overlap only if one contains the other.
    let mut common = AllowList::new();
    for (list, other) in [(first, second), (second, first)] {
        common.extend(
            list.iter()
                .filter(|entry| other.iter().any(|wider| wider.contains(*entry))),
        );
    }
    if common.is_empty() {
        common.insert(NOBODY);
    }
    common
}

/// Formats a list as the value of `--allow-from`.
pub(crate) fn format(list: &AllowList) -> String {
    Vec::from_iter(list.iter().map(IpNet::to_string)).join(",")
}

/// Formats the beginning of a list for a message.
pub(crate) fn summarize(list: &AllowList) -> String {
    if list.iter().eq([&NOBODY]) {
        return "nobody".to_owned();
    }
    let shown = format(&list.iter().copied().take(MAX_SHOWN).collect());
    match list.len().saturating_sub(MAX_SHOWN) {
        0 => shown,
        omitted => format!("{shown} and {omitted} more"),
    }
}
