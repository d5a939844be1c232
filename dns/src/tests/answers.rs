use std::collections::BTreeSet;

use hickory_proto::{
    op::ResponseCode,
    rr::RecordType::{self, A, AAAA, ANY, AXFR, DNSKEY, DS, NS, PTR, SOA, SRV, TXT},
};
use model::EndpointState;

use super::*;

#[test]
fn names_of_services() {
    let app = view(&[APP]);
    let both = view(&[DB, APP]);
    let none = view(&[]);
    let secret = view(&[SECRET]);
    let table: &[(&View, &str, RecordType, &str)] = &[
        (&app, "web.", A, "10.77.0.2"),
        (&app, "web.", AAAA, "fd00:77::2"),
        (&app, "WeB.", A, "10.77.0.2"),
        (&app, "web.", TXT, "-"),
        (&app, "empty.", AAAA, "-"),
        (&app, "web.app.", A, "10.77.0.2"),
        (&app, "tasks.web.", A, "10.77.1.1 10.77.1.2 10.77.1.5"),
        (&app, "tasks.web.", AAAA, "fd00:77::1:1 fd00:77::1:2 fd00:77::1:5"),
        (&app, "tasks.web.app.", A, "10.77.1.1 10.77.1.2 10.77.1.5"),
        (&app, "tasks.empty.", A, "-"),
        (&app, "1.web.", A, "10.77.1.1"),
        (&app, "2.web.app.", AAAA, "fd00:77::1:2"),
        (&app, "3.web.", A, "NXDOMAIN"), // draining
        (&app, "4.web.", A, "NXDOMAIN"), // starting
        (&app, "01.web.", A, ">"),       // not a valid slot name
        (&app, "_80._tcp.web.", SRV, "0 1 80 web.app."),
        (&app, "_http._tcp.web.app.", SRV, "0 1 80 web.app."),
        (&app, "_domain._udp.web.", SRV, "0 1 53 web.app."),
        (&app, "_8080._tcp.web.", SRV, "NXDOMAIN"), // the target port is not published
        (&app, "_80._udp.web.", SRV, "NXDOMAIN"),
        (&app, "_80._tcp.web.", A, "-"),
        // An unknown single-label name is never a host.
        (&app, "nobody.", A, "NXDOMAIN"),
        (&app, "com.", A, "NXDOMAIN"),
        (&app, "tasks.", A, "NXDOMAIN"),
        (&app, "_tcp.", SRV, "NXDOMAIN"),
        (&app, "app.", A, "-"),
        // A top-level domain has other records.
        (&app, "com.", NS, ">"),
        (&app, "com.", DS, ">"),
        (&app, "com.", DNSKEY, ">"),
        (&app, "app.", SOA, ">"),
        (&app, "web.", NS, "-"),
        // Public names may end in one of our labels, so key queries are forwarded.
        (&app, "web.", DS, ">"),
        (&app, "web.app.", DNSKEY, ">"),
        (&secret, "vault.", DS, "-"),
        // Without such a service a network's name, `tasks` and numbers claim nothing.
        (&app, "cash.app.", A, ">"),
        (&app, "CASH.App.", AAAA, ">"),
        (&app, "www.web.app.", A, ">"),
        (&app, "a.b.c.app.", A, ">"),
        (&app, "tasks.cash.app.", A, ">"),
        (&app, "1.cash.app.", A, ">"),
        (&app, "_80._tcp.cash.app.", SRV, ">"),
        (&app, "tasks.app.", A, ">"),
        (&app, "tasks.org.", A, ">"),
        (&app, "_ldap._tcp.corp.", SRV, ">"),
        (&app, "cash.db.", A, ">"),
        // The service is on another network only.
        (&app, "pg.app.", A, ">"),
        (&both, "pg.app.", A, ">"),
        // The service has no such task or port.
        (&app, "9.web.app.", A, "NXDOMAIN"),
        (&app, "_81._tcp.web.app.", SRV, "NXDOMAIN"),
        // The names of other networks are outside names. Without a dot, they are denied unless a resolver knows them.
        (&app, "pg.", A, "NXDOMAIN"),
        (&app, "pg.", TXT, ">"),
        (&app, "tasks.pg.", A, ">"),
        (&app, "1.pg.", A, ">"),
        (&app, "_5432._tcp.pg.", SRV, ">"),
        (&app, "pg.db.", A, ">"),
        (&app, "tasks.pg.db.", A, ">"),
        (&view(&[DB]), "web.app.", A, ">"),
        (&app, "db.", A, "NXDOMAIN"),
        (&none, "web.", A, "NXDOMAIN"),
        (&secret, "web.", A, "NXDOMAIN"),
        (&secret, "vault.", A, "10.79.0.2"),
        // The first network of the view that has it.
        (&both, "web.", A, "10.78.0.2"),
        (&both, "web.", AAAA, "-"),
        (&both, "web.app.", A, "10.77.0.2"),
        (&both, "pg.", A, "10.78.0.3"),
        (&both, "empty.", A, "10.77.0.4"),
        (&both, "_5432._tcp.pg.", SRV, "0 1 5432 pg.db."),
        (&app, "example.com.", A, ">"),
        (&app, "www.web.", A, ">"),
        (&app, "tasks.example.com.", A, ">"),
        (&app, "1.com.", A, ">"),
        (&app, "_sip._tcp.example.com.", SRV, ">"),
        (&app, ".", SOA, ">"),
        (&both, "example.com.", A, ">"),
        (&view(&[SECRET, APP]), "example.com.", A, ">"),
        // Internal networks forward nothing. A network that is still unknown may not be internal.
        (&secret, "example.com.", A, "NXDOMAIN"),
        (&secret, "web.app.", A, "NXDOMAIN"),
        (&secret, "com.", DS, "NXDOMAIN"),
        (&secret, ".", NS, "-"),
        (&none, "example.com.", A, ">"),
        (&view(&[9999]), "example.com.", A, "ServFail"),
        (&view(&[9999, SECRET]), "example.com.", A, "ServFail"),
        (&app, "web.", ANY, "Refused"),
        (&app, "example.com.", ANY, ">"),
        (&secret, "example.com.", ANY, "Refused"),
        (&app, "app.", AXFR, "Refused"),
        (&none, "localhost.", A, "127.0.0.1"),
        (&none, "localhost.", AAAA, "::1"),
        (&none, "foo.localhost.", AAAA, ">"),
    ];
    for (view, name, qtype, expected) in table {
        assert_eq!(short(view, name, *qtype), *expected, "{name} {qtype} in {view:?}");
    }
}

