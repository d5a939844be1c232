//! The decisions while netd is down.

use super::*;
use crate::outline::{Outline, withhold};

fn table_with_aliases(aliases: &[&str]) -> NameTable {
    let mut intent = intent();
    let web = intent.services.get_mut(&"web".parse::<model::Name>().unwrap()).unwrap();
    let aliases = aliases.iter().map(|alias| (*alias).to_owned()).collect();
    web.spec.literal_aliases.insert("app".parse().unwrap(), aliases);
    NameTable::new(&intent, &endpoints())
}

#[test]
fn only_known_names_and_those_that_cannot_be_public_are_withheld() {
    let table = Outline::new(&table_with_aliases(&["shop.example.org", "cache"])).into_table();
    for (name, qtype, expected) in [
        ("www.example.org", RecordType::A, false),
        ("www.example.app", RecordType::A, false),
        ("58.com", RecordType::A, false),
        ("360.cn", RecordType::A, false),
        ("360.web", RecordType::A, true),
        ("360.cache.app", RecordType::A, true),
        ("0.pool.example.org", RecordType::A, false),
        ("_sip._udp.example.org", RecordType::SRV, false),
        ("1.2.0.192.in-addr.arpa", RecordType::PTR, false),
        ("org", RecordType::NS, false),
        ("new.db", RecordType::A, false),
        ("shop.example.org", RecordType::TXT, false),
        ("shop.example.org", RecordType::A, true),
        ("pg.db", RecordType::A, false),
        ("pg.app", RecordType::A, false),
        ("360.pg", RecordType::A, false),
        ("3.0.78.10.in-addr.arpa", RecordType::PTR, false),
        ("new", RecordType::A, true),
        ("Web.App", RecordType::A, true),
        ("tasks.cache", RecordType::A, true),
        ("cash.app", RecordType::A, false),
        ("tasks.io", RecordType::A, false),
        ("1.new.app", RecordType::A, false),
        ("shop_new.app", RecordType::A, true),
        ("tasks.new-1", RecordType::A, true),
        ("0123456789ab.app", RecordType::A, true),
        ("_http._tcp.new", RecordType::SRV, true),
        ("99.9.77.10.in-addr.arpa", RecordType::PTR, true),
    ] {
        let query = query(name, qtype, None);
        let is_withheld = withhold(&table, &view(&[APP]), &query, Transport::Udp, &mut Vec::new());
        assert_eq!(is_withheld, expected, "{name} {qtype}");
    }
}

#[test]
fn a_query_that_passes_gets_what_a_running_netd_would_give_after_further_changes() {
    const CONTAINER: &str = "web.1.0123456789abcdefghijklmno";
    let outdated = Outline::new(&table_with_aliases(&["example.org"])).into_table();
    // The new aliases cannot be part of a public domain.
    let current = table_with_aliases(&["example.org", "a_b", CONTAINER]);

    let mut queries = Vec::new();
    for name in ["web", "pg", "a_b", "example.org", "other.org", "localhost", CONTAINER] {
        for prefix in ["", "tasks.", "1.", "9.", "_80._tcp.", "www."] {
            for suffix in ["", ".app", ".db", ".secret", ".org"] {
                let types = [RecordType::A, RecordType::SRV, RecordType::TXT, RecordType::DS];
                queries.extend(types.map(|qtype| query(&format!("{prefix}{name}{suffix}"), qtype, None)));
            }
        }
    }

    for view in [view(&[]), view(&[APP]), view(&[DB, APP]), view(&[SECRET])] {
        for query in &queries {
            if !withhold(&outdated, &view, query, Transport::Udp, &mut Vec::new()) {
                let [seen, expected] = [&outdated, &current].map(|table| ask(table, &view, query, Transport::Udp, 0));
                assert_eq!(seen, expected, "{view:?}");
            }
        }
    }
}

#[test]
fn tasks_leave_the_outline_unchanged() {
    assert!(!Outline::differs(&table(), &NameTable::new(&intent(), [])));
    assert!(Outline::differs(&table(), &table_with_aliases(&["example.org"])));
    assert!(Outline::differs(&NameTable::default(), &table()));

    let mut joined = intent();
    let pg = joined.services.get_mut(&"pg".parse::<model::Name>().unwrap()).unwrap();
    pg.spec.networks.push("app".parse().unwrap());
    assert!(Outline::differs(&table(), &NameTable::new(&joined, &endpoints())));
}
