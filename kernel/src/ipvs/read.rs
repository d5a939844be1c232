//! Reads services, backends, timeouts and counters from IPVS.
//!
//! A service is netd's if its firewall mark is in netd's range, or if it is keyed by address and has the
//! flag `SCHED3`. Settings that netd never uses are reported as `Other`, so that the next plan overwrites
//! them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use mesh::{
    ipvs::{
        Dest, DestKey, Family, Forward, IpvsService, IpvsTable, IpvsTimeouts, MARK_BASE, MARK_COUNT, SchedFlags,
        Scheduler, ServiceKey, Settings, Target,
    },
    rules::Transport,
};
use model::Proto;

use super::{
    IpvsCounters, IpvsError,
    genl::{Genl, attrs, netlink_error},
    message::{self, AF_INET, AF_INET6, command, dst, flag, forward, info, stats, svc, top},
};
use crate::netlink::{Answer, Attrs, NetlinkError};

/// The whole table: timeouts, services, and the backends of each.
pub(super) fn table(genl: &mut Genl) -> Result<IpvsTable, IpvsError> {
    let config = genl
        .get(command::GET_CONFIG)
        .map_err(netlink_error("read the timeouts"))?;
    let mut table = IpvsTable {
        timeouts: parse_timeouts(attrs(&config)),
        ..IpvsTable::default()
    };

    for answer in &dump_services(genl)? {
        let Some((key, settings)) = parse_service(attrs(answer)) else {
            continue;
        };
        table.services.insert(
            key,
            IpvsService {
                scheduler: settings.scheduler,
                flags: settings.flags,
                timeout: settings.timeout,
                dests: BTreeMap::new(),
            },
        );
    }

    for (key, service) in &mut table.services {
        service.dests = backends(genl, key)?;
    }
    Ok(table)
}

fn dump_services(genl: &mut Genl) -> Result<Vec<Answer>, IpvsError> {
    let request = genl.family().request(command::GET_SERVICE, |_| {});
    genl.dump(&request).map_err(netlink_error("list the services"))
}

fn dump_backends(genl: &mut Genl, service: &ServiceKey) -> Result<Vec<Answer>, IpvsError> {
    let request = genl
        .family()
        .request(command::GET_DEST, |writer| message::write_service(writer, service));
    genl.dump(&request).map_err(netlink_error("list the backends"))
}

/// Reads the backends of a service, which IPVS calls *dests*.
pub(super) fn backends(genl: &mut Genl, key: &ServiceKey) -> Result<BTreeMap<DestKey, Dest>, IpvsError> {
    let dests = dump_backends(genl, key)?;
    Ok(dests
        .iter()
        .filter_map(|answer| parse_dest(key.family, attrs(answer)))
        .collect())
}

/// Sums the counters of netd's services.
pub(super) fn counted(genl: &mut Genl) -> Result<IpvsCounters, IpvsError> {
    let services = dump_services(genl)?;
    let mut sum = IpvsCounters::default();
    for answer in services.iter().filter(|answer| parse_service(attrs(answer)).is_some()) {
        sum += parse_service_counters(attrs(answer)).unwrap_or_default();
    }
    Ok(sum)
}

/// Reads the counters of each backend. Skips the services without traffic, since each takes a dump of its
/// own.
pub(super) fn counted_by_backend(genl: &mut Genl) -> Result<Vec<(IpAddr, IpvsCounters)>, IpvsError> {
    let services = dump_services(genl)?;
    let used = services
        .iter()
        .filter(|answer| parse_service_counters(attrs(answer)).is_some_and(|counters| counters.packets_in > 0));
    // A dump may repeat a service.
    let used: BTreeSet<ServiceKey> = used
        .filter_map(|answer| Some(parse_service(attrs(answer))?.0))
        .collect();

    let mut by_backend = Vec::new();
    for key in &used {
        let dests = dump_backends(genl, key)?;
        by_backend.extend(dests.iter().filter_map(|answer| {
            let counters = Attrs(attrs(answer).get(top::DEST)?).get(dst::STATS64)?;
            let (backend, _) = parse_dest(key.family, attrs(answer))?;
            Some((backend.address, parse_counters(Attrs(counters))?))
        }));
    }
    Ok(by_backend)
}

/// One service's counters. Linux before 4.0 does not report them.
pub(super) fn parse_service_counters(attrs: Attrs<'_>) -> Option<IpvsCounters> {
    let service = attrs.get(top::SERVICE).map(Attrs)?;
    parse_counters(service.get(svc::STATS64).map(Attrs)?)
}

fn parse_counters(counters: Attrs<'_>) -> Option<IpvsCounters> {
    let number = |attr| {
        counters
            .get(attr)?
            .first_chunk()
            .map(|bytes| u64::from_ne_bytes(*bytes))
    };
    Some(IpvsCounters {
        flows: number(stats::CONNS)?,
        packets_in: number(stats::INPKTS)?,
        packets_out: number(stats::OUTPKTS)?,
        octets_in: number(stats::INBYTES)?,
        octets_out: number(stats::OUTBYTES)?,
    })
}

