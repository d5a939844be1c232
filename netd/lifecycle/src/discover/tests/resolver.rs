//! Discovery by DNS.

use ::dns::stub::{A, SRV};

use crate::discover::{DiscoverContext, find};

/// RFC 1035, 4.1.1.
const RCODE_NOERROR: u8 = 0;
const RCODE_NXDOMAIN: u8 = 3;
const RCODE_NOTIMP: u8 = 4;

/// A resolver that refuses SRV, and knows the address of one name.
async fn refuses_srv(socket: tokio::net::UdpSocket, known: &'static [u8]) {
    let mut buf = [0; 512];
    while let Ok((n, from)) = socket.recv_from(&mut buf).await {
        let query = &buf[..n];
        let name = &query[12..n - 4];
        let kind = u16::from(query[n - 3]);
        let (code, found) = match kind {
            SRV => (RCODE_NOTIMP, false),
            _ if name != known => (RCODE_NXDOMAIN, false),
            kind => (RCODE_NOERROR, kind == A),
        };

        // The header's flags, and its count of answers.
        let mut out = query.to_vec();
        (out[2], out[3], out[7]) = (0x81, 0x80 | code, u8::from(found));
        if found {
            // A pointer to the name, type A, class IN, a TTL of 60 s, and the four bytes of the address.
            out.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 60, 0, 4, 192, 0, 2, 7]);
        }
        let _ = socket.send_to(&out, from).await;
    }
}

#[tokio::test]
async fn where_srv_is_refused_addresses_are_asked_for_in_the_search_domains_too() {
    // resolv.conf(5) cannot name a port, so use a loopback address unique to this test.
    let socket = tokio::net::UdpSocket::bind("127.83.4.1:53").await.unwrap();
    tokio::spawn(refuses_srv(socket, b"\x08managers\x04corp\x07example\x00"));
    let dir = std::env::temp_dir().join(format!("netd-discover-dns-{}", std::process::id()));
    std::fs::create_dir_all(&dir).unwrap();
    let context = DiscoverContext {
        resolv_conf: dir.join("resolv.conf"),
    };
    let conf = "nameserver 127.83.4.1\nsearch lab.example corp.example\n";
    std::fs::write(&context.resolv_conf, conf).unwrap();
    assert_eq!(find("dns://managers", &context).await.unwrap(), ["192.0.2.7:2377"]);
    let e = find("dns://nobody.example", &context).await.unwrap_err();
    assert!(e.to_string().contains("response code 4"), "{e}");
    std::fs::remove_dir_all(&dir).unwrap();
}
