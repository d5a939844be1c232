//! Builds the reply to a DNS query for a name of the cluster, or decides to forward the query.
//!
//! The node's DNS server calls [`answer`] for tasks and [`answer_host`] for the host's processes. [`crate::lookup`]
//! finds the name; this module chooses the response code and writes the records. A *foreign* name is one that does
//! not belong to the cluster.

use std::net::{Ipv4Addr, Ipv6Addr};

use ebpf_abi::names::{SOA, TTL};

use crate::{
    lookup::{LookupResult, is_alias_with_dot, look_up},
    table::{Addresses, Form, NameTable, View},
    wire::{self, BadQuery, CLASS_IN, QUESTION_NAME, Query, Reply, Section, Transport, rcode, rtype},
};

/// What the server must do with a query, and what the output buffer `out` holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryAction {
    /// `out` holds the reply.
    Reply,
    /// Ask an upstream resolver; `out` is empty.
    Forward,
    /// Ask an upstream resolver, but send the denial in `out` unless that resolver knows the name. A service may
    /// take the name at any moment, so clients must not cache an upstream denial, which can last for a day.
    ForwardOrReply,
    /// Ask an upstream resolver, and pass its reply through [`crate::upstream::keep_name_alive`]; `out` is empty.
    /// The cluster has this name's addresses, and the outside may have its other records.
    ForwardOtherType,
    /// Not a query, and a reply might start a loop; `out` is empty.
    Drop,
}

/// The root name in wire form.
const ROOT: &[u8] = &[0];

/// Answers a query with the names visible in `view`. `shuffle_seed`, a counter or random number, selects the order of
/// addresses.
///
/// Accepts any input: malformed messages get FORMERR or are dropped. Refuses zone transfers, classes other than IN,
/// and ANY for the cluster's names. External names do not exist if all networks of the view are internal.
pub fn answer(
    table: &NameTable,
    view: &View,
    query: &[u8],
    transport: Transport,
    shuffle_seed: u32,
    out: &mut Vec<u8>,
) -> QueryAction {
    answer_client(table, Some(view), query, transport, shuffle_seed, out)
}

/// Answers a process of the host, which sees every network. Refuses foreign names, because the host's resolver may be
/// the client.
pub fn answer_host(
    table: &NameTable,
    query: &[u8],
    transport: Transport,
    shuffle_seed: u32,
    out: &mut Vec<u8>,
) -> QueryAction {
    answer_client(table, None, query, transport, shuffle_seed, out)
}

/// Answers a task with the view `task_view`, or the host if that is `None`.
fn answer_client(
    table: &NameTable,
    task_view: Option<&View>,
    query: &[u8],
    transport: Transport,
    shuffle_seed: u32,
    out: &mut Vec<u8>,
) -> QueryAction {
    let view = task_view.unwrap_or(&table.host_view);
    out.clear();
    let query = match Query::parse(query) {
        Ok(query) => query,
        Err(BadQuery::Drop) => return QueryAction::Drop,
        Err(BadQuery::Reply { id, flags, rcode }) => {
            wire::write_header_only_reply(id, flags, rcode, out);
            return QueryAction::Reply;
        }
    };
    if let Some(code) = rejection_code(&query) {
        return reply_with_error(&query, transport, code, out);
    }

    let mut found = look_up(table, view, &query.name, query.qtype);
    // A proxy often has a public domain as its alias. Like Docker, netd takes over only its addresses, and its MX
    // record, whose absence leads mail to those addresses (RFC 5321 5.1). ACME clients need the domain's SOA and NS.
    if matches!(found, LookupResult::Alias(_))
        && !matches!(query.qtype, rtype::A | rtype::AAAA | rtype::MX)
        && task_view.is_some()
        && table.forwards(view)
        && is_alias_with_dot(table, view, &query.name)
    {
        return QueryAction::ForwardOtherType;
    }

    if matches!(found, LookupResult::Foreign) {
        if task_view.is_none() {
            return reply_with_error(&query, transport, rcode::REFUSED, out);
        }
        if table.forwards(view) {
            return QueryAction::Forward;
        }
        if !table.knows(view) {
            // The table does not know this new network yet, so it may or may not be internal.
            return reply_with_error(&query, transport, rcode::SERVFAIL, out);
        }
        // Deny that the name exists. Some clients would ignore REFUSED and wait for a timeout.
        let is_root = query.name.labels().len() == 0;
        found = if is_root {
            LookupResult::NoData
        } else {
            LookupResult::NxDomain
        };
    }

    if query.qtype == rtype::ANY {
        return reply_with_error(&query, transport, rcode::REFUSED, out);
    }

    let is_forwarded = matches!(found, LookupResult::UnknownHost { .. }) && task_view.is_some() && table.forwards(view);
    let mut reply = Reply::new(&query, transport, out);
    let has_records = write_records(table, &query, &found, shuffle_seed, &mut reply);
    if !has_records {
        // The SOA tells the client how long it may cache a negative answer (RFC 2308 3).
        reply.add_record(Section::Authority, ROOT, rtype::SOA, TTL, &[SOA]);
    }
    let code = match found {
        LookupResult::NxDomain | LookupResult::UnknownHost { is_network: false } => rcode::NXDOMAIN,
        _ => rcode::NOERROR,
    };
    reply.finish(code);
    if is_forwarded {
        QueryAction::ForwardOrReply
    } else {
        QueryAction::Reply
    }
}

pub(crate) fn reply_with_error(query: &Query<'_>, transport: Transport, code: u8, out: &mut Vec<u8>) -> QueryAction {
    Reply::new(query, transport, out).finish(code);
    QueryAction::Reply
}

