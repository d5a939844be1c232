//! Fuzz targets for DNS: tasks' queries, upstream answers, and the stored outline of the cluster's names.

use dns::{
    NameTable, Transport, View, answer,
    outline::{Outline, withhold},
    upstream::{UpstreamQuery, keep_name_alive, systemd_stub},
};
use model::Intent;

use super::{join, pieces, sure};

/// The outline of [`table`], with a public domain as an alias.
const OUTLINE: &str = r#"{"networks":[{"name":"app","vni":4096,"internal":false}],
    "subnets":["10.77.0.0/16","fd00:77::/64"],"services":["web"],"aliases":[[4096,"shop.example.com"]]}"#;

fn table() -> (NameTable, View) {
    let json = serde_json::json!({
        "revision": 9, "cluster": "c1", "nodes": {}, "blocks": {}, "placements": {},
        "networks": { "app": { "vni": 4096, "subnet": "10.77.0.0/16", "subnet6": "fd00:77::/64", "internal": false, "mtu": null } },
        "services": { "web": {
            "index": 1, "spec": { "networks": ["app"], "publish": [{ "published": 80, "target": 8080, "proto": "tcp" }] },
            "vips": { "app": { "v4": "10.77.0.1", "v6": "fd00:77::1" } },
            "ports": { "80/tcp": { "spec": { "published": 80, "target": 8080, "proto": "tcp" }, "mark": 1 } },
            "generation": 1, "problem": null,
        } },
    });
    let intent: Intent = sure(serde_json::from_value(json));
    let view = View {
        is_shut_in: false,
        has_way_out: false,
        networks: intent.networks.values().map(|n| n.vni).collect(),
    };
    (NameTable::new(&intent, []), view)
}

fn query(name: &str, kind: u16, edns: bool) -> Vec<u8> {
    let mut out = vec![0x12, 0x34, 1, 0, 0, 1, 0, 0, 0, 0, 0, u8::from(edns)];
    for label in name.split('.').filter(|l| !l.is_empty()) {
        out.push(u8::try_from(label.len()).unwrap_or(63));
        out.extend_from_slice(label.as_bytes());
    }
    out.push(0);
    out.extend_from_slice(&kind.to_be_bytes());
    out.extend_from_slice(&[0, 1]);
    if edns {
        out.extend_from_slice(&[0, 0, 41, 16, 0, 0, 0, 128, 0, 0, 0]);
    }
    out
}

/// The first byte selects how the query arrived.
pub(super) fn open(octets: &[u8]) {
    let Some((what, query)) = octets.split_first() else {
        return;
    };
    let transport = match what & 1 {
        0 => Transport::Udp,
        _ => Transport::Tcp,
    };
    let (table, view) = table();
    let mut out = Vec::new();
    answer(&table, &view, query, transport, u32::from(*what), &mut out);

    let outlined = sure(serde_json::from_str::<Outline>(OUTLINE)).into_table();
    withhold(&outlined, &view, query, transport, &mut out);
    answer(&outlined, &view, query, transport, u32::from(*what), &mut out);

    if let Some(foreign) = UpstreamQuery::parse(query, transport) {
        let _ = systemd_stub::judge(&foreign, None);
        let _ = (foreign.encode(7), foreign.encode_without_edns(7));
        foreign.reply_with_error(2, &mut out);
    }
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let mut out = Vec::new();
    for (name, kind) in [
        ("web", 1),
        ("web", 28),
        ("tasks.web", 1),
        ("web.app", 255),
        ("_8080._tcp.web", 33),
        ("1.0.77.10.in-addr.arpa", 12),
        ("example.com", 15),
        ("shop.example.com", 6),
        ("web.1.0123456789abcdefghijklmno", 1),
        ("printer.local", 1),
        ("", 2),
    ] {
        for edns in [false, true] {
            out.push([&[0][..], &query(name, kind, edns)].concat());
            out.push([&[1][..], &query(name, kind, edns)].concat());
        }
    }
    out
}

/// Two pieces: the query and the upstream answer.
pub(super) fn open_upstream(octets: &[u8]) {
    let all = pieces(octets);
    let [query, message, ..] = all.as_slice() else {
        return;
    };
    for transport in [Transport::Udp, Transport::Tcp] {
        let Some(foreign) = UpstreamQuery::parse(query, transport) else {
            return;
        };
        if let dns::upstream::UpstreamReply::Answer(a) = foreign.classify_response(0x1234, message) {
            let mut out = Vec::new();
            let _ = (a.ttl(), a.truncated(), a.size(), a.has_ns());
            foreign.reply(&a, 1, &mut out);
            keep_name_alive(&mut out);

            let _ = systemd_stub::judge(&foreign, Some(&a));
        }
    }
}

pub(super) fn upstream_seeds() -> Vec<Vec<u8>> {
    let asked = query("example.com", 1, true);
    let mut said = query("example.com", 1, false);
    said[2..4].copy_from_slice(&[0x81, 0x80]);
    said[7] = 2;
    for n in 0..2 {
        said.extend_from_slice(&[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 192, 0, 2, n]);
    }
    let mut missing = query("example.com", 1, false);
    missing[2..4].copy_from_slice(&[0x81, 0x83]);

    // systemd-resolved marks the replies that it makes up itself as authoritative.
    let mut own_and_empty = query("example.com", 1, false);
    own_and_empty[2..4].copy_from_slice(&[0x85, 0x80]);
    let mut own_loopback = own_and_empty.clone();
    own_loopback[7] = 1;
    own_loopback.extend_from_slice(&[0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 0, 2]);

    // The SOA record has the root for both of its names, and then five numbers.
    let mut missing_with_soa = missing.clone();
    missing_with_soa[9] = 1;
    missing_with_soa.extend_from_slice(&[0xc0, 12, 0, 6, 0, 1, 0, 0, 0, 60, 0, 22, 0, 0]);
    missing_with_soa.extend(60u32.to_be_bytes().repeat(5));

    [said, missing, own_and_empty, own_loopback, missing_with_soa]
        .map(|reply| join(&[asked.clone(), reply]))
        .into()
}

/// Reads the outline that netd stores for its stand-in, and classifies some queries with it.
pub(super) fn open_outline(octets: &[u8]) {
    let Ok(outline) = serde_json::from_slice::<Outline>(octets) else {
        return;
    };
    let outlined = outline.into_table();

    let (_, view) = table();
    let mut out = Vec::new();
    for name in ["web", "tasks.web.app", "shop.example.com", "1.0.77.10.in-addr.arpa"] {
        withhold(&outlined, &view, &query(name, 1, false), Transport::Udp, &mut out);
    }
}

pub(super) fn outline_seeds() -> Vec<Vec<u8>> {
    vec![OUTLINE.into()]
}
