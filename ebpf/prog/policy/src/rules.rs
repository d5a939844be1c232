//! Finds the rule for a flow, and counts the result.
//!
//! [`crate::flows`] asks here for new flows, and for known ones after a change of policy. The *guard* is the
//! local endpoint's configuration. A rule names the peer by its *identity* (such as its service), by a range
//! of addresses, or by its *zone* (its network). Results are counted by *edge*, the pair of endpoint and
//! peer.

use aya_ebpf::{bindings::BPF_NOEXIST, btf_maps::lpm_trie::Key};
use ebpf_abi::{
    ipvs::FlowKey,
    multicast::resolve_link_local,
    policy::{ALWAYS, ENFORCE, EdgeCounts, EdgeKey, FOREIGN, Guard, IN, NO_RULE, RuleKey, VIP, state},
    port_ranges::PortBlock,
};
use packet::{
    field,
    map_entry::{Entries as _, add_atomically},
};

use crate::{
    groups::is_any_group,
    maps::{ADDRESS_BITS, Current, HITS, MISSES, PEERS, RANGES, RULES, STATE, current, now},
};

/// How a lookup is counted. It is passed to [`look_up_rule`] as a number.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Count {
    NewFlow = 0,
    /// Only if its edge has no counter yet, or if the packet is denied.
    KnownFlow = 1,
    Nothing,
}

impl Count {
    #[inline(always)]
    pub(crate) fn from_number(number: u32) -> Count {
        match number {
            0 => Count::NewFlow,
            1 => Count::KnownFlow,
            _ => Count::Nothing,
        }
    }
}

/// Whether a rule allows the current flow in `direction`, whatever the mode. Also counts the flow as `count` says.
#[inline(always)]
pub(crate) fn has_rule(direction: u8, count: Count) -> bool {
    look_up_rule(direction.into(), count as u32) != 0
}

/// The body of [`has_rule`]. It is a global function, so that the verifier follows it only once.
#[unsafe(no_mangle)]
#[inline(never)]
extern "C" fn look_up_rule(direction: u32, count: u32) -> u32 {
    let Some(Current { guard, key, .. }) = current() else {
        return 0;
    };
    let direction = direction as u8;
    let count = Count::from_number(count);

    // Rules name the server's port. The key calls the peer `client`, even if the task has opened the flow.
    let mut edge = EdgeKey {
        identity: guard.identity,
        zone: guard.zone,
        port: if direction == IN {
            key.task_port
        } else {
            key.client_port
        },
        protocol: key.protocol as u8,
        direction,
        ..EdgeKey::default()
    };
    edge.rule = search_rules(guard, key, &mut edge).unwrap_or(NO_RULE);

    // A known flow's peer on this network has lost its identity, so its task has gone. Its last packets must not be
    // reported as a missing rule.
    let is_leftover = count == Count::KnownFlow && edge.peer == guard.zone;
    if count != Count::Nothing && !is_leftover && edge.rule != ALWAYS {
        record_edge(&mut edge, count, guard.mode(direction) == ENFORCE);
    }
    u32::from(edge.rule != NO_RULE)
}

/// Returns the id of the first rule that matches the peer's identity, its range or its zone. Writes the peer into
/// `edge`.
#[inline(always)]
fn search_rules(guard: &Guard, key: &FlowKey, edge: &mut EdgeKey) -> Option<u64> {
    // A packet to a group reaches the whole network, so only a rule for the whole network lets it out.
    if edge.direction != IN && is_any_group(&key.client) {
        edge.peer = guard.zone;
        return find_entry(guard.class, edge, guard.zone);
    }

    let address = resolve_link_local(&key.client);
    if let Some(identity) = PEERS.entry(&address) {
        edge.peer = identity.get();
        // A virtual address has its service's identity plus the bit `VIP`. The service's rules apply to it too.
        if edge.peer & VIP != 0
            && let Some(rule) = find_entry(guard.class, edge, edge.peer)
        {
            return Some(rule);
        }
        if let Some(rule) = find_entry(guard.class, edge, edge.peer & !VIP) {
            return Some(rule);
        }
    }

    let range = RANGES.get(&Key::new(ADDRESS_BITS, address))?;
    // A peer without an identity is counted by its zone and address.
    if edge.peer == 0 {
        (edge.peer, edge.address) = (range.zone, address);
    }
    // `FOREIGN` stands for every peer that is not on the endpoint's network.
    if range.zone != guard.zone
        && let Some(rule) = find_entry(guard.class, edge, FOREIGN)
    {
        return Some(rule);
    }
    if range.id != 0
        && let Some(rule) = find_entry(guard.class, edge, range.id)
    {
        return Some(rule);
    }
    find_entry(guard.class, edge, range.zone)
}

#[inline(always)]
pub(crate) fn find_entry(class: u64, edge: &EdgeKey, peer: u64) -> Option<u64> {
    let key = RuleKey::new(class, edge.direction, peer, PortBlock::single(edge.protocol, edge.port));
    RULES
        .get(&Key::new(key.prefix_len, key.data))
        .map(|[low, high]| u64::from(*high) << 32 | u64::from(*low))
}

/// Counts the edge in `hits` if it has a rule, else in `misses`.
#[inline(always)]
pub(crate) fn record_edge(edge: &mut EdgeKey, count: Count, enforces: bool) {
    let is_miss = edge.rule == NO_RULE;
    // An insertion fails if another CPU was first, or if the map is full. The second lookup tells which.
    let found = if is_miss {
        MISSES.entry(edge).or_else(|| {
            let _ = MISSES.insert(&*edge, EdgeCounts::default(), BPF_NOEXIST.into());
            MISSES.entry(edge)
        })
    } else {
        // All addresses and ports share a hit's counter. A miss keeps them, as they show which rule is missing.
        (edge.address, edge.port, edge.protocol) = ([0; 4], 0, 0);
        HITS.entry(edge).or_else(|| {
            let _ = HITS.insert(&*edge, EdgeCounts::default(), BPF_NOEXIST.into());
            HITS.entry(edge)
        })
    };
    let Some(counts) = found else {
        if is_miss && let Some(lost) = STATE.entry(state::LOST_MISSES) {
            add_atomically(lost, 1);
        }
        return;
    };

    field!(counts.last_seen).set(now().into());
    if is_miss && enforces {
        add_atomically(field!(counts.denied), 1);
    } else if count == Count::NewFlow || counts.get().passed == 0 {
        add_atomically(field!(counts.passed), 1);
    }
}
