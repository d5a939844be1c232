//! `balance` and `real` need IPVS in the kernel and are run by `cargo xtask test --lane ipvs` (with `--include-ignored`); the
//! others run anywhere.

mod apply;
mod balance;
mod codec;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use mesh::ipvs::{
    Dest, DestKey, Family, Forward, IpvsService, IpvsTable, IpvsTimeouts, SchedFlags, Scheduler, ServiceKey, mark_of,
};
use model::problem::Explain;

use super::{IpvsError, probe};

const FAMILIES: [Family; 2] = [Family::V4, Family::V6];

fn key(n: u32, family: Family) -> ServiceKey {
    ServiceKey::by_mark(mark_of(n).unwrap(), family)
}

fn dest(family: Family, n: u16) -> DestKey {
    let address = match family {
        Family::V4 => IpAddr::V4(Ipv4Addr::from(0x0a80_0000 + u32::from(n))),
        Family::V6 => IpAddr::V6(Ipv6Addr::new(0xfd00, 0x80, 0, 0, 0, 0, 0, n)),
    };
    DestKey { address, port: 8080 }
}

fn weight(weight: u32) -> Dest {
    Dest {
        weight,
        forward: Forward::Masquerade,
    }
}

fn service(scheduler: Scheduler, dests: impl IntoIterator<Item = (DestKey, Dest)>) -> IpvsService {
    IpvsService {
        scheduler,
        flags: SchedFlags::default(),
        timeout: 0,
        dests: dests.into_iter().collect(),
    }
}

fn table(services: impl IntoIterator<Item = (ServiceKey, IpvsService)>) -> IpvsTable {
    IpvsTable {
        services: services.into_iter().collect::<BTreeMap<_, _>>(),
        timeouts: IpvsTimeouts::default(),
    }
}

/// The IPVS lane requires IPVS. Elsewhere, its absence must give a helpful error.
#[test]
fn the_probe_tells_what_is_there_or_what_is_missing() {
    match probe() {
        Ok(abilities) => {
            assert!(abilities.version >= (1, 2, 0), "{abilities}");
            assert!(!abilities.schedulers.is_empty(), "{abilities}");
        }
        Err(e @ IpvsError::Missing(_)) => {
            assert_ne!(std::env::var("NETD_LANE").as_deref(), Ok("ipvs"), "{e}");
            let text = e.explain().to_string();
            for word in ["no ipvs", "ip_vs"] {
                assert!(text.to_lowercase().contains(word), "{text}");
            }
        }
        Err(e) => panic!("{e}"),
    }
}
