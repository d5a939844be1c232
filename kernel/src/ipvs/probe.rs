//! Probes the features of IPVS by trying them, because distributions package its modules differently.

use std::{collections::BTreeSet, fmt};

use mesh::ipvs::{Family, IpvsStep, MARK_BASE, SchedFlags, Scheduler, ServiceKey, Settings};

use super::{Ipvs, IpvsError, StepError, read};
use crate::netns;

/// The features of IPVS on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Abilities {
    /// Its version: major, minor, patch.
    pub version: (u8, u8, u8),
    /// Schedulers of [`Scheduler::ALL`] that work.
    pub schedulers: BTreeSet<Scheduler>,
    /// IPv6 is balanced too.
    pub ipv6: bool,
}

impl Abilities {
    pub fn missing_schedulers(&self) -> impl Iterator<Item = Scheduler> {
        Scheduler::ALL
            .into_iter()
            .filter(|scheduler| !self.schedulers.contains(scheduler))
    }
}

/// How this host can get a missing scheduler.
pub fn scheduler_advice(scheduler: Scheduler) -> String {
    crate::modules::advice(
        &format!("ip_vs_{scheduler}"),
        &format!("CONFIG_IP_VS_{}", scheduler.name().to_uppercase()),
    )
}

impl fmt::Display for Abilities {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (major, minor, patch) = self.version;
        write!(f, "IPVS {major}.{minor}.{patch} with")?;
        for scheduler in &self.schedulers {
            write!(f, " {scheduler}")?;
        }
        f.write_str(if self.ipv6 { ", IPv4 and IPv6" } else { ", IPv4 alone" })
    }
}

/// Probes in a temporary namespace; the only side effect is loading modules. Returns [`IpvsError::Missing`] without
/// IPVS.
pub fn probe() -> Result<Abilities, IpvsError> {
    // Check this before creating a namespace, since most probed hosts lack IPVS.
    let mut ipvs = Ipvs::open()?;
    let version = read::version(&mut ipvs.0)?;
    let (schedulers, ipv6) = netns::run_in_new(probe_services)??;
    Ok(Abilities {
        version,
        schedulers,
        ipv6,
    })
}

/// Returns the schedulers that work, and whether IPv6 does.
fn probe_services() -> Result<(BTreeSet<Scheduler>, bool), IpvsError> {
    let mut ipvs = Ipvs::open()?;
    let mut schedulers = BTreeSet::new();
    for scheduler in Scheduler::ALL {
        if can_create_service(&mut ipvs, scheduler, Family::V4)? {
            schedulers.insert(scheduler);
        }
    }
    let ipv6 = can_create_service(&mut ipvs, Scheduler::None, Family::V6)?;
    Ok((schedulers, ipv6))
}

/// Creates a service and removes it again.
fn can_create_service(ipvs: &mut Ipvs, scheduler: Scheduler, family: Family) -> Result<bool, IpvsError> {
    let key = ServiceKey::by_mark(MARK_BASE, family);
    let settings = Settings {
        scheduler,
        flags: SchedFlags::default(),
        timeout: 0,
    };
    let steps = [
        IpvsStep::SetService {
            key,
            settings,
            new: true,
        },
        IpvsStep::RemoveService { key },
    ];

    let report = ipvs.apply(&steps);
    match report.failed.into_iter().next() {
        None => Ok(true),
        Some((_, StepError::NoScheduler(_) | StepError::NoIpv6)) => Ok(false),
        Some((_, StepError::Unknown(source))) => Err(IpvsError::Netlink {
            doing: "try out a service",
            source,
        }),
        // Whatever it is, such a service cannot be made here.
        Some((step, e)) => {
            tracing::warn!(?step, "{e}");
            Ok(false)
        }
    }
}
