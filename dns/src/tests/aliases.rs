//! Names of single endpoints.

use hickory_proto::rr::RecordType;
use model::{EndpointRow, EndpointState};

use super::{APP, DB, ask, endpoint, endpoints, intent, query, table, view};
use crate::{NameTable, QueryAction, Transport, View};

fn named(host: u8, state: EndpointState, names: &[&str]) -> EndpointRow {
    let mut row = endpoint(APP, "web", None, host, state);
    row.service = None;
    names.iter().for_each(|name| row.extras.aliases.add(name).unwrap());
    row
}

#[test]
fn aliases_stay_on_their_network_yield_to_services_and_leave_nothing_behind() {
    let rows = [
        named(
            201,
            EndpointState::Ready,
            &["my_box.lan", "login.localhost", "pool", "web", "99.web", "web.app"],
        ),
        named(202, EndpointState::Ready, &["pool"]),
        named(203, EndpointState::Draining, &["pool"]),
    ];
    let mut names = table();
    rows.iter().rev().for_each(|row| names.add_aliases(row));
    assert_eq!(names, NameTable::new(&intent(), endpoints().iter().chain(&rows)));

    let answers = |names: &NameTable, network, name: &str| {
        let reply = ask(
            names,
            &view(&[network]),
            &query(name, RecordType::A, None),
            Transport::Udp,
            0,
        );
        reply.map(|reply| reply.answers).unwrap_or_default()
    };
    for (name, count) in [
        ("pool.", 2),
        ("POOL.app.", 2),
        ("my_box.lan.", 1),
        ("login.localhost.", 1),
    ] {
        assert_eq!(answers(&names, APP, name).len(), count, "{name}");
        assert!(answers(&names, DB, name).is_empty(), "{name}");
    }
    for name in ["web.", "99.web.", "web.app."] {
        assert_eq!(answers(&names, APP, name), answers(&table(), APP, name), "{name}");
    }

    rows.iter().for_each(|row| names.remove_aliases(row));
    assert_eq!(names, table());
}

fn first_answer(names: &NameTable, name: &str, qtype: RecordType) -> Option<String> {
    let mut question = query("x.", qtype, None);
    let labels = name
        .split('.')
        .flat_map(|label| [label.len() as u8].into_iter().chain(label.bytes()));
    question.splice(12..15, labels);
    let reply = ask(names, &view(&[APP]), &question, Transport::Udp, 0)?;
    Some(reply.answers.first()?.data.to_string())
}

#[test]
fn a_tasks_own_names_follow_its_service() {
    let web: model::Name = "web".parse().unwrap();
    for (is_swarms, early, state, address, reverse) in [
        (false, false, EndpointState::Ready, Some("10.77.1.7"), "7.web.app."),
        (true, false, EndpointState::Ready, Some("10.77.1.7"), "web.7.run.app."),
        (true, false, EndpointState::Starting, None, "7.web.app."),
        (false, true, EndpointState::Starting, Some("10.77.1.7"), "7.web.app."),
    ] {
        let mut intent = intent();
        let spec = &mut intent.services.get_mut(&web).unwrap().spec;
        spec.run_mut().image = Some("web:1".into());
        spec.behaviour = is_swarms.then_some(model::spec::Behaviour::Swarm);
        spec.names_before_ready = early;
        let mut row = endpoint(APP, "web", Some(7), 7, state);
        row.extras.aliases = vec!["web.7.run".to_owned(), "mq7".to_owned()].try_into().unwrap();
        let mut names = NameTable::new(&intent, [&row]);
        for name in ["mq7.", "mq7.app.", "web.7.run.", "web.7.run.app."] {
            assert_eq!(first_answer(&names, name, RecordType::A).as_deref(), address, "{name}");
        }
        let pointer = first_answer(&names, "7.1.77.10.in-addr.arpa.", RecordType::PTR);
        assert_eq!(pointer.as_deref(), Some(reverse));

        names.remove_aliases(&row);
        names.update_services(&intent, &[web.clone()].into(), []);
        assert_eq!(names, NameTable::new(&intent, []));
    }
}

