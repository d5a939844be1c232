//! The fuzz target for a trace: tapped packets, and steps from another node.

use netd_trace::{Step, packet::Packet};

pub(super) fn open(bytes: &[u8]) {
    let _ = Packet::parse(bytes, 4789);
    let _ = serde_json::from_slice::<Step>(bytes);
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let ipv4 = [0x45, 0, 0, 110, 0, 0, 0, 0, 64, 17, 0, 0, 198, 18, 0, 1, 198, 18, 0, 2];
    let vxlan = [0x80, 0, 0x12, 0xb5, 0, 90, 0, 0, 8, 0, 0, 0, 0, 16, 1, 0];
    let tcp = [0x80, 0, 0, 80, 0, 0, 0, 1, 0, 0, 0, 0, 0x50, 2, 1, 0, 0, 0, 0, 0];
    let syn = [&[0x60, 0, 0, 0, 0, 20, 6, 64][..], &[0xfd; 32], &tcp].concat();
    vec![
        [&ipv4[..], &vxlan, &[2; 14], &syn].concat(),
        syn,
        br#"{"bind":{"task":"web.1","proto":"udp","to":"198.18.0.2:80"}}"#.to_vec(),
    ]
}
