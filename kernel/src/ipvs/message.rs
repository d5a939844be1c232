//! Encodes IPVS steps as netlink messages. Constants come from linux/ip_vs.h; values are in host byte order unless
//! noted.

use std::net::IpAddr;

use mesh::{
    ipvs::{Dest, DestKey, Family, Forward, IpvsStep, IpvsTimeouts, ServiceKey, Settings},
    rules::Transport,
};

use super::genl;
use crate::netlink::{Request, Writer};

/// `IPVS_CMD_*`.
pub(super) mod command {
    pub(crate) const NEW_SERVICE: u8 = 1;
    pub(crate) const SET_SERVICE: u8 = 2;
    pub(crate) const DEL_SERVICE: u8 = 3;
    pub(crate) const GET_SERVICE: u8 = 4;
    pub(crate) const NEW_DEST: u8 = 5;
    pub(crate) const SET_DEST: u8 = 6;
    pub(crate) const DEL_DEST: u8 = 7;
    pub(crate) const GET_DEST: u8 = 8;
    pub(crate) const NEW_DAEMON: u8 = 9;
    pub(crate) const DEL_DAEMON: u8 = 10;
    pub(crate) const SET_CONFIG: u8 = 12;
    pub(crate) const GET_CONFIG: u8 = 13;
    pub(crate) const GET_INFO: u8 = 15;
}

/// `IPVS_CMD_ATTR_*`.
pub(super) mod top {
    pub(crate) const SERVICE: u16 = 1;
    pub(crate) const DEST: u16 = 2;
    pub(crate) const DAEMON: u16 = 3;
    pub(crate) const TIMEOUT_TCP: u16 = 4;
    pub(crate) const TIMEOUT_TCP_FIN: u16 = 5;
    pub(crate) const TIMEOUT_UDP: u16 = 6;
}

/// `IPVS_SVC_ATTR_*`.
pub(super) mod svc {
    pub(crate) const FAMILY: u16 = 1;
    pub(crate) const PROTOCOL: u16 = 2;
    /// 16 bytes (`union nf_inet_addr`); IPv4 uses the first four.
    pub(crate) const ADDRESS: u16 = 3;
    /// In network order.
    pub(crate) const PORT: u16 = 4;
    pub(crate) const FWMARK: u16 = 5;
    /// At most 15 bytes and a NUL.
    pub(crate) const SCHED_NAME: u16 = 6;
    /// `struct ip_vs_flags`: flags, then a mask.
    pub(crate) const FLAGS: u16 = 7;
    pub(crate) const TIMEOUT: u16 = 8;
    /// IPv4: a mask in network order. IPv6: the length of a prefix, in the machine's order.
    pub(crate) const NETMASK: u16 = 9;
    pub(crate) const PE_NAME: u16 = 11;
    pub(crate) const STATS64: u16 = 12;
}

/// `IPVS_STATS_ATTR_*`; numbers of 64 bits within [`svc::STATS64`].
pub(super) mod stats {
    pub(crate) const CONNS: u16 = 1;
    pub(crate) const INPKTS: u16 = 2;
    pub(crate) const OUTPKTS: u16 = 3;
    pub(crate) const INBYTES: u16 = 4;
    pub(crate) const OUTBYTES: u16 = 5;
}

/// `IPVS_DEST_ATTR_*`.
pub(super) mod dst {
    /// 16 bytes (`union nf_inet_addr`); IPv4 uses the first four.
    pub(crate) const ADDRESS: u16 = 1;
    /// In network order.
    pub(crate) const PORT: u16 = 2;
    pub(crate) const FORWARD: u16 = 3;
    pub(crate) const WEIGHT: u16 = 4;
    pub(crate) const UPPER: u16 = 5;
    pub(crate) const LOWER: u16 = 6;
    pub(crate) const FAMILY: u16 = 11;
    pub(crate) const STATS64: u16 = 12;
    pub(crate) const TUNNEL_TYPE: u16 = 13;
}

/// `IPVS_INFO_ATTR_*`.
pub(super) mod info {
    pub(crate) const VERSION: u16 = 1;
}

/// `IP_VS_SVC_F_*`.
pub(super) mod flag {
    pub(crate) const PERSISTENT: u32 = 0x1;
    pub(crate) const ONE_PACKET: u32 = 0x4;
    /// Also `IP_VS_SVC_F_SCHED_MH_FALLBACK` of net/netfilter/ipvs/ip_vs_mh.c.
    pub(crate) const FALLBACK: u32 = 0x8;
    /// Also `IP_VS_SVC_F_SCHED_MH_PORT`.
    pub(crate) const PORT: u32 = 0x10;
    /// No scheduler reads it. It marks netd's services by address.
    pub(crate) const SCHED3: u32 = 0x20;
    /// All that user space may set.
    pub(crate) const ALL: u32 = PERSISTENT | ONE_PACKET | FALLBACK | PORT | SCHED3;
}

/// `IP_VS_CONN_F_*`, the ways to forward.
pub(super) mod forward {
    pub(crate) const MASQUERADE: u32 = 0;
    pub(crate) const TUNNEL: u32 = 2;
    pub(crate) const DIRECT: u32 = 3;
}

pub(super) const AF_INET: u16 = libc::AF_INET as u16;
pub(super) const AF_INET6: u16 = libc::AF_INET6 as u16;

/// Whether a step that creates an object is sent as an update instead.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Forced {
    No,
    Change,
}