#[test]
fn a_star_in_an_alias_matches_only_itself() {
    let mut intent = intent();
    let spec = &mut intent
        .services
        .get_mut(&"web".parse::<model::Name>().unwrap())
        .unwrap()
        .spec;
    spec.literal_aliases = [("app".parse().unwrap(), ["*.example.test".to_owned()].into())].into();
    let names = NameTable::new(&intent, []);
    let answer = |name| first_answer(&names, name, RecordType::A);
    assert_eq!(answer("*.example.test.").as_deref(), Some("10.77.0.2"));
    assert_eq!(answer("www.example.test."), None);
}

#[test]
fn a_name_without_a_dot_is_forwarded_unless_the_view_has_it() {
    let mut intent = intent();
    let web = intent.services.get_mut(&"web".parse::<model::Name>().unwrap()).unwrap();
    web.spec
        .aliases
        .entry("app".parse().unwrap())
        .or_default()
        .add("shop")
        .unwrap();
    let rows = [
        named(201, EndpointState::Ready, &["pool"]),
        named(202, EndpointState::Starting, &["late"]),
    ];
    let names = NameTable::new(&intent, &rows);
    let shut_in = View {
        is_shut_in: true,
        ..view(&[APP])
    };

    for (view, name, expected) in [
        (view(&[APP]), "nas.", QueryAction::ForwardOrReply),
        (view(&[]), "nas.", QueryAction::ForwardOrReply),
        (view(&[APP]), "app.", QueryAction::ForwardOrReply),
        (shut_in, "nas.", QueryAction::Reply),
        (view(&[APP]), "late.", QueryAction::Reply),
        (view(&[DB]), "late.", QueryAction::ForwardOrReply),
        (view(&[APP]), "pg.", QueryAction::ForwardOrReply),
        (view(&[]), "web.", QueryAction::ForwardOrReply),
        (view(&[DB]), "shop.", QueryAction::ForwardOrReply),
        (view(&[DB]), "POOL.", QueryAction::ForwardOrReply),
    ] {
        let mut denial = Vec::new();
        let query = query(name, RecordType::A, None);
        let action = crate::answer(&names, &view, &query, Transport::Udp, 0, &mut denial);
        assert_eq!(action, expected, "{name} in {view:?}");
        assert!(super::parse(&denial).answers.is_empty(), "{name} in {view:?}");
    }
}

#[test]
fn an_alias_with_a_dot_hides_only_the_outside_addresses_and_mail_servers() {
    use QueryAction::{ForwardOtherType, Reply};
    use RecordType::{A, AAAA, ANY, CAA, CNAME, HTTPS, MX, NS, SOA, SRV, TXT};

    let mut intent = intent();
    let web = intent.services.get_mut(&"web".parse::<model::Name>().unwrap()).unwrap();
    let aliases = web.spec.aliases.entry("app".parse().unwrap()).or_default();
    for alias in ["example.org", "shop"] {
        aliases.add(alias).unwrap();
    }
    let rows = [named(201, EndpointState::Ready, &["mail.example.com", "163.com"])];
    let names = NameTable::new(&intent, &rows);
    let open = view(&[DB, APP]);
    let shut_in = View {
        is_shut_in: true,
        ..open.clone()
    };

    for (view, name, for_other_types) in [
        (&open, "example.org.", ForwardOtherType),
        (&open, "tasks.example.org.", ForwardOtherType),
        (&open, "mail.example.com.", ForwardOtherType),
        (&open, "163.com.", ForwardOtherType),
        (&open, "shop.", Reply),
        (&open, "tasks.shop.", Reply),
        (&open, "shop.app.", Reply),
        (&open, "example.org.app.", Reply),
        (&open, "web.app.", Reply),
        (&shut_in, "example.org.", Reply),
    ] {
        for qtype in [A, AAAA, MX, ANY, CAA, CNAME, HTTPS, NS, SOA, SRV, TXT] {
            let query = query(name, qtype, None);
            let is_own_type = matches!(qtype, A | AAAA | MX);
            let action = crate::answer(&names, view, &query, Transport::Udp, 0, &mut Vec::new());
            assert_eq!(
                action,
                if is_own_type { Reply } else { for_other_types },
                "{name} {qtype}"
            );

            let for_host = crate::answer_host(&names, &query, Transport::Udp, 0, &mut Vec::new());
            assert_eq!(for_host, Reply, "{name} {qtype}");
        }
    }
}
