//! Reads services, backends, timeouts and counters from IPVS.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use mesh::ipvs::{
    Dest, DestKey, Family, Forward, IpvsService, IpvsTable, IpvsTimeouts, MARK_BASE, MARK_COUNT, SchedFlags, Scheduler,
    ServiceKey, Settings, Target, rules::Transport,
};
use model::Proto;

use super::{
    Counted, IpvsError,
    genl::{Genl, attrs, failed},
    message::{self, AF_INET, AF_INET6, command, dst, flag, forward, info, stats, svc, top},
};
use crate::netlink::{Attrs, NetlinkError};

/// The whole table: timeouts, services, and the backends of each.
pub(super) fn table(genl: &mut Genl) -> Result<IpvsTable, IpvsError> {
    let config = genl.get(command::GET_CONFIG).map_err(failed("read the timeouts"))?;
    let mut table = IpvsTable {
        timeouts: timeouts(attrs(&config)),
        ..IpvsTable::default()
    };
    let family = genl.family();
    let list = family.request(command::GET_SERVICE, |_| {});
    let services = genl.dump(&list).map_err(failed("list the services"))?;
    for answer in &services {
        let Some((key, settings)) = service(attrs(answer)) else {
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

pub(super) fn backends(genl: &mut Genl, key: &ServiceKey) -> Result<BTreeMap<DestKey, Dest>, IpvsError> {
    let list = genl.family().request(command::GET_DEST, |w| message::service(w, key));
    let dests = genl.dump(&list).map_err(failed("list the backends"))?;
    Ok(dests.iter().filter_map(|a| dest(key.family, attrs(a))).collect())
}

/// Sums the counters of all services.
pub(super) fn counted(genl: &mut Genl) -> Result<Counted, IpvsError> {
    let list = genl.family().request(command::GET_SERVICE, |_| {});
    let services = genl.dump(&list).map_err(failed("list the services"))?;
    let mut sum = Counted::default();
    for answer in services.iter().filter(|a| service(attrs(a)).is_some()) {
        sum += counted_of(attrs(answer)).unwrap_or_default();
    }
    Ok(sum)
}

pub(super) fn counted_by_backend(genl: &mut Genl) -> Result<Vec<(IpAddr, Counted)>, IpvsError> {
    let family = genl.family();
    let services = genl.dump(&family.request(command::GET_SERVICE, |_| {}));
    let services = services.map_err(failed("list the services"))?;
    let used = services
        .iter()
        .filter(|a| counted_of(attrs(a)).is_some_and(|c| c.packets_in > 0));
    // A dump may repeat a service.
    let used: BTreeSet<ServiceKey> = used.filter_map(|a| Some(service(attrs(a))?.0)).collect();
    let mut out = Vec::new();
    for key in &used {
        let list = family.request(command::GET_DEST, |w| message::service(w, key));
        let dests = genl.dump(&list).map_err(failed("list the backends"))?;
        out.extend(dests.iter().filter_map(|a| {
            let counters = Attrs(attrs(a).get(top::DEST)?).get(dst::STATS64)?;
            Some((dest(key.family, attrs(a))?.0.address, statistics(Attrs(counters))?))
        }));
    }
    Ok(out)
}

/// One service's counters. Linux before 4.0 does not report them.
pub(super) fn counted_of(attrs: Attrs<'_>) -> Option<Counted> {
    let service = attrs.get(top::SERVICE).map(Attrs)?;
    statistics(service.get(svc::STATS64).map(Attrs)?)
}

fn statistics(a: Attrs<'_>) -> Option<Counted> {
    let number = |attr| a.get(attr)?.first_chunk().map(|b| u64::from_ne_bytes(*b));
    Some(Counted {
        flows: number(stats::CONNS)?,
        packets_in: number(stats::INPKTS)?,
        packets_out: number(stats::OUTPKTS)?,
        octets_in: number(stats::INBYTES)?,
        octets_out: number(stats::OUTBYTES)?,
    })
}

/// Version as (major, minor, patch) and rows of the table of connections.
pub(super) fn version(genl: &mut Genl) -> Result<((u8, u8, u8), u32), IpvsError> {
    let answer = genl.get(command::GET_INFO).map_err(failed("read the version"))?;
    version_of(attrs(&answer)).ok_or_else(|| failed("read the version")(NetlinkError::Short))
}

pub(super) fn version_of(attrs: Attrs<'_>) -> Option<((u8, u8, u8), u32)> {
    // `NVERSION` of linux/ip_vs.h.
    let [_, major, minor, patch] = attrs.u32(info::VERSION)?.to_be_bytes();
    Some(((major, minor, patch), attrs.u32(info::TABLE_SIZE)?))
}

pub(super) fn timeouts(attrs: Attrs<'_>) -> IpvsTimeouts {
    let seconds = |attr| attrs.u32(attr).unwrap_or(0);
    IpvsTimeouts {
        tcp: seconds(top::TIMEOUT_TCP),
        tcp_fin: seconds(top::TIMEOUT_TCP_FIN),
        udp: seconds(top::TIMEOUT_UDP),
    }
}

/// Returns `None` for a foreign or malformed service.
pub(super) fn service(attrs: Attrs<'_>) -> Option<(ServiceKey, Settings)> {
    let a = attrs.get(top::SERVICE).map(Attrs)?;
    let family = match a.u16(svc::FAMILY)? {
        AF_INET => Family::V4,
        AF_INET6 => Family::V6,
        _ => return None,
    };
    let flags = a.u32(svc::FLAGS)?;
    let (key, foreign_flags) = match a.u32(svc::FWMARK) {
        Some(mark) if mark.checked_sub(MARK_BASE)? < MARK_COUNT => {
            (ServiceKey::by_mark(mark, family), flag::ONE_PACKET | flag::SCHED3)
        }
        None if flags & flag::SCHED3 != 0 => (ServiceKey::by_address(destination(a, family)?), flag::ONE_PACKET),
        _ => return None,
    };
    let is_foreign = flags & foreign_flags != 0 || a.get(svc::PE_NAME).is_some();
    let scheduler = match a.string(svc::SCHED_NAME) {
        Some(name) if !is_foreign => Scheduler::named(&name),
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
        timeout: a.u32(svc::TIMEOUT).filter(|_| persistent).unwrap_or(0),
    };
    Some((key, settings))
}

fn destination(service: Attrs<'_>, family: Family) -> Option<Target> {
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
pub(super) fn dest(family: Family, attrs: Attrs<'_>) -> Option<(DestKey, Dest)> {
    let a = attrs.get(top::DEST).map(Attrs)?;
    let octets: [u8; 16] = *a.get(dst::ADDRESS)?.first_chunk()?;
    // Reported since Linux 3.18. Older kernels use the service's family.
    let address = match (a.u16(dst::FAMILY), family) {
        (Some(AF_INET), _) | (None, Family::V4) => IpAddr::V4(Ipv4Addr::from(*octets.first_chunk::<4>()?)),
        (Some(AF_INET6), _) | (None, Family::V6) => IpAddr::V6(Ipv6Addr::from(octets)),
        _ => return None,
    };
    let port = u16::from_be_bytes(*a.get(dst::PORT)?.first_chunk()?);
    let nought = |attr| a.u32(attr).unwrap_or(0) == 0;
    let ipip = a.get(dst::TUNNEL_TYPE).and_then(<[u8]>::first).is_none_or(|t| *t == 0);
    let forward = match a.u32(dst::FORWARD)? {
        _ if !(nought(dst::UPPER) && nought(dst::LOWER) && ipip) => Forward::Other,
        forward::MASQUERADE => Forward::Masquerade,
        forward::DIRECT => Forward::Direct,
        forward::TUNNEL => Forward::Tunnel,
        _ => Forward::Other,
    };
    let weight = a.u32(dst::WEIGHT)?;
    Some((DestKey { address, port }, Dest { weight, forward }))
}
