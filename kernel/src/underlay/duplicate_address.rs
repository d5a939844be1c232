//! Asks the link for other holders of one of this host's addresses (RFC 5227 2.1.1, RFC 4862 5.4.2).
//!
//! The probes have no source address, so they change no host's neighbour table.

use std::{
    collections::BTreeSet,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

use model::Mac;

use super::raw_socket::RawSocket;

const TRIES: usize = 2;
const WAIT: Duration = Duration::from_millis(100);
const MAX_ANSWERS: usize = 256;
/// The start of an ARP packet for IPv4 on Ethernet.
const ARP: [u8; 6] = [0, 1, 8, 0, 6, 4];
const ICMPV6: u8 = 58;
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;

/// The MACs other than `mac` that answer for `address` on a device. Blocks for 200 ms.
pub fn other_holders(device: u32, mac: Mac, address: IpAddr) -> io::Result<BTreeSet<Mac>> {
    let (socket, ethertype, (to, probe)) = match address {
        // The offsets of ARP's sender address, and of an advertisement's target.
        IpAddr::V4(a) => (
            RawSocket::packet(device, 14, &a.octets())?,
            libc::ETH_P_ARP,
            arp_probe(mac, a),
        ),
        IpAddr::V6(a) => (
            RawSocket::packet(device, 48, &a.octets())?,
            libc::ETH_P_IPV6,
            solicitation(a),
        ),
    };
    for _ in 0..TRIES {
        socket.send_frame(device, ethertype, to, &probe)?;
        std::thread::sleep(WAIT);
    }
    let frames = std::iter::from_fn(|| socket.receive_frame()).take(MAX_ANSWERS);
    let claims = frames.filter(|(p, _)| p.starts_with(&ARP) || (p[6], p[40]) == (ICMPV6, ADVERTISEMENT));
    Ok(claims.map(|(_, from)| Mac(from)).filter(|from| *from != mac).collect())
}

fn arp_probe(mac: Mac, address: Ipv4Addr) -> ([u8; 6], Vec<u8>) {
    (
        [0xff; 6],
        [&ARP[..], &[0, 1], &mac.0, &[0; 10], &address.octets()].concat(),
    )
}

fn solicitation(address: Ipv6Addr) -> ([u8; 6], Vec<u8>) {
    const LENGTH: u8 = 24;
    let [.., a, b, c] = address.octets();
    let group = [0xff, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0xff, a, b, c];
    let header = [0x60, 0, 0, 0, 0, LENGTH, ICMPV6, 255];
    let mut packet = [
        &header[..],
        &[0; 16],
        &group,
        &[SOLICITATION],
        &[0; 7],
        &address.octets(),
    ]
    .concat();
    let words = packet[8..]
        .chunks(2)
        .map(|w| u32::from(u16::from_be_bytes([w[0], w[1]])));
    let sum = words.sum::<u32>() + u32::from(LENGTH) + u32::from(ICMPV6);
    // One's complement addition is addition modulo 0xffff.
    packet[42..44].copy_from_slice(&(!((sum % 0xffff) as u16)).to_be_bytes());
    ([0x33, 0x33, 0xff, a, b, c], packet)
}
