use hickory_proto::{
    op::{Edns, Message, MessageType, OpCode, Query, ResponseCode},
    rr::{
        Name, RData, Record, RecordType,
        rdata::{A, CNAME, SOA},
    },
};

use super::*;
use crate::upstream::{UpstreamAnswer, UpstreamQuery, UpstreamReply};

fn name(n: &str) -> Name {
    Name::from_ascii(n).unwrap()
}

fn a(owner: &str, ttl: u32, last: u8) -> Record {
    Record::from_rdata(name(owner), ttl, RData::A(A::new(192, 0, 2, last)))
}

fn soa(ttl: u32, minimum: u32) -> Record {
    Record::from_rdata(
        name("example.com."),
        ttl,
        RData::SOA(SOA::new(
            name("ns.example.com."),
            name("root.example.com."),
            1,
            2,
            3,
            4,
            minimum,
        )),
    )
}

/// An upstream's answer to `www.example.com A` under id 7.
fn upstream(code: ResponseCode, answers: Vec<Record>, authorities: Vec<Record>) -> Message {
    let mut m = Message::new(7, MessageType::Response, OpCode::Query);
    m.metadata.response_code = code;
    m.add_query(Query::query(name("www.example.com."), RecordType::A));
    m.add_answers(answers);
    m.authorities.extend(authorities);
    let mut edns = Edns::new();
    edns.set_max_payload(4096);
    m.edns = Some(edns);
    m
}

fn asked(size: Option<u16>) -> UpstreamQuery {
    UpstreamQuery::parse(&query("wWw.ExAmple.com.", RecordType::A, size), Transport::Udp).unwrap()
}

