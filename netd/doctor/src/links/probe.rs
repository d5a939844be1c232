//! Encodes and sends the UDP datagrams that test the link to another node.
//!
//! A probe consists of a prefix that identifies the *run* (one examination by `netctl doctor`), a [`Label`], and
//! padding. Nothing replies to it: [`super::receiver`] records its arrival on the other node.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr, UdpSocket},
};

use kernel::underlay::allow_fragments;
use model::{NodeId, NodeRow};
use serde::{Deserialize, Serialize};

/// Size of a probe that fits every path, in bytes with the IP header.
pub(super) const SMALL_PROBE_BYTES: u16 = 128;
const IPV4_AND_UDP_HEADERS: u16 = 20 + 8;
const IPV6_AND_UDP_HEADERS: u16 = 40 + 8;
/// MTUs that occur in practice. A [thorough](Sender::thorough) sender tries each.
const USUAL_MTUS: [u16; 20] = [
    576, 1000, 1200, 1280, 1300, 1350, 1380, 1400, 1420, 1440, 1450, 1460, 1476, 1480, 1492, 1500, 4000, 8500, 8896,
    9000,
];

/// The kind of a probe. The search for the MTU relies on `Tunnel` sorting last.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Probe {
    /// A small datagram to the gossip port.
    Gossip,
    /// The largest tunnel packet, which routers may fragment.
    Fragmentable,
    /// A tunnel packet of this size that must stay whole.
    Tunnel(u16),
}

/// The sender's observations about one peer.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Sent {
    /// Probes that the sender's own firewall dropped.
    pub filtered: BTreeSet<Probe>,
    /// TCP ports that took no connection, with the error.
    pub closed: BTreeMap<u16, String>,
}

/// The start of each probe of a run. As a VXLAN header it lacks the flag "VNI valid" (RFC 7348 5), so the tunnel's
/// socket discards the probe before a data path sees or counts it.
pub(super) fn run_prefix(run: u64) -> Vec<u8> {
    [&[0; 8][..], &run.to_be_bytes()].concat()
}

/// The sender's id in eight bytes, and the kind of the probe in two. Every value is valid.
pub(super) type Label = [u8; 10];

fn encode_label(from: NodeId, probe: Probe) -> Vec<u8> {
    let number = match probe {
        Probe::Gossip => 0,
        Probe::Fragmentable => 1,
        Probe::Tunnel(size) => size,
    };
    [&from.0.to_be_bytes()[..], &number.to_be_bytes()].concat()
}

pub(super) fn decode_label([from @ .., high, low]: Label) -> (NodeId, Probe) {
    let probe = match u16::from_be_bytes([high, low]) {
        0 => Probe::Gossip,
        1 => Probe::Fragmentable,
        size => Probe::Tunnel(size),
    };
    (NodeId(u64::from_be_bytes(from)), probe)
}

/// Sends this node's probes for one run.
pub struct Sender {
    pub run: u64,
    pub me: NodeId,
    /// The source address of this node's tunnel.
    pub source: IpAddr,
    /// The largest tunnel packet that this node sends, in bytes with the outer IP header.
    pub largest_packet: u16,
    /// Whether to search for the path's MTU too. A link that fails a quick round gets a thorough one.
    pub thorough: bool,
}

impl Sender {
    /// Sends the probes to a node, and returns those that this host's firewall dropped.
    ///
    /// Other errors are ignored here, and show up as lost probes.
    pub fn send(&self, to: &NodeRow) -> BTreeSet<Probe> {
        let mut probes = vec![
            Probe::Gossip,
            Probe::Tunnel(SMALL_PROBE_BYTES),
            Probe::Tunnel(self.largest_packet),
        ];
        if self.thorough {
            probes.extend(
                USUAL_MTUS
                    .into_iter()
                    .filter(|mtu| *mtu < self.largest_packet)
                    .map(Probe::Tunnel),
            );
            probes.push(Probe::Fragmentable);
        }

        // Linux fails the send with EPERM if a local rule drops the packet.
        let is_filtered = |e: io::Error| e.kind() == io::ErrorKind::PermissionDenied;
        probes
            .into_iter()
            .filter(|probe| self.send_one(*probe, to).is_err_and(is_filtered))
            .collect()
    }

    fn send_one(&self, probe: Probe, row: &NodeRow) -> io::Result<usize> {
        let tunnel = SocketAddr::new(row.datapath_addr, row.datapath_port);
        let (from, to, size) = match probe {
            Probe::Gossip if row.gossip.is_ipv4() => (IpAddr::from([0u8; 4]), row.gossip, SMALL_PROBE_BYTES),
            Probe::Gossip => (IpAddr::from([0u8; 16]), row.gossip, SMALL_PROBE_BYTES),
            Probe::Fragmentable => (self.source, tunnel, self.largest_packet),
            Probe::Tunnel(size) => (self.source, tunnel, size),
        };

        let headers = if to.is_ipv4() {
            IPV4_AND_UDP_HEADERS
        } else {
            IPV6_AND_UDP_HEADERS
        };
        let mut payload = [run_prefix(self.run), encode_label(self.me, probe)].concat();
        payload.resize(usize::from(size.max(SMALL_PROBE_BYTES) - headers), 0);

        let socket = UdpSocket::bind((from, 0))?;
        allow_fragments(&socket, probe == Probe::Fragmentable)?;
        socket.send_to(&payload, to)
    }
}
