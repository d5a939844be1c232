//! The fuzz target for ARP and neighbour discovery.

use std::net::IpAddr;

use kernel::underlay::{NeighbourMessage, NeighbourPacket};
use model::Mac;

pub(super) fn open(bytes: &[u8]) {
    let _ = NeighbourMessage::parse(bytes);
}

pub(super) fn seeds() -> Vec<Vec<u8>> {
    let mac = Mac([2; 6]);
    let packets = [IpAddr::from([198, 18, 0, 80]), IpAddr::from([0xfd_u8; 16])].map(|address| {
        [
            NeighbourPacket::probe(mac, address),
            NeighbourPacket::query(mac, address, address),
            NeighbourPacket::announcement(mac, address),
        ]
    });
    packets.into_iter().flatten().map(|packet| packet.bytes).collect()
}