/// The response code for a query that is rejected whatever its name, or `None` for an acceptable one.
fn rejection_code(query: &Query<'_>) -> Option<u8> {
    if query.edns.is_some_and(|edns| edns.version > 0) {
        return Some(rcode::BADVERS);
    }
    match query.qtype {
        0 | rtype::OPT => Some(rcode::FORMERR),
        // TKEY, TSIG, IXFR, AXFR, MAILB and MAILA.
        rtype::TKEY..rtype::ANY => Some(rcode::REFUSED),
        _ if query.qclass != CLASS_IN => Some(rcode::REFUSED),
        _ => None,
    }
}

/// Writes the requested records. Returns `false` if the name has none of that type, in which case the reply needs a
/// SOA.
fn write_records(
    table: &NameTable,
    query: &Query<'_>,
    found: &LookupResult<'_>,
    shuffle_seed: u32,
    reply: &mut Reply<'_, '_>,
) -> bool {
    let qtype = query.qtype;
    match (found, qtype) {
        (LookupResult::Addresses(addresses), rtype::A | rtype::AAAA) => {
            write_addresses(qtype, addresses, shuffle_seed, reply)
        }
        (LookupResult::Alias(addresses), rtype::A | rtype::AAAA) => {
            write_addresses(qtype, addresses, shuffle_seed, reply)
        }
        (LookupResult::Localhost, rtype::A | rtype::AAAA) => {
            let loopback = Addresses {
                v4: vec![Ipv4Addr::LOCALHOST],
                v6: vec![Ipv6Addr::LOCALHOST],
            };
            write_addresses(qtype, &loopback, 0, reply)
        }
        (LookupResult::Pointer(pointer), rtype::PTR) => {
            let Some(name) = table.qualified_name(pointer.vni, &pointer.service, pointer.form) else {
                return false;
            };
            reply.add_record(Section::Answer, &QUESTION_NAME, qtype, TTL, &[&name]);
            true
        }
        (LookupResult::LocalhostPointer, rtype::PTR) => {
            reply.add_record(Section::Answer, &QUESTION_NAME, qtype, TTL, &[b"\x09localhost\0"]);
            true
        }
        (
            LookupResult::Port {
                vni,
                service,
                port,
                addresses,
            },
            rtype::SRV,
        ) => {
            let Some(target) = table.qualified_name(*vni, service, Form::Vip) else {
                return false;
            };
            write_srv(&target, *port, addresses, reply);
            true
        }
        _ => false,
    }
}

/// Writes as many addresses of the family of `qtype` as fit. Returns `false` if the name has none.
fn write_addresses(qtype: u16, addresses: &Addresses, shuffle_seed: u32, reply: &mut Reply<'_, '_>) -> bool {
    if qtype == rtype::A {
        let octets = shuffled(&addresses.v4, shuffle_seed).map(Ipv4Addr::octets);
        reply.add_records(Section::Answer, &QUESTION_NAME, qtype, TTL, octets);
        !addresses.v4.is_empty()
    } else {
        let octets = shuffled(&addresses.v6, shuffle_seed).map(Ipv6Addr::octets);
        reply.add_records(Section::Answer, &QUESTION_NAME, qtype, TTL, octets);
        !addresses.v6.is_empty()
    }
}

/// Writes an SRV record. The target's addresses follow as additional records, which saves the client a query.
fn write_srv(target: &[u8], port: u16, addresses: &Addresses, reply: &mut Reply<'_, '_>) {
    // There is only one target: the service's virtual address, which does the balancing.
    const PRIORITY: u16 = 0;
    const WEIGHT: u16 = 1;

    let fields = [PRIORITY, WEIGHT, port].map(u16::to_be_bytes);
    if !reply.add_record(
        Section::Answer,
        &QUESTION_NAME,
        rtype::SRV,
        TTL,
        &[fields.as_flattened(), target],
    ) {
        return;
    }

    // The target ends the record just written, and the additional records point back at it.
    let Ok(target_offset) = u16::try_from(reply.len() - target.len()) else {
        return;
    };
    let owner = wire::compression_pointer(target_offset);
    let v4 = addresses.v4.iter().map(Ipv4Addr::octets);
    let v6 = addresses.v6.iter().map(Ipv6Addr::octets);
    reply.add_records(Section::Additional, &owner, rtype::A, TTL, v4);
    reply.add_records(Section::Additional, &owner, rtype::AAAA, TTL, v6);
    // The addresses are optional, so the client need not retry over TCP if some did not fit.
    reply.clear_truncation();
}

/// Yields each item once. `seed` varies both the first item and the step, so that clients of a dead task fall back
/// evenly on the others.
pub(crate) fn shuffled<T>(items: &[T], seed: u32) -> impl Iterator<Item = &T> {
    let len = items.len();
    let seed = seed as usize;
    // Most names have one address, which needs no division.
    let (first, step) = if len < 2 {
        (0, 0)
    } else {
        (seed % len, coprime_step(len, seed) % len)
    };

    let indices = std::iter::successors(Some(first), move |index| {
        let next = index + step;
        Some(if next < len { next } else { next - len })
    });
    indices.take(len).filter_map(|index| items.get(index))
}

/// Picks a step that is coprime to `len`, and so visits each index once. `len + 1` always qualifies.
fn coprime_step(len: usize, seed: usize) -> usize {
    // A multiplicative hash of the part of the seed that does not choose the first item.
    let hash = (seed / len).wrapping_mul(0x9e37_79b1) >> 7;
    (hash % len + 1..=len + 1)
        .find(|step| are_coprime(*step, len))
        .unwrap_or(1)
}

fn are_coprime(mut a: usize, mut b: usize) -> bool {
    while b > 0 {
        (a, b) = (b, a % b);
    }
    a == 1
}
