//! The family `wireguard` of generic netlink (linux/wireguard.h).

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use model::encryption::WireguardKey;
use netlink_sys::protocols::NETLINK_GENERIC;
use nix::errno::Errno;
use overlay::{
    names::WIREGUARD,
    wireguard::{ObservedPeer, ObservedWireguard, WireguardStep},
};

use super::error::WireguardError;
use crate::netlink::{Attrs, NetlinkError, Request, Socket, Writer, generic};

const VERSION: u8 = 1;
const GET_DEVICE: u8 = 0;
const SET_DEVICE: u8 = 1;

const DEVICE_NAME: u16 = 2;
const DEVICE_PRIVATE_KEY: u16 = 3;
const DEVICE_PORT: u16 = 6;
const DEVICE_PEERS: u16 = 8;

const PEER_KEY: u16 = 1;
const PEER_FLAGS: u16 = 3;
const PEER_ENDPOINT: u16 = 4;
const PEER_KEEPALIVE: u16 = 5;
const PEER_LAST_HANDSHAKE: u16 = 6;
const PEER_ALLOWED: u16 = 9;
const FLAG_REMOVE: u32 = 1;
const FLAG_REPLACE_ALLOWED: u32 = 2;

const ALLOWED_FAMILY: u16 = 1;
const ALLOWED_ADDRESS: u16 = 2;
const ALLOWED_PREFIX: u16 = 3;

const INET: [u8; 2] = (libc::AF_INET as u16).to_ne_bytes();
const INET6: [u8; 2] = (libc::AF_INET6 as u16).to_ne_bytes();

pub(super) struct Genl {
    socket: Socket,
    family: u16,
}

impl Genl {
    /// For the device in the calling thread's namespace.
    pub(super) fn open() -> Result<Genl, WireguardError> {
        let mut socket = Socket::open(NETLINK_GENERIC)?;
        let answer = match socket.get(&generic::get_family("wireguard")) {
            Err(e) if e.is(Errno::ENOENT) => return Err(WireguardError::Missing),
            other => other?,
        };
        let family = generic::family_id(&answer).ok_or(NetlinkError::Short)?;
        Ok(Genl { socket, family })
    }

    fn request(&self, command: u8, build: impl FnOnce(&mut Writer)) -> Request {
        generic::request(self.family, command, VERSION, |w| {
            build(w.string(DEVICE_NAME, WIREGUARD))
        })
    }

    pub(super) fn observe(&mut self) -> Result<ObservedWireguard, NetlinkError> {
        let mut out = ObservedWireguard::default();
        let request = self.request(GET_DEVICE, |_| {});
        // Only the first message describes the device, and a peer may continue in the next one.
        for answer in self.socket.dump(&request)? {
            let device = generic::attrs(&answer);
            out.private_key = key(device, DEVICE_PRIVATE_KEY).unwrap_or(out.private_key);
            out.port = device.u16(DEVICE_PORT).unwrap_or(out.port);
            for peer in list(device, DEVICE_PEERS) {
                let key = key(peer, PEER_KEY).ok_or(NetlinkError::Short)?;
                read_peer(peer, out.peers.entry(key).or_default());
            }
        }
        Ok(out)
    }

    pub(super) fn apply(&mut self, steps: &[WireguardStep]) -> Result<(), NetlinkError> {
        let requests = Vec::from_iter(
            steps
                .iter()
                .map(|step| self.request(SET_DEVICE, |w| write_step(w, step))),
        );
        self.socket
            .execute(&requests)?
            .into_iter()
            .collect::<Result<(), _>>()
            .map_err(NetlinkError::Refused)
    }
}

fn key(attributes: Attrs<'_>, kind: u16) -> Option<WireguardKey> {
    attributes.get(kind)?.try_into().ok().map(WireguardKey)
}

fn list(attributes: Attrs<'_>, kind: u16) -> impl Iterator<Item = Attrs<'_>> {
    Attrs(attributes.get(kind).unwrap_or_default()).map(|(_, item)| Attrs(item))
}

fn read_peer(peer: Attrs<'_>, out: &mut ObservedPeer) {
    out.endpoint = peer.get(PEER_ENDPOINT).and_then(read_sockaddr).or(out.endpoint);
    out.keepalive = peer.u16(PEER_KEEPALIVE).unwrap_or(out.keepalive);
    if let Some(seconds) = peer.get(PEER_LAST_HANDSHAKE).and_then(|time| time.first_chunk()) {
        out.last_handshake = u64::from_ne_bytes(*seconds);
    }
    out.allowed.extend(list(peer, PEER_ALLOWED).filter_map(|net| {
        IpNet::new(
            read_address(net.get(ALLOWED_ADDRESS)?)?,
            *net.get(ALLOWED_PREFIX)?.first()?,
        )
        .ok()
    }));
}

fn read_address(bytes: &[u8]) -> Option<IpAddr> {
    let v4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Reads `struct sockaddr_in` or `sockaddr_in6`.
fn read_sockaddr(bytes: &[u8]) -> Option<SocketAddr> {
    let port = u16::from_be_bytes(*bytes.get(2..)?.first_chunk()?);
    let address = if bytes.starts_with(&INET) { 4..8 } else { 8..24 };
    Some(SocketAddr::new(read_address(bytes.get(address)?)?, port))
}

fn sockaddr(at: &SocketAddr) -> Vec<u8> {
    let port = at.port().to_be_bytes();
    match at.ip() {
        IpAddr::V4(a) => [&INET[..], &port, &a.octets(), &[0; 8]].concat(),
        IpAddr::V6(a) => [&INET6[..], &port, &[0; 4], &a.octets(), &[0; 4]].concat(),
    }
}

fn write_step(w: &mut Writer, step: &WireguardStep) {
    match step {
        WireguardStep::SetPrivateKey(key) => w.bytes(DEVICE_PRIVATE_KEY, &key.0),
        WireguardStep::SetPort(port) => w.bytes(DEVICE_PORT, &port.to_ne_bytes()),
        WireguardStep::RemovePeer(key) => write_item(w, DEVICE_PEERS, |peer| {
            peer.bytes(PEER_KEY, &key.0)
                .bytes(PEER_FLAGS, &FLAG_REMOVE.to_ne_bytes());
        }),
        WireguardStep::SetEndpoint(key, endpoint) => write_item(w, DEVICE_PEERS, |peer| {
            peer.bytes(PEER_KEY, &key.0).bytes(PEER_ENDPOINT, &sockaddr(endpoint));
        }),
        WireguardStep::SetKeepalive(key, seconds) => write_item(w, DEVICE_PEERS, |peer| {
            peer.bytes(PEER_KEY, &key.0)
                .bytes(PEER_KEEPALIVE, &seconds.to_ne_bytes());
        }),
        WireguardStep::SetAddress(key, address) => write_item(w, DEVICE_PEERS, |peer| {
            peer.bytes(PEER_KEY, &key.0)
                .bytes(PEER_FLAGS, &FLAG_REPLACE_ALLOWED.to_ne_bytes());
            write_item(peer, PEER_ALLOWED, |net| {
                net.bytes(ALLOWED_FAMILY, &INET)
                    .bytes(ALLOWED_ADDRESS, &address.octets())
                    .bytes(ALLOWED_PREFIX, &[32]);
            });
        }),
    };
}

/// Writes a list with one item.
fn write_item(w: &mut Writer, kind: u16, item: impl FnOnce(&mut Writer)) -> &mut Writer {
    w.nest(kind, |list| {
        list.nest(0, item);
    })
}