#[test]
fn names_of_addresses() {
    let app = view(&[APP]);
    let six = |host: &str| {
        let a: std::net::Ipv6Addr = host.parse().unwrap();
        let nibbles: Vec<String> = a
            .octets()
            .iter()
            .rev()
            .flat_map(|o| [format!("{:x}", o & 15), format!("{:x}", o >> 4)])
            .collect();
        format!("{}.ip6.arpa.", nibbles.join("."))
    };
    let table: &[(&View, String, &str)] = &[
        (&app, "2.0.77.10.in-addr.arpa.".into(), "web.app."),
        (&app, "1.1.77.10.in-addr.arpa.".into(), "1.web.app."),
        (&app, "3.1.77.10.in-addr.arpa.".into(), "3.web.app."), // draining: still has a name
        (&app, "5.1.77.10.in-addr.arpa.".into(), "tasks.web.app."),
        (&app, "9.1.77.10.in-addr.arpa.".into(), "NXDOMAIN"),
        (&app, "99.1.77.10.in-addr.arpa.".into(), "NXDOMAIN"),
        (&app, "x.1.77.10.in-addr.arpa.".into(), "NXDOMAIN"),
        (&app, "x.1.1.77.10.in-addr.arpa.".into(), "NXDOMAIN"),
        (&app, "1.77.10.in-addr.arpa.".into(), "-"),
        (&app, "77.10.in-addr.arpa.".into(), "-"),
        (&app, "10.in-addr.arpa.".into(), ">"),
        (&app, "in-addr.arpa.".into(), ">"),
        (&app, "2.0.78.10.in-addr.arpa.".into(), ">"), // another network
        (&app, "8.8.8.8.in-addr.arpa.".into(), ">"),
        (&app, "1.0.80.10.in-addr.arpa.".into(), ">"),
        (&view(&[SECRET]), "8.8.8.8.in-addr.arpa.".into(), "NXDOMAIN"),
        (&app, "1.0.0.127.in-addr.arpa.".into(), "localhost."),
        (&app, "11.0.0.127.in-addr.arpa.".into(), "NXDOMAIN"),
        (&app, six("fd00:77::2"), "web.app."),
        (&app, six("fd00:77::1:2").to_uppercase(), "2.web.app."),
        (&app, six("fd00:77::1:9"), "NXDOMAIN"),
        (&app, six("::1"), "localhost."),
        (&app, six("2001:db8::1"), ">"),
        (&app, "0.0.d.f.ip6.arpa.".into(), ">"),
        (&app, "7.7.0.0.0.0.d.f.ip6.arpa.".into(), ">"),
        (&app, six("fd00:77::").split_off(32), "-"),
        (&app, "g.0.d.f.ip6.arpa.".into(), ">"),
    ];
    for (view, name, expected) in table {
        assert_eq!(short(view, name, PTR), *expected, "{name}");
    }
}

