//! Reads and configures the kernel's WireGuard device through generic netlink (linux/wireguard.h).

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

const WG_GENL_VERSION: u8 = 1;
const WG_CMD_GET_DEVICE: u8 = 0;
const WG_CMD_SET_DEVICE: u8 = 1;

const WGDEVICE_A_IFNAME: u16 = 2;
const WGDEVICE_A_PRIVATE_KEY: u16 = 3;
const WGDEVICE_A_LISTEN_PORT: u16 = 6;
const WGDEVICE_A_PEERS: u16 = 8;

const WGPEER_A_PUBLIC_KEY: u16 = 1;
const WGPEER_A_FLAGS: u16 = 3;
const WGPEER_A_ENDPOINT: u16 = 4;
const WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL: u16 = 5;
const WGPEER_A_LAST_HANDSHAKE_TIME: u16 = 6;
const WGPEER_A_ALLOWEDIPS: u16 = 9;
const WGPEER_F_REMOVE_ME: u32 = 1;
const WGPEER_F_REPLACE_ALLOWEDIPS: u32 = 2;

const WGALLOWEDIP_A_FAMILY: u16 = 1;
const WGALLOWEDIP_A_IPADDR: u16 = 2;
const WGALLOWEDIP_A_CIDR_MASK: u16 = 3;

const INET: [u8; 2] = (libc::AF_INET as u16).to_ne_bytes();
const INET6: [u8; 2] = (libc::AF_INET6 as u16).to_ne_bytes();

pub(super) struct Genl {
    socket: Socket,
    family: u16,
}

impl Genl {
    /// Opens a socket for the device in the calling thread's namespace.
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
        generic::request(self.family, command, WG_GENL_VERSION, |writer| {
            build(writer.string(WGDEVICE_A_IFNAME, WIREGUARD))
        })
    }

    pub(super) fn observe(&mut self) -> Result<ObservedWireguard, NetlinkError> {
        let mut observed = ObservedWireguard::default();
        let request = self.request(WG_CMD_GET_DEVICE, |_| {});
        // Only the first message describes the device, and a peer may continue in the next one.
        for answer in self.socket.dump(&request)? {
            let device = generic::attrs(&answer);
            observed.private_key = read_key(device, WGDEVICE_A_PRIVATE_KEY).unwrap_or(observed.private_key);
            observed.port = device.u16(WGDEVICE_A_LISTEN_PORT).unwrap_or(observed.port);
            for peer in nested_items(device, WGDEVICE_A_PEERS) {
                let key = read_key(peer, WGPEER_A_PUBLIC_KEY).ok_or(NetlinkError::Short)?;
                read_peer(peer, observed.peers.entry(key).or_default());
            }
        }
        Ok(observed)
    }

    /// Sends one request for each step. All are tried, and the first refusal is the error.
    pub(super) fn apply(&mut self, steps: &[WireguardStep]) -> Result<(), NetlinkError> {
        let requests = Vec::from_iter(
            steps
                .iter()
                .map(|step| self.request(WG_CMD_SET_DEVICE, |writer| write_step(writer, step))),
        );
        self.socket
            .execute(&requests)?
            .into_iter()
            .collect::<Result<(), _>>()
            .map_err(NetlinkError::Refused)
    }
}

fn read_key(attributes: Attrs<'_>, kind: u16) -> Option<WireguardKey> {
    attributes.get(kind)?.try_into().ok().map(WireguardKey)
}

fn nested_items(attributes: Attrs<'_>, kind: u16) -> impl Iterator<Item = Attrs<'_>> {
    Attrs(attributes.get(kind).unwrap_or_default()).map(|(_, item)| Attrs(item))
}

/// Merges one message's attributes of a peer into `observed`.
fn read_peer(peer: Attrs<'_>, observed: &mut ObservedPeer) {
    observed.endpoint = peer
        .get(WGPEER_A_ENDPOINT)
        .and_then(read_sockaddr)
        .or(observed.endpoint);
    observed.keepalive = peer
        .u16(WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL)
        .unwrap_or(observed.keepalive);
    if let Some(seconds) = peer
        .get(WGPEER_A_LAST_HANDSHAKE_TIME)
        .and_then(|time| time.first_chunk())
    {
        observed.last_handshake = u64::from_ne_bytes(*seconds);
    }
    observed
        .allowed
        .extend(nested_items(peer, WGPEER_A_ALLOWEDIPS).filter_map(read_allowed_ip));
}

fn read_allowed_ip(net: Attrs<'_>) -> Option<IpNet> {
    let address = read_address(net.get(WGALLOWEDIP_A_IPADDR)?)?;
    let prefix_len = *net.get(WGALLOWEDIP_A_CIDR_MASK)?.first()?;
    IpNet::new(address, prefix_len).ok()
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

fn encode_sockaddr(address: &SocketAddr) -> Vec<u8> {
    let port = address.port().to_be_bytes();
    match address.ip() {
        IpAddr::V4(ip) => [&INET[..], &port, &ip.octets(), &[0; 8]].concat(),
        IpAddr::V6(ip) => [&INET6[..], &port, &[0; 4], &ip.octets(), &[0; 4]].concat(),
    }
}

fn write_step(writer: &mut Writer, step: &WireguardStep) {
    match step {
        WireguardStep::SetPrivateKey(key) => writer.bytes(WGDEVICE_A_PRIVATE_KEY, &key.0),
        WireguardStep::SetPort(port) => writer.bytes(WGDEVICE_A_LISTEN_PORT, &port.to_ne_bytes()),
        WireguardStep::RemovePeer(key) => write_item(writer, WGDEVICE_A_PEERS, |peer| {
            peer.bytes(WGPEER_A_PUBLIC_KEY, &key.0)
                .bytes(WGPEER_A_FLAGS, &WGPEER_F_REMOVE_ME.to_ne_bytes());
        }),
        WireguardStep::SetEndpoint(key, endpoint) => write_item(writer, WGDEVICE_A_PEERS, |peer| {
            peer.bytes(WGPEER_A_PUBLIC_KEY, &key.0)
                .bytes(WGPEER_A_ENDPOINT, &encode_sockaddr(endpoint));
        }),
        WireguardStep::SetKeepalive(key, seconds) => write_item(writer, WGDEVICE_A_PEERS, |peer| {
            peer.bytes(WGPEER_A_PUBLIC_KEY, &key.0)
                .bytes(WGPEER_A_PERSISTENT_KEEPALIVE_INTERVAL, &seconds.to_ne_bytes());
        }),
        WireguardStep::SetAddress(key, address) => write_item(writer, WGDEVICE_A_PEERS, |peer| {
            peer.bytes(WGPEER_A_PUBLIC_KEY, &key.0)
                .bytes(WGPEER_A_FLAGS, &WGPEER_F_REPLACE_ALLOWEDIPS.to_ne_bytes());
            write_item(peer, WGPEER_A_ALLOWEDIPS, |net| {
                net.bytes(WGALLOWEDIP_A_FAMILY, &INET)
                    .bytes(WGALLOWEDIP_A_IPADDR, &address.octets())
                    .bytes(WGALLOWEDIP_A_CIDR_MASK, &[32]);
            });
        }),
    };
}

/// Writes a list with one item.
fn write_item(writer: &mut Writer, kind: u16, item: impl FnOnce(&mut Writer)) -> &mut Writer {
    writer.nest(kind, |list| {
        list.nest(0, item);
    })
}
