//! Judges a task's *calls*, its connections to published ports at the addresses of nodes.
//!
//! The server's guard sees only a node's address in such a connection. So the guard of the
//! caller applies the server's inward mode (`mesh/policy/src/calls.rs`).

use aya_ebpf::btf_maps::lpm_trie::Key;
use ebpf_abi::policy::{ALWAYS, AUDITED, CALL, EdgeKey, Guard, NO_RULE, NODES, PUBLISHER, SHARED_CLASS, group_in_zone};
use packet::{SCTP, TCP, UDP};

use crate::{
    maps::{ADDRESS_BITS, Current, HOSTS, RANGES, current},
    rules::{Count, find_entry, record_edge},
};

// The extension headers of IPv6 behind which netfilter still finds a port (`ipv6_skip_exthdr`).
const HOP_BY_HOP: u8 = 0;
const ROUTING: u8 = 43;
const FRAGMENT: u8 = 44;
const AUTHENTICATION: u8 = 51;
const DESTINATION: u8 = 60;

/// Returns 0 if the current outgoing flow is a call that the server's policy denies, and counts it as `count` says.
/// It is a global function, so that the verifier follows it only once.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn admit_call(count: u32) -> u32 {
    let Some(Current { guard, key, .. }) = current() else {
        return 0;
    };
    let Some(mut group) = find_host(guard, &key.client) else {
        return 1;
    };

    let mut edge = EdgeKey {
        identity: guard.identity,
        zone: guard.zone,
        port: key.client_port,
        protocol: key.protocol as u8,
        direction: CALL,
        ..EdgeKey::default()
    };
    let mut found = find_rule(guard, &edge, group);
    if found.is_none() {
        // The ports that answer at every address are listed once, under `NODES`.
        group = NODES;
        found = find_rule(guard, &edge, group);
    }
    let Some(rule) = found else { return 1 };

    let count = Count::from_number(count);
    edge.direction = PUBLISHER;
    if count != Count::Nothing
        && rule != ALWAYS
        && let Some(server) = find_entry(SHARED_CLASS, &edge, group)
    {
        edge.direction = CALL;
        edge.peer = server;
        edge.rule = if rule == AUDITED { NO_RULE } else { rule };
        record_edge(&mut edge, count, rule == NO_RULE);
    }
    u32::from(rule != NO_RULE)
}

/// Returns the entry of the guard's class for a port of `group`, or else that of its whole network.
#[inline(always)]
fn find_rule(guard: &Guard, edge: &EdgeKey, group: u64) -> Option<u64> {
    if let Some(rule) = find_entry(guard.class, edge, group) {
        return Some(rule);
    }
    find_entry(SHARED_CLASS, edge, group_in_zone(group, guard.zone))
}

/// Returns 1 if the current outgoing packet, whose ports are unreadable, may be a call. A tiny first fragment or a long
/// chain of extension headers hides the port from this program, but not from the node that receives it.
#[unsafe(no_mangle)]
#[inline(never)]
pub(crate) extern "C" fn may_hide_call() -> u32 {
    let Some(Current { guard, headers, .. }) = current() else {
        return 1;
    };
    let may_have_ports = matches!(
        headers.protocol,
        TCP | UDP | SCTP | HOP_BY_HOP | ROUTING | FRAGMENT | AUTHENTICATION | DESTINATION
    );
    // Only an IP packet has a transport header.
    u32::from(headers.transport != 0 && may_have_ports && find_host(guard, &headers.destination).is_some())
}

/// Looks `address` up in `hosts`, unless it is on the task's network. A far node's bridge may have such an address too.
#[inline(always)]
fn find_host(guard: &Guard, address: &[u32; 4]) -> Option<u64> {
    let key = Key::new(ADDRESS_BITS, *address);
    let host = *HOSTS.get(&key)?;
    (RANGES.get(&key)?.zone != guard.zone).then_some(host)
}
