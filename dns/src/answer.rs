//! Builds the reply to a DNS query.

use std::net::{Ipv4Addr, Ipv6Addr};

use ebpf_abi::names::{SOA, TTL};

use crate::{
    lookup::{LookupResult, find},
    table::{Addresses, Form, NameTable, View},
    wire::{self, BadQuery, CLASS_IN, QUESTION_NAME, Query, Reply, Section, Transport, rcode, rtype},
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueryAction {
    /// `out` holds the reply.
    Reply,
    /// Ask an upstream resolver; `out` is empty.
    Forward,
    /// Not a query, and a reply might start a loop; `out` is empty.
    Drop,
}

const ROOT: &[u8] = &[0];

/// Answers a query with the names visible in `view`. `spin`, a counter or random number, selects the order of
/// addresses.
///
/// Accepts any input: malformed messages get FORMERR or are dropped. Refuses ANY (RFC 8482), zone transfers and classes
/// other than IN. External names do not exist if all networks of the view are internal.
pub fn answer(
    table: &NameTable,
    view: &View,
    query: &[u8],
    transport: Transport,
    spin: u32,
    out: &mut Vec<u8>,
) -> QueryAction {
    answer_client(table, Some(view), query, transport, spin, out)
}

/// Answers a process of the host, which sees every network. Refuses foreign names, because the host's resolver may be
/// the client.
pub fn answer_host(table: &NameTable, query: &[u8], transport: Transport, spin: u32, out: &mut Vec<u8>) -> QueryAction {
    answer_client(table, None, query, transport, spin, out)
}

fn answer_client(
    table: &NameTable,
    task: Option<&View>,
    query: &[u8],
    transport: Transport,
    spin: u32,
    out: &mut Vec<u8>,
) -> QueryAction {
    let view = task.unwrap_or(&table.host_view);
    out.clear();
    let query = match Query::parse(query) {
        Ok(query) => query,
        Err(BadQuery::Drop) => return QueryAction::Drop,
        Err(BadQuery::Reply { id, flags, rcode }) => {
            wire::bare_reply(id, flags, rcode, out);
            return QueryAction::Reply;
        }
    };
    let found = match refusal(&query) {
        Some(rcode) => Err(rcode),
        None => match find(table, view, &query.name, query.qtype) {
            LookupResult::Foreign if task.is_none() => Err(rcode::REFUSED),
            LookupResult::Foreign if table.forwards(view) => return QueryAction::Forward,
            // The table does not know this new network yet, so it may or may not be internal.
            LookupResult::Foreign if !table.knows(view) => Err(rcode::SERVFAIL),
            // Not REFUSED: some clients ignore that and wait for a timeout.
            LookupResult::Foreign if query.name.labels().len() > 0 => Ok(LookupResult::Nothing),
            LookupResult::Foreign => Ok(LookupResult::Empty),
            found => Ok(found),
        },
    };
    let mut reply = Reply::new(&query, transport, out);
    match found {
        Err(rcode) => reply.finish(transport, rcode, false),
        Ok(found) => {
            let rcode = if matches!(found, LookupResult::Nothing) {
                rcode::NXDOMAIN
            } else {
                rcode::NOERROR
            };
            if !write(table, &query, &found, spin, &mut reply) {
                reply.record(Section::Authority, ROOT, rtype::SOA, TTL, &[SOA]);
            }
            reply.finish(transport, rcode, true);
        }
    }
    QueryAction::Reply
}

fn refusal(query: &Query<'_>) -> Option<u8> {
    if query.edns.is_some_and(|e| e.version > 0) {
        return Some(rcode::BADVERS);
    }
    match (query.qclass, query.qtype) {
        (_, 0 | rtype::OPT) => Some(rcode::FORMERR),
        (CLASS_IN, qtype) if !(249..=rtype::ANY).contains(&qtype) => None,
        // TKEY, TSIG, IXFR, AXFR, MAILB, MAILA, ANY; CH, HS, NONE, ANY.
        _ => Some(rcode::REFUSED),
    }
}

/// Writes the requested records. Returns `false` if the name has none of that type, in which case the reply carries a
/// SOA.
fn write(table: &NameTable, query: &Query<'_>, found: &LookupResult<'_>, spin: u32, reply: &mut Reply<'_, '_>) -> bool {
    let pointer = |reply: &mut Reply<'_, '_>, name: &[u8]| {
        reply.record(Section::Answer, &QUESTION_NAME, rtype::PTR, TTL, &[name]);
        true
    };
    match (found, query.qtype) {
        (LookupResult::Addresses(a), rtype::A | rtype::AAAA) => addresses(query.qtype, a, spin, reply),
        (LookupResult::Alias(a), rtype::A | rtype::AAAA) => addresses(query.qtype, a, spin, reply),
        (LookupResult::Localhost, rtype::A | rtype::AAAA) => {
            let local = Addresses {
                v4: vec![Ipv4Addr::LOCALHOST],
                v6: vec![Ipv6Addr::LOCALHOST],
            };
            addresses(query.qtype, &local, 0, reply)
        }
        (LookupResult::Pointer(p), rtype::PTR) => match table.wire(p.vni, &p.service, p.form) {
            Some(name) => pointer(reply, &name),
            None => false,
        },
        (LookupResult::LocalhostPointer, rtype::PTR) => pointer(reply, b"\x09localhost\0"),
        (
            LookupResult::Port {
                vni,
                service,
                port,
                addresses,
            },
            rtype::SRV,
        ) => {
            let Some(target) = table.wire(*vni, service, Form::Vip) else {
                return false;
            };
            // Offset of the target name: after pointer, type, class, TTL, length, priority, weight and port.
            let at = reply.len() + 2 + 10 + 6;
            let number = port.to_be_bytes();
            // Priority 0, weight 1: there is one target, the VIP, which balances.
            if reply.record(
                Section::Answer,
                &QUESTION_NAME,
                rtype::SRV,
                TTL,
                &[&[0, 0, 0, 1], &number, &target],
            ) {
                extra(addresses, at, reply);
            }
            true
        }
        _ => false,
    }
}

/// The addresses of one family, shuffled by `spin`; as many as fit.
fn addresses(qtype: u16, a: &Addresses, spin: u32, reply: &mut Reply<'_, '_>) -> bool {
    let mut put = |octets: &[u8]| reply.record(Section::Answer, &QUESTION_NAME, qtype, TTL, &[octets]);
    if qtype == rtype::A {
        shuffled(&a.v4, spin).all(|ip| put(&ip.octets()));
        !a.v4.is_empty()
    } else {
        shuffled(&a.v6, spin).all(|ip| put(&ip.octets()));
        !a.v6.is_empty()
    }
}

/// Yields each item once. `spin` varies both the first item and the step, so that clients of a dead task fall back
/// evenly on the others.
pub(crate) fn shuffled<T>(all: &[T], spin: u32) -> impl Iterator<Item = &T> {
    let (n, spin) = (all.len(), spin as usize);
    // Most names have one address, which needs no division.
    let (first, step) = if n < 2 { (0, 0) } else { (spin % n, step(n, spin) % n) };
    let next = move |at: &usize| Some(if at + step < n { at + step } else { at + step - n });
    std::iter::successors(Some(first), next)
        .take(n)
        .filter_map(|at| all.get(at))
}

/// A step coprime to the length visits each index once; n + 1 always qualifies.
fn step(n: usize, spin: usize) -> usize {
    let round = (spin / n).wrapping_mul(0x9e37_79b1) >> 7;
    (round % n + 1..=n + 1).find(|s| coprime(*s, n)).unwrap_or(1)
}

fn coprime(mut a: usize, mut b: usize) -> bool {
    while b > 0 {
        (a, b) = (b, a % b);
    }
    a == 1
}

/// Adds the addresses of the name at offset `at` as additional records, if they fit. This saves the client a query.
fn extra(a: &Addresses, at: usize, reply: &mut Reply<'_, '_>) {
    let Ok(at) = u16::try_from(at) else { return };
    let owner = (0xc000 | at).to_be_bytes();
    let v4 =
        a.v4.iter()
            .all(|ip| reply.record(Section::Additional, &owner, rtype::A, TTL, &[&ip.octets()]));
    let v6 =
        a.v6.iter()
            .all(|ip| reply.record(Section::Additional, &owner, rtype::AAAA, TTL, &[&ip.octets()]));
    if !(v4 && v6) {
        reply.not_missed();
    }
}
