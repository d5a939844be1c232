//! Names of single endpoints.

use hickory_proto::rr::RecordType;
use model::{EndpointRow, EndpointState};

use super::{APP, DB, ask, endpoint, endpoints, intent, query, table, view};
use crate::{NameTable, Transport};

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
            &["my_box.lan", "pool", "web", "99.web", "web.app"],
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
    for (name, count) in [("pool.", 2), ("POOL.app.", 2), ("my_box.lan.", 1)] {
        assert_eq!(answers(&names, APP, name).len(), count, "{name}");
        assert!(answers(&names, DB, name).is_empty(), "{name}");
    }
    for name in ["web.", "99.web.", "web.app."] {
        assert_eq!(answers(&names, APP, name), answers(&table(), APP, name), "{name}");
    }

    rows.iter().for_each(|row| names.remove_aliases(row));
    assert_eq!(names, table());
}