/// Returns the request for one step of a plan. In IPVS a *dest* is a backend.
pub(super) fn encode_step(genl: genl::Family, step: &IpvsStep, forced: Forced) -> Request {
    match step {
        IpvsStep::SetTimeouts(timeouts) => genl.request(command::SET_CONFIG, |writer| write_timeouts(writer, timeouts)),
        IpvsStep::SetService { key, settings, new } => {
            let create = *new && forced == Forced::No;
            let command = if create {
                command::NEW_SERVICE
            } else {
                command::SET_SERVICE
            };
            genl.request(command, |writer| {
                writer.nest(top::SERVICE, |writer| {
                    write_service_key(writer, key);
                    write_service_settings(writer, key, settings);
                });
            })
        }
        IpvsStep::RemoveService { key } => genl.request(command::DEL_SERVICE, |writer| write_service(writer, key)),
        IpvsStep::SetDest {
            service: key,
            dest,
            value,
            new,
        } => {
            let create = *new && forced == Forced::No;
            let command = if create { command::NEW_DEST } else { command::SET_DEST };
            genl.request(command, |writer| {
                write_service(writer, key);
                writer.nest(top::DEST, |writer| {
                    write_dest_key(writer, dest);
                    write_dest_value(writer, value);
                });
            })
        }
        IpvsStep::RemoveDest { service: key, dest } => genl.request(command::DEL_DEST, |writer| {
            write_service(writer, key);
            writer.nest(top::DEST, |writer| write_dest_key(writer, dest));
        }),
    }
}

/// Writes the attribute that names a service.
pub(super) fn write_service(writer: &mut Writer, key: &ServiceKey) {
    writer.nest(top::SERVICE, |writer| write_service_key(writer, key));
}

fn write_service_key(writer: &mut Writer, key: &ServiceKey) {
    let family = match key.family {
        Family::V4 => AF_INET,
        Family::V6 => AF_INET6,
    };
    writer.bytes(svc::FAMILY, &family.to_ne_bytes());
    match key.destination {
        None => writer.bytes(svc::FWMARK, &key.mark.to_ne_bytes()),
        Some(to) => writer
            .bytes(
                svc::PROTOCOL,
                &u16::from(Transport::from(to.proto).number()).to_ne_bytes(),
            )
            .bytes(svc::ADDRESS, &to_inet_addr(to.address).1)
            .bytes(svc::PORT, &to.port.to_be_bytes()),
    };
}

/// Always sends every setting, because the kernel zeroes or rejects omitted ones. Omitting the persistence engine
/// removes any existing one.
fn write_service_settings(writer: &mut Writer, key: &ServiceKey, settings: &Settings) {
    let flag_if = |condition, flag| if condition { flag } else { 0 };
    let flags = flag_if(settings.timeout > 0, flag::PERSISTENT)
        | flag_if(settings.flags.port, flag::PORT)
        | flag_if(settings.flags.fallback, flag::FALLBACK)
        | flag_if(key.destination.is_some(), flag::SCHED3);

    // Persistence applies to single client addresses, not to subnets.
    let mask: u32 = match key.family {
        Family::V4 => u32::MAX,
        Family::V6 => 128,
    };

    writer
        .string(svc::SCHED_NAME, settings.scheduler.name())
        .bytes(svc::FLAGS, &[flags.to_ne_bytes(), flag::ALL.to_ne_bytes()].concat())
        .bytes(svc::TIMEOUT, &settings.timeout.to_ne_bytes())
        .bytes(svc::NETMASK, &mask.to_ne_bytes());
}

/// The family, and the bytes of `union nf_inet_addr`.
fn to_inet_addr(address: IpAddr) -> (u16, [u8; 16]) {
    match address {
        IpAddr::V4(address) => {
            let mut padded = [0; 16];
            padded[..4].copy_from_slice(&address.octets());
            (AF_INET, padded)
        }
        IpAddr::V6(address) => (AF_INET6, address.octets()),
    }
}

fn write_dest_key(writer: &mut Writer, dest: &DestKey) {
    let (family, octets) = to_inet_addr(dest.address);
    writer
        .bytes(dst::ADDRESS, &octets)
        .bytes(dst::PORT, &dest.port.to_be_bytes())
        .bytes(dst::FAMILY, &family.to_ne_bytes());
}

fn write_dest_value(writer: &mut Writer, dest: &Dest) {
    let method = match dest.forward {
        Forward::Direct => forward::DIRECT,
        Forward::Tunnel => forward::TUNNEL,
        // `Other` only describes what was read; no plan contains it.
        Forward::Masquerade | Forward::Other => forward::MASQUERADE,
    };
    writer
        .bytes(dst::FORWARD, &method.to_ne_bytes())
        .bytes(dst::WEIGHT, &dest.weight.to_ne_bytes())
        .bytes(dst::UPPER, &0u32.to_ne_bytes())
        .bytes(dst::LOWER, &0u32.to_ne_bytes());
}

/// Omits timeouts of 0, which leaves them unchanged.
fn write_timeouts(writer: &mut Writer, timeouts: &IpvsTimeouts) {
    let attributes = [
        (top::TIMEOUT_TCP, timeouts.tcp),
        (top::TIMEOUT_TCP_FIN, timeouts.tcp_fin),
        (top::TIMEOUT_UDP, timeouts.udp),
    ];
    for (attr, seconds) in attributes.into_iter().filter(|(_, seconds)| *seconds > 0) {
        writer.bytes(attr, &seconds.to_ne_bytes());
    }
}
