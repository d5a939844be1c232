//! Tests how the programs clamp the maximum segment size of a client's SYN.

use super::{
    detached::bench,
    packets::{Spec, TCP, checksum, pseudo},
    world::isolated,
};
use crate::bpf::Hook;

/// A SYN with these TCP options and a valid checksum, for a backend on another node.
fn syn_with(options: [u8; 8]) -> Vec<u8> {
    let spec = Spec {
        payload: options.len(),
        ..Spec::new(TCP, "203.0.113.9:40000", "198.18.0.1:81")
    };
    let mut packet = spec.build();

    // The payload becomes a part of the header, which then has seven words.
    let tcp = &mut packet[34..];
    tcp[12] = 7 << 4;
    tcp[20..].copy_from_slice(&options);
    tcp[16..18].fill(0);
    let sum = checksum(tcp, pseudo(spec.from.ip(), spec.to.ip(), TCP, tcp.len()));
    tcp[16..18].copy_from_slice(&sum.to_be_bytes());
    packet
}

#[test]
fn only_a_well_formed_mss_that_is_too_large_changes() {
    isolated(|world| {
        let bench = bench(world);
        // 1460 is [5, 180], and 1410 is [5, 130].
        for (case, options, clamped) in [
            ("first", [2, 4, 5, 180, 1, 1, 1, 1], Some([2, 4, 5, 130, 1, 1, 1, 1])),
            (
                "odd offset",
                [3, 3, 7, 2, 4, 5, 180, 0],
                Some([3, 3, 7, 2, 4, 5, 130, 0]),
            ),
            ("last", [1, 1, 4, 2, 2, 4, 35, 0], Some([1, 1, 4, 2, 2, 4, 5, 130])),
            ("small", [2, 4, 2, 24, 1, 1, 1, 1], None),
            ("after the end", [0, 2, 2, 4, 5, 180, 0, 0], None),
            ("length 0", [9, 0, 2, 4, 5, 180, 0, 0], None),
            ("cut short", [1, 1, 1, 1, 1, 2, 4, 35], None),
        ] {
            let (_, sent) = bench.run(Hook::Netdev, &syn_with(options));
            assert_eq!(sent[12..], syn_with(clamped.unwrap_or(options))[12..], "{case}");
        }
    });
}