fn judged(m: &Message) -> UpstreamAnswer {
    match asked(None).classify_response(7, &m.to_vec().unwrap()) {
        UpstreamReply::Answer(a) => a,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_query_upstream_is_our_own() {
    let m = parse(&asked(None).encode(7));
    assert_eq!((m.metadata.id, m.queries.len()), (7, 1));
    assert!(m.metadata.recursion_desired);
    assert_eq!(m.edns.unwrap().max_payload(), 1232);
    assert_eq!(asked(None).key(), asked(Some(4096)).key(), "shared between clients");
    let other = UpstreamQuery::parse(&query("www.example.com.", RecordType::AAAA, None), Transport::Udp).unwrap();
    assert_ne!(asked(None).key(), other.key());
}

#[test]
fn servers_that_do_not_know_edns_are_asked_without() {
    let m = parse(&asked(Some(4096)).encode_without_edns(9));
    assert_eq!((m.metadata.id, m.queries.len()), (9, 1));
    assert!(m.edns.is_none() && m.metadata.recursion_desired && !m.metadata.authentic_data);
}

/// Clients share answers, so AD is always requested upstream. Only clients that ask for it see it (RFC 6840 5.7, 5.8).
#[test]
fn authentic_data_is_told_to_those_who_ask() {
    let client = |ad: bool, dnssec: bool| {
        let mut m = parse(&query("www.example.com.", RecordType::A, dnssec.then_some(1232)));
        m.metadata.authentic_data = ad;
        if let Some(edns) = &mut m.edns {
            edns.set_dnssec_ok(true);
        }
        UpstreamQuery::parse(&m.to_vec().unwrap(), Transport::Udp).unwrap()
    };
    let mut signed = upstream(ResponseCode::NoError, vec![a("www.example.com.", 60, 1)], vec![]);
    signed.metadata.authentic_data = true;
    let answer = judged(&signed);
    for (ad, dnssec) in [(false, false), (true, false), (false, true), (true, true)] {
        let f = client(ad, dnssec);
        assert!(parse(&f.encode(7)).metadata.authentic_data);
        assert_eq!(f.key(), client(false, dnssec).key(), "shared");
        let mut out = Vec::new();
        f.reply(&answer, 0, &mut out);
        assert_eq!(
            parse(&out).metadata.authentic_data,
            ad || dnssec,
            "AD {ad}, DO {dnssec}"
        );
    }
}

#[test]
fn how_long_an_answer_is_kept() {
    use ResponseCode::{NXDomain, NoError};
    let www = |ttl| vec![a("www.example.com.", ttl, 1)];
    let cname = |ttl| {
        Record::from_rdata(
            name("www.example.com."),
            ttl,
            RData::CNAME(CNAME(name("x.example.com."))),
        )
    };
    let table: Vec<(&str, Message, u32)> = vec![
        ("one", upstream(NoError, www(25), vec![]), 25),
        (
            "the least",
            upstream(NoError, vec![cname(20), a("x.example.com.", 60, 1)], vec![]),
            20,
        ),
        ("a year", upstream(NoError, www(31_536_000), vec![]), 30),
        ("negative ttl", upstream(NoError, www(0x8000_0001), vec![]), 0),
        ("no such name", upstream(NXDomain, vec![], vec![soa(90, 3)]), 3),
        (
            "no such name for an hour",
            upstream(NXDomain, vec![], vec![soa(3600, 3600)]),
            5,
        ),
        (
            "no such name behind an alias",
            upstream(NXDomain, vec![cname(2)], vec![soa(90, 30)]),
            2,
        ),
        ("no data", upstream(NoError, vec![], vec![soa(4, 30)]), 4),
        (
            "no data behind an alias",
            upstream(NoError, vec![cname(3600)], vec![soa(90, 3)]),
            3,
        ),
        ("no data, no SOA", upstream(NoError, vec![], vec![]), 0),
        ("only an alias", upstream(NoError, vec![cname(3600)], vec![]), 0),
    ];
    for (what, m, ttl) in table {
        assert_eq!(judged(&m).ttl(), ttl, "{what}");
    }
    let mut cut = upstream(NoError, vec![a("www.example.com.", 60, 1)], vec![]);
    cut.metadata.truncation = true;
    assert!(judged(&cut).truncated());
    assert_eq!(judged(&cut).ttl(), 0);
}

#[test]
fn forgeries_are_ignored_and_failures_passed_over() {
    let good = upstream(ResponseCode::NoError, vec![a("www.example.com.", 60, 1)], vec![]);
    let f = asked(None);
    let bytes = good.to_vec().unwrap();
    assert!(matches!(f.classify_response(7, &bytes), UpstreamReply::Answer(_)));
    let mut question = good.clone();
    question.queries[0].set_name(name("www.example.org."));
    let mut qtype = good.clone();
    qtype.queries[0].set_query_type(RecordType::AAAA);
    let mut refused = good.clone();
    refused.metadata.response_code = ResponseCode::Refused;
    let mut formerr = Message::new(7, MessageType::Response, OpCode::Query);
    formerr.metadata.response_code = ResponseCode::FormErr;
    let cut = bytes[..bytes.len() - 20].to_vec();
    let table: Vec<(&str, u16, Vec<u8>, UpstreamReply)> = vec![
        ("wrong id", 8, bytes.clone(), UpstreamReply::Ignore),
        ("a query", 7, f.encode(7), UpstreamReply::Ignore),
        ("other name", 7, question.to_vec().unwrap(), UpstreamReply::Ignore),
        ("other type", 7, qtype.to_vec().unwrap(), UpstreamReply::Ignore),
        ("short", 7, bytes[..9].to_vec(), UpstreamReply::Ignore),
        ("refused", 7, refused.to_vec().unwrap(), UpstreamReply::NextServer),
        (
            "format error without question",
            7,
            formerr.to_vec().unwrap(),
            UpstreamReply::AskPlain,
        ),
        ("broken", 7, cut, UpstreamReply::NextServer),
    ];
    for (what, id, message, expected) in table {
        assert_eq!(f.classify_response(id, &message), expected, "{what}");
    }
}

#[test]
fn the_client_gets_its_own_id_case_and_age() {
    let answers = vec![a("www.example.com.", 60, 1), a("www.example.com.", 2, 2)];
    let answer = judged(&upstream(ResponseCode::NoError, answers, vec![soa(90, 30)]));
    for size in [None, Some(1232)] {
        let mut out = Vec::new();
        asked(size).reply(&answer, 5, &mut out);
        let m = parse(&out);
        assert_eq!(m.metadata.id, 0x1234);
        assert_eq!(m.queries[0].name().to_ascii(), "wWw.ExAmple.com.");
        assert_eq!(m.answers.iter().map(|r| r.ttl).collect::<Vec<_>>(), [55, 0]);
        assert_eq!(m.authorities.len(), 1);
        assert_eq!(m.edns.is_some(), size.is_some());
        assert!(m.metadata.recursion_available && m.metadata.recursion_desired && !m.metadata.truncation);
    }
}

/// Sections of a reply in short.
fn sections(out: &[u8]) -> (usize, usize, usize, bool) {
    let m = parse(out);
    (
        m.answers.len(),
        m.authorities.len(),
        m.additionals.len(),
        m.metadata.truncation,
    )
}

/// Without EDNS the limit is 512 octets. Extra records are dropped silently; dropping answers sets TC (RFC 2181 9).
#[test]
fn what_is_too_long_for_udp_keeps_what_was_asked_for() {
    let www = |n: u8| (0..n).map(|n| a("www.example.com.", 60, n)).collect::<Vec<_>>();
    let ns = |n: u8| (0..n).map(|_| soa(60, 30)).collect::<Vec<_>>();
    // Answers, authorities, additional records; what a client without EDNS gets of them.
    let table = [
        ((2, 1, 2), (2, 1, 2, false)),
        ((2, 1, 40), (2, 1, 0, false)),
        ((20, 6, 0), (20, 0, 0, false)),
        ((20, 6, 30), (20, 0, 0, false)),
        ((60, 0, 0), (29, 0, 0, true)),
        ((60, 1, 1), (29, 0, 0, true)),
        ((0, 1, 40), (0, 1, 0, false)),
        ((0, 0, 0), (0, 0, 0, false)),
    ];
    for ((answers, authorities, additional), expected) in table {
        let mut m = upstream(ResponseCode::NoError, www(answers), ns(authorities));
        m.additionals.extend(www(additional));
        let answer = judged(&m);
        let mut out = Vec::new();
        asked(None).reply(&answer, 5, &mut out);
        assert_eq!(sections(&out), expected, "{answers} {authorities} {additional}");
        assert!(out.len() <= 512);
        assert!(parse(&out).answers.iter().all(|r| r.ttl == 55));
        asked(Some(1232)).reply(&answer, 0, &mut out);
        let all = (answers.into(), authorities.into(), additional.into(), false);
        assert_eq!(sections(&out), all, "all of it fits 1232 octets");
    }
    let mut out = Vec::new();
    asked(None).reply_with_error(crate::rcode::SERVFAIL, &mut out);
    assert_eq!(parse(&out).metadata.response_code, ResponseCode::ServFail);
}

/// The authority section proves non-existence, so a validating client must retry over TCP (RFC 4035 3.1.3).
#[test]
fn a_proof_that_does_not_fit_is_missed() {
    let mut q = parse(&query("www.example.com.", RecordType::A, Some(512)));
    q.edns.as_mut().unwrap().set_dnssec_ok(true);
    let f = UpstreamQuery::parse(&q.to_vec().unwrap(), Transport::Udp).unwrap();
    let proofs = (0..20).map(|_| soa(60, 30)).collect();
    let answer = judged(&upstream(ResponseCode::NXDomain, vec![], proofs));
    let mut out = Vec::new();
    f.reply(&answer, 0, &mut out);
    assert_eq!(sections(&out), (0, 0, 0, true));
}

#[test]
fn a_message_that_is_cut_within_a_record_counts_as_truncated() {
    let answers = (0..60).map(|n| a("www.example.com.", 60, n)).collect();
    let mut message = upstream(ResponseCode::NoError, answers, vec![]);
    message.metadata.truncation = true;
    let verdict = asked(None).classify_response(7, &message.to_vec().unwrap()[..512]);
    assert!(matches!(verdict, UpstreamReply::Answer(answer) if answer.truncated()));
}

#[test]
fn a_client_gets_a_datagram_as_large_as_it_accepts() {
    let answers = (0..150).map(|n| a("www.example.com.", 60, n)).collect();
    let answer = judged(&upstream(ResponseCode::NoError, answers, vec![]));
    let mut out = Vec::new();
    asked(Some(4096)).reply(&answer, 0, &mut out);
    assert_eq!(sections(&out), (150, 0, 0, false));
}
