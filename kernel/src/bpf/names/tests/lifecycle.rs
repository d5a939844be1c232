//! When the program answers, and when it yields.

use std::collections::BTreeSet;

use super::*;

const LONGEST: &str = "a-name-of-sixty-two-bytes-which-fills-the-key-to-its-last-byte";

fn fill(program: &mut NameProgram) -> usize {
    let tasks = |name, count| (1..=count).map(move |slot| endpoint(0, 300 + slot, name, slot));
    let rows: Vec<_> = tasks("few", 3)
        .chain(tasks("most", 14))
        .chain(tasks("many", 15))
        .collect();
    let services = ["few", "most", "many", LONGEST].map(|name| (name, service(2, &[0])));
    program
        .replace(table(services, &rows).changes_since(&KernelTable::default()))
        .unwrap()
}

/// The response code and the number of answers, or `None` if the port is closed.
fn ask(name: &str) -> Option<(u8, u8)> {
    let client = client();
    client.send(&query(name, 28)).unwrap();
    match receive(&client) {
        Err(e) if e.kind() == io::ErrorKind::ConnectionRefused => None,
        reply => reply.map(|reply| Some((reply[3] & 15, reply[7]))).unwrap(),
    }
}

/// Whether a later query is answered first, and without an error.
fn is_swallowed(name: &str) -> bool {
    let (client, later) = (client(), query("few", 1));
    client.send(&query(name, 28)).unwrap();
    client.send(&later).unwrap();
    receive(&client).unwrap()[12..].starts_with(b"\x03few\0")
}

#[test]
fn without_a_listener_the_table_answers_and_other_names_wait_for_netd() {
    isolated(|mut program, netns| {
        crate::sysctl::set("net/ipv4/conf/all/rp_filter", "1").unwrap();
        fill(&mut program);
        program.attach(netns, &view(&[1, 0])).unwrap();
        drop(program);
        for (name, count) in [
            ("few", 1),
            ("2.few.app", 1),
            ("15.many", 1),
            ("tasks.most", 14),
            (LONGEST, 1),
        ] {
            assert_eq!(ask(name), Some((0, count)), "{name}");
        }
        for name in ["tasks.many", "www.example.org", &format!("{LONGEST}.app")] {
            assert!(is_swallowed(name), "{name}");
        }
        let client = client();
        let reply = |_| {
            client
                .send(&query("tasks.few", 1))
                .and_then(|_| receive(&client))
                .unwrap()
        };
        assert_eq!(
            (0..300).map(reply).collect::<BTreeSet<_>>().len(),
            6,
            "all orders occur"
        );
        assert_eq!(fill(&mut open()), 0, "a restart writes nothing");
    });
}

#[test]
fn the_last_of_a_services_many_networks_is_searched() {
    isolated(|mut program, netns| {
        fill(&mut program);
        let networks = Vec::from_iter((0..model::limits::MAX_SERVICE_NETWORKS).rev());
        program.attach(netns, &view(&networks)).unwrap();
        assert_eq!(ask("tasks.few"), Some((0, 3)));
    });
}

#[test]
fn a_foreign_listener_silences_the_program_until_netd_returns() {
    isolated(|mut program, netns| {
        fill(&mut program);
        program.attach(netns, &view(&[0])).unwrap();
        let foreign = UdpSocket::bind(SERVER).unwrap();
        assert_eq!(exchange(&client(), &foreign, &query("few", 1)), None);
        // Closing it would not do: the child process of another test may hold a copy.
        foreign.connect("127.0.0.1:9").unwrap();
        assert_eq!(ask("few"), None);
        program.attach(netns, &view(&[0])).unwrap();
        assert_eq!(ask("few"), Some((0, 1)));
    });
}

#[test]
fn a_tasks_own_server_on_port_53_gets_no_query_for_netd() {
    use crate::firewall::dns_port::{self, LISTENER_PORT};
    isolated(|mut program, netns| {
        fill(&mut program);
        program.attach(netns, &view(&[0])).unwrap();
        dns_port::divert(*SERVER.ip()).unwrap();
        let _own = UdpSocket::bind("0.0.0.0:53").unwrap();
        assert_eq!(ask("few"), Some((0, 1)), "netd is down");
        assert!(is_swallowed("www.example.org"));

        let netd = bind_marked_socket(SocketAddrV4::new(*SERVER.ip(), LISTENER_PORT)).unwrap();
        dns_port::receive_on(&netd).unwrap();
        assert_eq!(ask("few"), Some((0, 1)));
        assert_eq!(exchange(&client(), &netd, &query("www.example.org", 1)), None);
    });
}

#[test]
fn new_maps_replace_the_old_ones_and_removal_ends_the_answers() {
    isolated(|mut old, netns| {
        fill(&mut old);
        old.attach(netns, &view(&[0])).unwrap();
        drop(old);
        let pins = || {
            std::fs::read_dir(PINS)
                .unwrap()
                .map(|pin| pin.unwrap().path())
                .collect::<BTreeSet<_>>()
        };
        let before = pins();
        for pin in &before {
            std::fs::rename(pin, format!("{}0", pin.display())).unwrap();
        }
        let mut new = open();
        assert_eq!(pins(), before);
        assert_eq!((ask("few"), new.answers().unwrap()), (Some((0, 1)), 0));
        fill(&mut new);
        new.attach(netns, &view(&[0])).unwrap();
        assert_eq!((ask("few"), new.answers().unwrap()), (Some((0, 1)), 1));

        detach(netns).unwrap();
        assert_eq!(ask("few"), None);
        new.attach(netns, &view(&[0])).unwrap();
        remove(PINS.as_ref()).unwrap();
        assert_eq!(ask("few"), None);
    });
}

#[test]
fn an_attached_program_answers_from_the_table_that_has_replaced_its_first() {
    isolated(|mut program, netns| {
        fill(&mut program);
        program.attach(netns, &view(&[0])).unwrap();

        let names = Vec::from_iter((0..2000).map(|number| format!("s{number}")));
        let many = table(names.iter().map(|name| (name.as_str(), service(2, &[0]))), &[]);
        program.apply(&many.changes_since(&KernelTable::default())).unwrap();
        assert!(program.name_count() > pins::NAMES.initial_entries[0] as usize);
        for name in ["tasks.few", "s0", "s1999"] {
            assert!(matches!(ask(name), Some((0, 1..))), "{name}");
        }
    });
}
