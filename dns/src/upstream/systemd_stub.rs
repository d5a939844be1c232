//! Decides which answers of systemd-resolved's stub a task may get.
//!
//! netd asks the stub, so that the host's split DNS, DNS over TLS and validation apply to tasks too. But the stub also
//! serves `/etc/hosts`, where a host's own public name often has the address 127.0.1.1. In a task, that address leads
//! to the task itself. And the stub keeps some names from its servers. For these cases netd asks the servers behind
//! the stub, as Swarm does for all names.

use std::net::{IpAddr, Ipv4Addr};

use super::{ANSWER, TYPE_AND_CLASS_LEN, UpstreamAnswer, UpstreamKey, UpstreamQuery};
use crate::wire::{QName, Reader, flag, rcode, rtype};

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
    /// The stub has not asked its servers. Ask them, and keep the stub's response if they fail.
    AskServersToo,
    /// `/etc/hosts` has the name, but in the other family only, which hides the public addresses of this one.
    /// Treat the answer as [`StubVerdict::Replace`] if this query gets an [own loopback address](has_own_loopback).
    DependsOn(UpstreamQuery),
}

/// Judges the stub's response to `query`. `answer` is `None` if the stub has responded with an error.
pub fn judge(query: &UpstreamQuery, answer: Option<&UpstreamAnswer>) -> StubVerdict {
    let Some(answer) = answer.filter(|answer| answer.flags & flag::RCODE == u16::from(rcode::NOERROR)) else {
        return if is_kept_from_servers(query) {
            StubVerdict::AskServersToo
        } else {
            StubVerdict::PassOn
        };
    };
    if has_own_loopback(answer) {
        return StubVerdict::Replace;
    }

    // The stub marks only its own answers as authoritative.
    let is_own_and_empty = answer.flags & flag::AA != 0 && addresses(answer).is_empty();
    match for_other_family(query) {
        // The stub has followed a cached CNAME into `/etc/hosts`. For the other family it may have used its cache
        // instead, so that query would show nothing.
        Some(_) if is_own_and_empty && answer.counts[ANSWER] > 0 => StubVerdict::AskServersToo,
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

/// By default, the stub leaves hosts without a dot to LLMNR, and names below `local` to multicast DNS.
fn is_kept_from_servers(query: &UpstreamQuery) -> bool {
    let Some(name) = QName::read(&mut Reader::new(&query.question, 0)) else {
        return false;
    };
    let is_address_query = matches!(query.qtype, rtype::A | rtype::AAAA);
    let is_below_local = name.labels().next_back() == Some(b"local".as_slice());
    is_below_local || (name.labels().len() == 1 && is_address_query)
}

/// Turns an A query into one for AAAA, and the reverse. Returns `None` for other types.
fn for_other_family(query: &UpstreamQuery) -> Option<UpstreamQuery> {
    let type_offset = query.question.len().checked_sub(TYPE_AND_CLASS_LEN)?;
    let other_type = match query.qtype {
        rtype::A => rtype::AAAA,
        rtype::AAAA => rtype::A,
        _ => return None,
    };

    // The key begins like the question, so the type has the same offset in both.
    let mut other = query.clone();
    other.qtype = other_type;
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
    use crate::{
        Transport,
        upstream::{MAX_DENIAL_TTL, UpstreamReply},
    };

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
            assert_eq!(judge(&query, Some(&answer)), verdict, "{address} for {ttl} s");
        }

        let (query, empty) = exchange(NAME, |message| message.metadata.authoritative = true);
        assert!(matches!(judge(&query, Some(&empty)), StubVerdict::DependsOn(_)));
    }

    #[test]
    fn a_denial_is_doubted_only_for_names_that_the_stub_keeps_from_its_servers() {
        for (name, verdict) in [
            ("db.corp.local.", StubVerdict::AskServersToo),
            ("db.", StubVerdict::AskServersToo),
            ("db.example.org.", StubVerdict::PassOn),
        ] {
            let (query, denial) = exchange(name, deny);
            assert_eq!(judge(&query, Some(&denial)), verdict, "{name}");
            assert_eq!(judge(&query, None), verdict, "{name}");
        }
    }

    #[test]
    fn neither_netd_nor_a_task_caches_the_servers_denial_for_long() {
        let (query, denial) = exchange("db.corp.local.", deny);
        assert_eq!(denial.ttl(), MAX_DENIAL_TTL);

        let mut reply = Vec::new();
        query.reply(&denial, 0, &mut reply);
        assert_eq!(Message::from_vec(&reply).unwrap().authorities[0].ttl, MAX_DENIAL_TTL);
    }
}
