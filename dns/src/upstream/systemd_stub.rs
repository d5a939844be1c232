//! Decides which answers of systemd-resolved's stub a task may get.
//!
//! netd asks the stub, so that the host's split DNS, DNS over TLS and validation apply to tasks too. But the stub also
//! serves `/etc/hosts`, where a host's own public name often has the address 127.0.1.1. In a task, that address leads
//! to the task itself. For such a name netd asks the servers behind the stub, as Swarm does for all names.
//!
//! That query is plain DNS, even if the host uses DNS over TLS. So the stub's denials and errors are final.

use std::net::{IpAddr, Ipv4Addr};

use super::{ANSWER, TYPE_AND_CLASS_LEN, UpstreamAnswer, UpstreamKey, UpstreamQuery};
use crate::wire::{Reader, flag, rcode, rtype};

/// The addresses of the full stub and of the proxy stub. See systemd-resolved.service(8).
const ADDRESSES: [Ipv4Addr; 2] = [Ipv4Addr::new(127, 0, 0, 53), Ipv4Addr::new(127, 0, 0, 54)];

/// Whether a resolver of the host is a stub of systemd-resolved.
pub fn is_stub(server: IpAddr) -> bool {
    ADDRESSES.iter().any(|address| server == *address)
}

/// What to do with the stub's response.
#[derive(Debug, PartialEq, Eq)]
pub enum StubVerdict {
    PassOn,
    /// The answer is the host's own loopback address. Only the servers behind the stub may answer.
    Replace,
    /// `/etc/hosts` has the name, but in the other family only, which hides the public addresses of this one.
    /// Treat the answer as [`StubVerdict::Replace`] if this query gets an [own loopback address](has_own_loopback).
    DependsOn(UpstreamQuery),
}

/// Judges the stub's answer to `query`.
pub fn judge(query: &UpstreamQuery, answer: &UpstreamAnswer) -> StubVerdict {
    if answer.flags & flag::RCODE != u16::from(rcode::NOERROR) {
        return StubVerdict::PassOn;
    }
    if has_own_loopback(answer) {
        return StubVerdict::Replace;
    }

    // The stub marks only its own answers as authoritative.
    let is_own_and_empty = answer.flags & flag::AA != 0 && addresses(answer).is_empty();
    match for_other_family(query) {
        // The stub has followed a cached CNAME into `/etc/hosts`. For the other family it may have used its cache
        // instead, so that query would show nothing.
        Some(_) if is_own_and_empty && answer.counts[ANSWER] > 0 => StubVerdict::Replace,
        Some(other) if is_own_and_empty => StubVerdict::DependsOn(other),
        _ => StubVerdict::PassOn,
    }
}

/// Whether the answer has a loopback address that the stub has made up. Such records have a TTL of 0.
pub fn has_own_loopback(answer: &UpstreamAnswer) -> bool {
    addresses(answer)
        .into_iter()
        .any(|(address, ttl)| ttl == 0 && address.is_loopback())
}

/// Returns the addresses in the answer section, each with its TTL.
fn addresses(answer: &UpstreamAnswer) -> Vec<(IpAddr, u32)> {
    let ttl_offsets = answer.ttl_offsets.iter().take(answer.counts[ANSWER].into());
    ttl_offsets
        .filter_map(|offset| usize::from(*offset).checked_sub(TYPE_AND_CLASS_LEN))
        .filter_map(|offset| Reader::new(&answer.records, offset).record_fields())
        .filter_map(|record| {
            let address = match record.rtype {
                rtype::A => <[u8; 4]>::try_from(record.data).ok().map(IpAddr::from),
                rtype::AAAA => <[u8; 16]>::try_from(record.data).ok().map(IpAddr::from),
                _ => None,
            };
            Some((address?, record.ttl))
        })
        .collect()
}

/// Turns an A query into one for AAAA, and the reverse. Returns `None` for other types.
fn for_other_family(query: &UpstreamQuery) -> Option<UpstreamQuery> {
    let type_offset = query.question.len().checked_sub(TYPE_AND_CLASS_LEN)?;
    let other_type = match Reader::new(&query.question, type_offset).u16()? {
        rtype::A => rtype::AAAA,
        rtype::AAAA => rtype::A,
        _ => return None,
    };

    // The key begins like the question, so the type has the same offset in both.
    let mut other = query.clone();
    let UpstreamKey(key) = &mut other.key;
    for bytes in [&mut other.question, key] {
        *bytes.get_mut(type_offset..)?.first_chunk_mut()? = other_type.to_be_bytes();
    }
    Some(other)
}

#[cfg(test)]
mod tests {
    use hickory_proto::{
        op::{Message, MessageType, OpCode, Query, ResponseCode},
        rr::{Name, RData, Record, RecordType, rdata::SOA},
    };

    use super::*;
    use crate::{Transport, upstream::UpstreamReply};

    /// Returns a query for the IPv4 addresses of `name`, and the answer that `fill` makes of an empty one.
    fn exchange(name: &str, fill: impl FnOnce(&mut Message)) -> (UpstreamQuery, UpstreamAnswer) {
        let mut message = Message::new(7, MessageType::Query, OpCode::Query);
        message.add_query(Query::query(name.parse().unwrap(), RecordType::A));
        let query = UpstreamQuery::parse(&message.to_vec().unwrap(), Transport::Tcp).unwrap();

        message.metadata.message_type = MessageType::Response;
        message.metadata.recursion_available = true;
        fill(&mut message);
        match query.classify_response(7, &message.to_vec().unwrap()) {
            UpstreamReply::Answer(answer) => (query, answer),
            other => panic!("{other:?}"),
        }
    }

    fn deny(message: &mut Message) {
        message.metadata.response_code = ResponseCode::NXDomain;
        let soa = SOA::new(Name::root(), Name::root(), 1, 1800, 900, 604_800, 86_400);
        message.add_authority(Record::from_rdata(Name::root(), 86_400, RData::SOA(soa)));
    }

    #[test]
    fn only_a_loopback_address_that_the_stub_has_made_up_is_replaced() {
        const NAME: &str = "cloud.example.org.";
        for (address, ttl, verdict) in [
            ("127.0.1.1", 0, StubVerdict::Replace),
            ("127.0.1.1", 60, StubVerdict::PassOn),
            ("192.0.2.1", 0, StubVerdict::PassOn),
        ] {
            let record = Record::from_rdata(NAME.parse().unwrap(), ttl, RData::A(address.parse().unwrap()));
            let (query, answer) = exchange(NAME, |message| message.answers.push(record));
            assert_eq!(judge(&query, &answer), verdict, "{address} for {ttl} s");
        }

        let (query, empty) = exchange(NAME, |message| message.metadata.authoritative = true);
        assert!(matches!(judge(&query, &empty), StubVerdict::DependsOn(_)));
    }

    #[test]
    fn a_denial_is_final() {
        for name in ["db.corp.local.", "db.", "db.example.org."] {
            let (query, denial) = exchange(name, deny);
            assert_eq!(judge(&query, &denial), StubVerdict::PassOn, "{name}");
        }
    }
}