/// An SRV answer brings the addresses along, and the target's name can be resolved.
#[test]
fn srv_has_the_addresses_with_it() {
    let m = ask(
        &table(),
        &view(&[APP]),
        &query("_http._tcp.web.", SRV, Some(1232)),
        Transport::Udp,
        0,
    )
    .unwrap();
    let extra: Vec<String> = m.additionals.iter().map(|r| format!("{} {}", r.name, r.data)).collect();
    assert_eq!(extra, ["web.app. 10.77.0.2", "web.app. fd00:77::2"]);
}

#[test]
fn the_question_keeps_its_case() {
    let q = query("tAsKs.WeB.", A, None);
    let mut out = Vec::new();
    assert_eq!(
        answer(&table(), &view(&[APP]), &q, Transport::Udp, 0, &mut out),
        QueryAction::Reply
    );
    assert_eq!(out[12..q.len()], q[12..]);
    assert_eq!(parse(&out).answers.len(), 3);
}

#[test]
fn answers_take_turns() {
    let firsts: BTreeSet<String> = (0..3)
        .map(|spin| {
            let m = ask(
                &table(),
                &view(&[APP]),
                &query("tasks.web.", A, None),
                Transport::Udp,
                spin,
            )
            .unwrap();
            assert_eq!(
                m.answers
                    .iter()
                    .map(|r| r.data.to_string())
                    .collect::<BTreeSet<_>>()
                    .len(),
                3
            );
            m.answers[0].data.to_string()
        })
        .collect();
    assert_eq!(firsts.len(), 3);
}

#[test]
fn each_is_followed_by_each_other() {
    let many: Vec<_> = (1..=7)
        .map(|h| endpoint(APP, "web", Some(h.into()), h, EndpointState::Ready))
        .collect();
    let t = NameTable::new(&intent(), &many);
    let mut after_first = BTreeSet::new();
    for spin in 0..700 {
        let q = query("tasks.web.", A, None);
        let m = ask(&t, &view(&[APP]), &q, Transport::Udp, spin).unwrap();
        let all: Vec<String> = m.answers.iter().map(|r| r.data.to_string()).collect();
        assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), 7, "each once");
        after_first.insert((all[0].clone(), all[1].clone()));
    }
    assert_eq!(after_first.len(), 7 * 6);
}

