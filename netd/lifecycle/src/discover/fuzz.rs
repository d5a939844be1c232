//! Fuzz targets for registry URLs and responses, with their seed inputs. `tests/fuzz` runs them.
//!
//! Results are discarded: a target fails only by panicking.

use ::dns::stub::{self, A, AAAA, SRV};
use netd_config::registry_url::{Url, expand_entry, expand_list};

use super::{DiscoverContext, consul, etcd, file, http::HttpAnswer, open, zk};

// The first byte of an input to `answer`.
const CONSUL: u8 = 0;
const ETCD: u8 = 1;
const ZOOKEEPER: u8 = 2;
const DNS: u8 = 3;
const REGISTRY_KINDS: u8 = 4;

const QUERY_ID: u16 = 0x1234;
const QUERY_NAME: &str = "managers.example.net";

/// Feeds the input to every parser of URLs and address lists.
pub fn url(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let context = DiscoverContext {
        resolv_conf: "/dev/null".into(),
    };
    if let Ok(url) = text.parse::<Url>() {
        // Exercise `Display` too.
        let _ = url.to_string();
    }
    let _ = open(&text, &context);
    let _ = expand_entry(&text);
    let _ = expand_list(&text);
    let _ = file::parse_lines(&text);
}

pub fn url_seeds() -> Vec<Vec<u8>> {
    [
        "nodes://192.0.2.1,192.0.2.2:2377,10.0.0.[1:9]",
        "nodes://[2001:db8::1]:2377,host-[01:12].example.net",
        "file:///etc/netd/managers?ttl=30s",
        "token://NETD1-aaaa-bbbb@192.0.2.1:2377",
        "dns://managers.example.net:2377",
        "dns://_netd._tcp.example.net",
        "etcd://192.0.2.1:2379,192.0.2.2/one/two?ttl=10s",
        "consul://127.0.0.1:8500/netd",
        "zk://127.0.0.1:2181/a/b",
        "10.0.0.1\n# a comment\n10.0.0.[2:5]:99, host\n",
    ]
    .map(|text| text.as_bytes().to_vec())
    .into()
}

/// Parses the input as a registry's response. The first byte selects the kind of registry.
pub fn answer(bytes: &[u8]) {
    let Some((selector, rest)) = bytes.split_first() else {
        return;
    };
    let Ok(url) = "etcd://192.0.2.1/netd".parse::<Url>() else {
        return;
    };
    let body = HttpAnswer {
        status: 200,
        body: rest.to_vec().into(),
    };

    match selector % REGISTRY_KINDS {
        CONSUL => drop(consul::parse_addresses(&body, &url)),
        ETCD => drop(etcd::parse_addresses(&body, &url)),
        ZOOKEEPER => zk::parse_for_fuzzing(rest),
        _ => parse_dns_response(rest),
    }
    let _ = body.unexpected_answer(&url);
}

fn parse_dns_response(response: &[u8]) {
    for kind in [A, AAAA, SRV] {
        if let Some(query) = stub::encode_query(QUERY_ID, QUERY_NAME, kind) {
            let _ = stub::parse_response(&query, response, kind);
            // Prefix the matching question, as a resolver would.
            let _ = stub::parse_response(&query, &[query.as_slice(), response].concat(), kind);
        }
    }
}

/// One valid response of each kind of registry.
pub fn answer_seeds() -> Vec<Vec<u8>> {
    let consul = br#"[{"Key":"netd/a","Value":"MTkyLjAuMi4xOjIzNzc="},{"Value":null}]"#;
    let etcd = br#"{"header":{},"kvs":[{"key":"YQ==","value":"MTkyLjAuMi4xOjIzNzc="}],"count":"1"}"#;
    let seed = |selector: u8, response: &[u8]| [&[selector], response].concat();
    vec![
        seed(CONSUL, consul),
        seed(ETCD, etcd),
        seed(ZOOKEEPER, &zookeeper_children()),
        seed(DNS, &srv_response()),
    ]
}

fn zookeeper_children() -> Vec<u8> {
    [
        &[0, 0, 0, 1][..], // xid
        &[0; 8],           // zxid
        &[0; 4],           // no error
        &[0, 0, 0, 2],     // two strings
        b"\0\0\0\x04a:23", // one of four bytes
        &[0xff; 4],        // and a null string
    ]
    .concat()
}

/// A response with two SRV records, whose targets use name compression.
fn srv_response() -> Vec<u8> {
    let mut message = stub::encode_query(QUERY_ID, QUERY_NAME, SRV).unwrap_or_default();
    if let Some(header) = message.get_mut(2..8) {
        // The flags of a response, one question, two answers.
        header.copy_from_slice(&[0x81, 0x80, 0, 1, 0, 2]);
    }
    for target in [&b"\x02m1\xc0\x15"[..], b"\xc0\x0c"] {
        // A pointer to the question's name, type SRV, class IN, TTL 60.
        message.extend_from_slice(&[0xc0, 12, 0, 33, 0, 1, 0, 0, 0, 60]);
        // Priority 1, weight 1, port 2377.
        let data = [&[0, 1, 0, 1, 9, 73], target].concat();
        message.extend_from_slice(&(data.len() as u16).to_be_bytes());
        message.extend_from_slice(&data);
    }
    message
}
