//! Detects whether another machine on the link uses an IP address (RFC 5227 2.1.1, RFC 4862 5.4.2).
//!
//! The probes have no source address, so they change no host's neighbour table.

use std::{collections::BTreeSet, io, net::IpAddr, time::Duration};

use model::Mac;

use super::{neighbour_packet::NeighbourPacket, neighbour_socket::NeighbourSocket};

const PROBE_COUNT: usize = 2;
const PROBE_INTERVAL: Duration = Duration::from_millis(100);

/// The MACs other than `mac` that answer for `address` on a device. Blocks for 200 ms.
pub fn other_holders(device: u32, mac: Mac, address: IpAddr) -> io::Result<BTreeSet<Mac>> {
    let socket = NeighbourSocket::open(device, address)?;
    for _ in 0..PROBE_COUNT {
        socket.send(&NeighbourPacket::probe(mac, address))?;
        std::thread::sleep(PROBE_INTERVAL);
    }

    let claims = socket
        .receive()
        .filter(|(_, message)| message.senders_address() == Some(address));
    Ok(claims.map(|(from, _)| from).filter(|from| *from != mac).collect())
}