#[test]
fn a_service_without_a_vip_is_its_tasks() {
    let mut i = intent();
    let web = i.services.get_mut(&"web".parse().unwrap()).unwrap();
    web.spec.endpoint_mode = model::spec::EndpointMode::Dnsrr;
    web.vips.clear();
    web.ports.clear();
    let t = NameTable::new(&i, &endpoints());
    let short = |v: &View, name: &str, qtype| -> BTreeSet<String> {
        let m = ask(&t, v, &query(name, qtype, None), Transport::Udp, 0).unwrap();
        m.answers.iter().map(|r| r.data.to_string()).collect()
    };
    let app = view(&[APP]);
    let set = |all: &[&str]| -> BTreeSet<String> { all.iter().map(|a| (*a).to_owned()).collect() };
    assert_eq!(
        short(&app, "web.", A),
        set(&["10.77.1.1", "10.77.1.2", "10.77.1.5"]),
        "ready ones alone"
    );
    assert_eq!(short(&app, "web.app.", A), short(&app, "tasks.web.", A));
    assert_eq!(short(&app, "web.", AAAA).len(), 3);
    assert_eq!(short(&app, "1.web.", A), set(&["10.77.1.1"]));
    assert_eq!(short(&view(&[DB]), "web.", A), set(&[]), "on each network its own");
}

#[test]
fn a_task_without_an_ipv6_listener_is_in_no_aaaa_record() {
    let mut rows = [1, 2].map(|n: u8| endpoint(APP, "web", Some(n.into()), n, EndpointState::Ready));
    rows[0].ipv4_only = true;
    rows[0].extras.aliases.add("first").unwrap();
    let mut table = NameTable::new(&intent(), &rows);
    for (name, records) in [
        ("web.", 0),
        ("tasks.web.", 1),
        ("1.web.", 0),
        ("2.web.", 1),
        ("first.", 0),
    ] {
        let answer = ask(&table, &view(&[APP]), &query(name, AAAA, None), Transport::Udp, 0).unwrap();
        assert_eq!(answer.answers.len(), records, "{name}");
    }
    table.remove_aliases(&rows[0]);
    table.replace_endpoints(&rows[..1], []);
    assert_eq!(table, NameTable::new(&intent(), &rows[1..]));
}

#[test]
fn a_suspected_task_keeps_its_own_name_and_leaves_the_list_unless_it_is_the_last() {
    let mut rows = [1, 2].map(|n: u8| endpoint(APP, "web", Some(n.into()), n, EndpointState::Ready));
    rows[0].ipv4_only = true;
    let unsuspected = NameTable::new(&intent(), &rows);
    for (suspects, name, record, expected) in [
        (&rows[1..], "tasks.web.", A, "10.77.1.1"),
        (&rows[1..], "tasks.web.", AAAA, "fd00:77::1:2"),
        (&rows[1..], "2.web.", A, "10.77.1.2"),
        (&rows[..], "tasks.web.", A, "10.77.1.1 10.77.1.2"),
    ] {
        let mut table = unsuspected.clone();
        table.set_suspected(suspects, true);
        let reply = ask(&table, &view(&[APP]), &query(name, record, None), Transport::Udp, 0).unwrap();
        let addresses = BTreeSet::from_iter(reply.answers.iter().map(|record| record.data.to_string()));
        assert_eq!(Vec::from_iter(addresses).join(" "), expected, "{name} {record}");

        table.set_suspected(suspects, false);
        assert_eq!(table, unsuspected);
    }
}

#[test]
fn a_ready_task_is_listed_before_it_listens() {
    let row = |n: u8, listens: bool| EndpointRow {
        listening: if listens {
            vec![(model::Proto::Tcp, 8080)]
        } else {
            vec![]
        },
        ..endpoint(APP, "web", Some(n.into()), n, EndpointState::Ready)
    };
    let named = |rows: &[EndpointRow], name: &str| -> BTreeSet<String> {
        let t = NameTable::new(&intent(), rows);
        let m = ask(&t, &view(&[APP]), &query(name, A, None), Transport::Udp, 0).unwrap();
        m.answers.iter().map(|r| r.data.to_string()).collect()
    };
    let set = |all: &[&str]| -> BTreeSet<String> { all.iter().map(|a| (*a).to_owned()).collect() };
    let (one, two) = ([row(1, true), row(2, false)], [row(1, false), row(2, false)]);
    assert_eq!(
        named(&one, "tasks.web."),
        set(&["10.77.1.1", "10.77.1.2"]),
        "it may be waiting for its own address to appear"
    );
    assert_eq!(named(&one, "2.web."), set(&["10.77.1.2"]));
    assert_eq!(named(&two, "tasks.web."), set(&["10.77.1.1", "10.77.1.2"]));
}