/// Version as (major, minor, patch).
pub(super) fn version(genl: &mut Genl) -> Result<(u8, u8, u8), IpvsError> {
    let answer = genl.get(command::GET_INFO).map_err(netlink_error("read the version"))?;
    parse_version(attrs(&answer)).ok_or_else(|| netlink_error("read the version")(NetlinkError::Short))
}

pub(super) fn parse_version(attrs: Attrs<'_>) -> Option<(u8, u8, u8)> {
    // `NVERSION` of linux/ip_vs.h.
    let [_, major, minor, patch] = attrs.u32(info::VERSION)?.to_be_bytes();
    Some((major, minor, patch))
}

pub(super) fn parse_timeouts(attrs: Attrs<'_>) -> IpvsTimeouts {
    let seconds = |attr| attrs.u32(attr).unwrap_or(0);
    IpvsTimeouts {
        tcp: seconds(top::TIMEOUT_TCP),
        tcp_fin: seconds(top::TIMEOUT_TCP_FIN),
        udp: seconds(top::TIMEOUT_UDP),
    }
}

/// Returns `None` for a foreign or malformed service.
pub(super) fn parse_service(attrs: Attrs<'_>) -> Option<(ServiceKey, Settings)> {
    let service = attrs.get(top::SERVICE).map(Attrs)?;
    let family = match service.u16(svc::FAMILY)? {
        AF_INET => Family::V4,
        AF_INET6 => Family::V6,
        _ => return None,
    };

    // netd never sets `foreign_flags` on a service with this kind of key. `SCHED3` is its owner mark only where
    // there is no firewall mark.
    let flags = service.u32(svc::FLAGS)?;
    let (key, foreign_flags) = match service.u32(svc::FWMARK) {
        Some(mark) if mark.checked_sub(MARK_BASE)? < MARK_COUNT => {
            (ServiceKey::by_mark(mark, family), flag::ONE_PACKET | flag::SCHED3)
        }
        None if flags & flag::SCHED3 != 0 => (ServiceKey::by_address(parse_target(service, family)?), flag::ONE_PACKET),
        _ => return None,
    };

    let has_foreign_settings = flags & foreign_flags != 0 || service.get(svc::PE_NAME).is_some();
    let scheduler = match service.string(svc::SCHED_NAME) {
        Some(name) if !has_foreign_settings => Scheduler::named(&name),
        _ => Scheduler::Other,
    };
    // The kernel keeps a timeout even if the service is not persistent.
    let persistent = flags & flag::PERSISTENT != 0;
    let settings = Settings {
        scheduler,
        flags: SchedFlags {
            port: flags & flag::PORT != 0,
            fallback: flags & flag::FALLBACK != 0,
        },
        timeout: if persistent {
            service.u32(svc::TIMEOUT).unwrap_or(0)
        } else {
            0
        },
    };
    Some((key, settings))
}

fn parse_target(service: Attrs<'_>, family: Family) -> Option<Target> {
    let octets = service.get(svc::ADDRESS)?;
    let number = service.u16(svc::PROTOCOL)?;
    let mut protocols = [Proto::Tcp, Proto::Udp, Proto::Sctp].into_iter();
    Some(Target {
        address: match family {
            Family::V4 => IpAddr::from(*octets.first_chunk::<4>()?),
            Family::V6 => IpAddr::from(*octets.first_chunk::<16>()?),
        },
        proto: protocols.find(|proto| u16::from(Transport::from(*proto).number()) == number)?,
        port: u16::from_be_bytes(*service.get(svc::PORT)?.first_chunk()?),
    })
}

/// Returns `None` if malformed. `family` is the service's.
pub(super) fn parse_dest(family: Family, attrs: Attrs<'_>) -> Option<(DestKey, Dest)> {
    let dest = attrs.get(top::DEST).map(Attrs)?;
    let octets: [u8; 16] = *dest.get(dst::ADDRESS)?.first_chunk()?;
    // Reported since Linux 3.18. Older kernels use the service's family.
    let address = match (dest.u16(dst::FAMILY), family) {
        (Some(AF_INET), _) | (None, Family::V4) => IpAddr::V4(Ipv4Addr::from(*octets.first_chunk::<4>()?)),
        (Some(AF_INET6), _) | (None, Family::V6) => IpAddr::V6(Ipv6Addr::from(octets)),
        _ => return None,
    };
    let port = u16::from_be_bytes(*dest.get(dst::PORT)?.first_chunk()?);

    let has_thresholds = dest.u32(dst::UPPER).unwrap_or(0) != 0 || dest.u32(dst::LOWER).unwrap_or(0) != 0;
    // Tunnel type 0 is IPIP, the default.
    let has_other_tunnel = matches!(dest.get(dst::TUNNEL_TYPE), Some([1..=u8::MAX, ..]));
    let forward = match dest.u32(dst::FORWARD)? {
        _ if has_thresholds || has_other_tunnel => Forward::Other,
        forward::MASQUERADE => Forward::Masquerade,
        forward::DIRECT => Forward::Direct,
        forward::TUNNEL => Forward::Tunnel,
        _ => Forward::Other,
    };
    let weight = dest.u32(dst::WEIGHT)?;
    Some((DestKey { address, port }, Dest { weight, forward }))
}