#[test]
fn members_of_a_database_find_each_other_before_they_are_ready() {
    let named = |early: bool, name: &str| -> BTreeSet<String> {
        let mut i = intent();
        i.services
            .get_mut(&"web".parse().unwrap())
            .unwrap()
            .spec
            .names_before_ready = early;
        let t = NameTable::new(&i, &endpoints());
        let m = ask(&t, &view(&[APP]), &query(name, A, None), Transport::Udp, 0).unwrap();
        m.answers.iter().map(|r| r.data.to_string()).collect()
    };
    let set = |all: &[&str]| -> BTreeSet<String> { all.iter().map(|a| (*a).to_owned()).collect() };
    assert_eq!(
        named(false, "tasks.web."),
        set(&["10.77.1.1", "10.77.1.2", "10.77.1.5"])
    );
    let early = set(&["10.77.1.1", "10.77.1.2", "10.77.1.4", "10.77.1.5"]);
    assert_eq!(named(true, "tasks.web."), early, "all but the one that drains");
    assert_eq!(named(true, "4.web."), set(&["10.77.1.4"]));
    assert_eq!(named(true, "web."), set(&["10.77.0.2"]));
}

#[test]
fn a_port_of_single_nodes_is_not_the_vips() {
    let mut i = intent();
    let web = i.services.get_mut(&"web".parse().unwrap()).unwrap();
    for p in web.ports.values_mut() {
        p.spec.mode = model::PublishMode::Host;
    }
    let t = NameTable::new(&i, &endpoints());
    let m = ask(&t, &view(&[APP]), &query("_80._tcp.web.", SRV, None), Transport::Udp, 0).unwrap();
    assert!(m.answers.is_empty());
}

#[test]
fn edns_is_echoed_and_sets_the_length() {
    let many: Vec<_> = (1..=250)
        .map(|h| endpoint(APP, "web", Some(h.into()), h, EndpointState::Ready))
        .collect();
    let t = NameTable::new(&intent(), &many);
    let table = [
        (None, Transport::Udp, 512, true),
        (Some(100), Transport::Udp, 512, true),
        (Some(800), Transport::Udp, 800, true),
        (Some(65535), Transport::Udp, 1232, true),
        (None, Transport::Tcp, 65535, false),
        (Some(512), Transport::Tcp, 65535, false),
    ];
    for (size, transport, limit, truncated) in table {
        let mut out = Vec::new();
        answer(&t, &view(&[APP]), &query("tasks.web.", A, size), transport, 7, &mut out);
        let m = parse(&out);
        assert!(out.len() <= limit, "{size:?}: {}", out.len());
        assert!(!truncated || out.len() + 16 > limit, "as many as fit");
        assert_eq!(m.metadata.truncation, truncated, "{size:?}");
        assert_eq!(m.edns.as_ref().map(|e| e.max_payload()), size.map(|_| 1232));
        assert!(truncated || m.answers.len() == 250);
    }
    let vast: Vec<_> = (0..6000u32)
        .map(|n| model::EndpointRow {
            v4: Some(std::net::Ipv4Addr::from(0x0a4d_0100 + n)),
            ..endpoint(APP, "web", Some(n), 1, EndpointState::Ready)
        })
        .collect();
    let mut out = Vec::new();
    answer(
        &NameTable::new(&intent(), &vast),
        &view(&[APP]),
        &query("tasks.web.", A, None),
        Transport::Tcp,
        5,
        &mut out,
    );
    let m = parse(&out);
    assert!(!m.metadata.truncation && m.answers.len() > 4000, "by TCP: what fits");
}

fn raw(flags: u16, counts: [u16; 4], rest: &[u8]) -> Vec<u8> {
    let words = [0x1234, flags].into_iter().chain(counts);
    words.flat_map(u16::to_be_bytes).chain(rest.iter().copied()).collect()
}

#[test]
fn malformed_queries_get_a_code() {
    // 16 has two names; hickory prints the one of TSIG.
    use ResponseCode::{BADSIG as BADVERS, FormErr, NotImp, Refused};
    let web = b"\x03web\0\0\x01\0\x01";
    let opt = |version: u8| [b"\0\0\x29\x04\xd0\0".as_slice(), &[version], b"\0\0\0\0"].concat();
    let with = |opts: &[Vec<u8>]| [web.to_vec(), opts.concat()].concat();
    let long = [b"\x3f".to_vec(), b"a".repeat(63)].concat().repeat(4);
    let table: Vec<(&str, Vec<u8>, ResponseCode)> = vec![
        ("an update", raw(0x2800, [1, 0, 0, 0], web), NotImp),
        ("no question", raw(0, [0; 4], b""), FormErr),
        ("two questions", raw(0, [2, 0, 0, 0], &web.repeat(2)), FormErr),
        ("an answer", raw(0, [1, 1, 0, 0], web), FormErr),
        ("cut short", raw(0, [1, 0, 0, 0], &web[..6]), FormErr),
        ("more behind", raw(0, [1, 0, 0, 0], b"\x03web\0\0\x01\0\x01x"), FormErr),
        ("a pointer", raw(0, [1, 0, 0, 0], b"\xc0\x0c\0\x01\0\x01"), FormErr),
        (
            "a label of 64",
            raw(
                0,
                [1, 0, 0, 0],
                &[b"\x40".to_vec(), b"a".repeat(64), b"\0\0\x01\0\x01".to_vec()].concat(),
            ),
            FormErr,
        ),
        (
            "a name of 257",
            raw(0, [1, 0, 0, 0], &[long, b"\0\0\x01\0\x01".to_vec()].concat()),
            FormErr,
        ),
        ("two OPT", raw(0, [1, 0, 0, 2], &with(&[opt(0), opt(0)])), FormErr),
        (
            "OPT with a name",
            raw(0, [1, 0, 0, 1], &[with(&[]), b"\x01x".to_vec(), opt(0)].concat()),
            FormErr,
        ),
        ("OPT missing", raw(0, [1, 0, 0, 1], web), FormErr),
        ("EDNS 1", raw(0, [1, 0, 0, 1], &with(&[opt(1)])), BADVERS),
        ("class CH", raw(0, [1, 0, 0, 0], b"\x03web\0\0\x01\0\x03"), Refused),
        ("class ANY", raw(0, [1, 0, 0, 0], b"\x03web\0\0\x01\0\xff"), Refused),
        ("type 0", raw(0, [1, 0, 0, 0], b"\x03web\0\0\0\0\x01"), FormErr),
        ("type OPT", raw(0, [1, 0, 0, 0], b"\x03web\0\0\x29\0\x01"), FormErr),
    ];
    for (what, q, code) in table {
        let m = ask(&super::table(), &view(&[APP]), &q, Transport::Udp, 0).unwrap();
        assert_eq!((m.metadata.response_code, m.metadata.id), (code, 0x1234), "{what}");
    }
    let mut out = Vec::new();
    for dropped in [&b""[..], &[0; 11], &raw(0x8000, [1, 0, 0, 0], web)] {
        assert_eq!(
            answer(&super::table(), &view(&[APP]), dropped, Transport::Udp, 0, &mut out),
            QueryAction::Drop
        );
    }
}

/// RFC 1035 3.1: 255 octets with the root's; one more is malformed.
#[test]
fn the_longest_name_is_read() {
    for (last, code) in [(61, None), (62, Some(ResponseCode::FormErr))] {
        let label = |n: usize| [vec![n as u8], b"a".repeat(n)].concat();
        let name = [label(63), label(63), label(63), label(last), b"\0\0\x01\0\x01".to_vec()].concat();
        let m = ask(
            &super::table(),
            &view(&[APP]),
            &raw(0, [1, 0, 0, 0], &name),
            Transport::Udp,
            0,
        );
        assert_eq!(m.map(|m| m.metadata.response_code), code, "{last}");
    }
    let many = [b"\x01a".repeat(127), b"\0\0\x01\0\x01".to_vec()].concat();
    assert!(
        ask(
            &super::table(),
            &view(&[APP]),
            &raw(0, [1, 0, 0, 0], &many),
            Transport::Udp,
            0
        )
        .is_none()
    );
}
