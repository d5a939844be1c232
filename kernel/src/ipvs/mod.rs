//! Probes, reads and programs IPVS in the calling thread's namespace.
//!
//! The interface is generic netlink, family `IPVS` (linux/ip_vs.h); no maintained crate covers it. netd sees and
//! changes only services whose firewall mark is in its range.
//!
//! The kernel dumps services page by page, by position in one table for all namespaces. Changes elsewhere, such as by
//! Swarm, can make a dump skip or repeat a service. So a step that creates an object updates it if it exists. IPVS has
//! no events: only a resync finds foreign changes.

mod autoload;
mod flow_deletion;
pub mod flows;
mod genl;
mod message;
mod probe;
mod read;

use std::collections::BTreeMap;

pub use mesh::ipvs::is_refusing_address;
use mesh::ipvs::{Dest, DestKey, IpvsStep, IpvsTable, Scheduler, ServiceKey};
use model::problem::Explain;
use netd_util::shell::Word;
use nix::errno::Errno;

pub use self::{
    flow_deletion::{DeletionError, delete_udp_flows},
    probe::{Abilities, probe, scheduler_advice},
};
use self::{genl::Genl, message::Forced};
use crate::{
    netlink::{NetlinkError, Refusal, Request},
    netns::NetnsError,
};

/// Steps encoded at a time, which keeps the messages below 200 KiB.
const BATCH_SIZE: usize = 1024;

/// IPVS cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IpvsError {
    /// The kernel does not have it.
    #[error("this kernel has no IPVS")]
    Missing(#[source] NetlinkError),
    /// Permission denied.
    #[error("IPVS may not be used by this process")]
    Denied(#[source] NetlinkError),
    /// The exchange failed.
    #[error("cannot {doing} of IPVS")]
    Netlink {
        /// Verb and object.
        doing: &'static str,
        #[source]
        source: NetlinkError,
    },
    /// The temporary namespace for probing could not be created.
    #[error("cannot probe IPVS in a temporary namespace")]
    Scratch(#[from] NetnsError),
}

impl Explain for IpvsError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Missing(_) => Some(crate::modules::advice("ip_vs", "CONFIG_IP_VS")),
            Self::Denied(_) => Some("run as root, with CAP_NET_ADMIN in the namespace's user namespace".to_owned()),
            Self::Netlink { source, .. } => source.remedy(),
            Self::Scratch(e) => e.remedy(),
        }
    }
}

/// Why a step failed.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    /// The kernel lacks this scheduler; the caller must choose another.
    #[error("IPVS here has no scheduler {0}")]
    NoScheduler(Scheduler),
    /// No IPv6.
    #[error("IPVS here does not balance IPv6")]
    NoIpv6,
    /// The service is not there: a step before could not make it, or somebody removed it.
    #[error("there is no IPVS service of {0}")]
    NoService(ServiceKey),
    /// The backend is not there: somebody removed it.
    #[error("IPVS service of {0} has no backend {1}")]
    NoDest(ServiceKey, DestKey),
    /// The address is not valid for a backend.
    #[error("{0} cannot be a backend: the kernel accepts only unicast addresses that are not link-local")]
    BadAddress(DestKey),
    #[error("IPVS refused: {0}")]
    Refused(Refusal),
    /// No readable reply: the step may or may not have been applied.
    #[error("no reply from IPVS: the change may or may not have been applied")]
    Unknown(#[source] NetlinkError),
    /// Not sent, because an earlier step got no reply.
    #[error("skipped because IPVS did not reply to the previous step")]
    Skipped,
}

impl Explain for StepError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::NoScheduler(scheduler) => Some(format!(
                "it is CONFIG_IP_VS_{}; use another --lb, or try: modprobe ip_vs_{scheduler}",
                scheduler.name().to_uppercase(),
                scheduler = Word(&scheduler)
            )),
            Self::NoIpv6 => Some("a kernel with CONFIG_IP_VS_IPV6 that was not booted with ipv6.disable=1".to_owned()),
            Self::NoService(_) => Some(
                "the next resync recreates it; if this repeats, check whether another program runs ipvsadm".to_owned(),
            ),
            Self::NoDest(..) => Some(
                "the next resync recreates it; if this repeats, check whether another program runs ipvsadm".to_owned(),
            ),
            Self::BadAddress(_) => Some("netctl endpoint ls".to_owned()),
            Self::Refused(_) => Some("the kernel log has details: dmesg".to_owned()),
            Self::Unknown(e) => e.remedy(),
            Self::Skipped => None,
        }
    }
}

/// Counters since the services were created.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct IpvsCounters {
    pub flows: u64,
    /// Packets to backends.
    pub packets_in: u64,
    /// Packets from backends.
    pub packets_out: u64,
    /// Bytes to backends.
    pub octets_in: u64,
    /// Bytes from backends.
    pub octets_out: u64,
}

impl std::ops::AddAssign for IpvsCounters {
    fn add_assign(&mut self, other: IpvsCounters) {
        self.flows += other.flows;
        self.packets_in += other.packets_in;
        self.packets_out += other.packets_out;
        self.octets_in += other.octets_in;
        self.octets_out += other.octets_out;
    }
}

/// The outcome of applying a plan.
#[derive(Debug, Default)]
pub struct Report {
    /// Steps carried out, including those whose object was already gone or already there.
    pub done: usize,
    /// Steps that failed, with the reason.
    pub failed: Vec<(IpvsStep, StepError)>,
}

impl Report {
    /// The schedulers that were asked for and are not there.
    pub fn missing_schedulers(&self) -> impl Iterator<Item = (ServiceKey, Scheduler)> + '_ {
        self.failed.iter().filter_map(|(step, error)| match (step, error) {
            (IpvsStep::SetService { key, .. }, StepError::NoScheduler(scheduler)) => Some((*key, *scheduler)),
            _ => None,
        })
    }

    /// Records `steps` that got no reply. The first one carries the error.
    fn record_unanswered(&mut self, steps: &[IpvsStep], error: NetlinkError) {
        if let Some((first, rest)) = steps.split_first() {
            self.failed.push((*first, StepError::Unknown(error)));
            self.failed.extend(rest.iter().map(|step| (*step, StepError::Skipped)));
        }
    }
}

/// A handle to IPVS in the namespace where it was opened. It keeps that namespace alive.
pub struct Ipvs(Genl);

impl Ipvs {
    /// Loads the module `ip_vs` if possible. Fails if the kernel has no IPVS.
    pub fn open() -> Result<Self, IpvsError> {
        Genl::open().map(Ipvs)
    }

    /// Reads netd's services.
    pub fn observe(&mut self) -> Result<IpvsTable, IpvsError> {
        read::table(&mut self.0)
    }

    pub fn backends_of(&mut self, service: &ServiceKey) -> Result<BTreeMap<DestKey, Dest>, IpvsError> {
        read::backends(&mut self.0, service)
    }

    /// Sums the counters of netd's current services. The kernel updates them every 2 s
    /// (net/netfilter/ipvs/ip_vs_est.c).
    pub fn counted(&mut self) -> Result<IpvsCounters, IpvsError> {
        read::counted(&mut self.0)
    }

    /// The counters of each backend of each service that has seen a packet.
    pub fn counters_by_backend(&mut self) -> Result<Vec<(std::net::IpAddr, IpvsCounters)>, IpvsError> {
        read::counted_by_backend(&mut self.0)
    }

    /// Applies steps in order. Continues after a refusal, but stops if no reply comes.
    pub fn apply(&mut self, steps: &[IpvsStep]) -> Report {
        let mut report = Report::default();
        let mut batches = steps.chunks(BATCH_SIZE);
        for batch in batches.by_ref() {
            if let Err(e) = self.apply_batch(batch, &mut report) {
                report.record_unanswered(batch, e);
                break;
            }
        }
        report
            .failed
            .extend(batches.flatten().map(|step| (*step, StepError::Skipped)));
        report
    }

    fn apply_batch(&mut self, batch: &[IpvsStep], report: &mut Report) -> Result<(), NetlinkError> {
        let family = self.0.family();
        let requests: Vec<Request> = batch
            .iter()
            .map(|step| message::encode_step(family, step, Forced::No))
            .collect();
        let results = self.0.execute(&requests)?;

        let mut existing = Vec::new();
        for (step, result) in batch.iter().zip(results) {
            match result.map_err(|refusal| interpret_refusal(step, refusal)) {
                Ok(()) | Err(RefusalMeaning::AlreadyDone) => report.done += 1,
                Err(RefusalMeaning::Exists) => existing.push(*step),
                Err(RefusalMeaning::Failed(e)) => report.failed.push((*step, e)),
            }
        }
        if existing.is_empty() {
            return Ok(());
        }

        // The dump behind the plan has missed these objects, so update them instead.
        let requests: Vec<Request> = existing
            .iter()
            .map(|step| message::encode_step(family, step, Forced::Change))
            .collect();
        let results = match self.0.execute(&requests) {
            Ok(results) => results,
            Err(e) => {
                report.record_unanswered(&existing, e);
                return Ok(());
            }
        };
        for (step, result) in existing.into_iter().zip(results) {
            match result.map_err(|refusal| interpret_refusal(&step, refusal)) {
                Ok(()) | Err(RefusalMeaning::AlreadyDone | RefusalMeaning::Exists) => report.done += 1,
                Err(RefusalMeaning::Failed(e)) => report.failed.push((step, e)),
            }
        }
        Ok(())
    }
}

enum RefusalMeaning {
    /// The wanted state already holds.
    AlreadyDone,
    /// The object to create exists, so update it.
    Exists,
    Failed(StepError),
}

fn interpret_refusal(step: &IpvsStep, refusal: Refusal) -> RefusalMeaning {
    let failed = RefusalMeaning::Failed;
    match (step, refusal.errno) {
        // A new service gets its scheduler in a later step, which an update now would undo.
        (
            IpvsStep::SetService {
                settings, new: true, ..
            },
            Errno::EEXIST,
        ) if settings.scheduler == Scheduler::None => RefusalMeaning::AlreadyDone,
        (IpvsStep::SetService { new: true, .. } | IpvsStep::SetDest { new: true, .. }, Errno::EEXIST) => {
            RefusalMeaning::Exists
        }
        (IpvsStep::RemoveService { .. } | IpvsStep::RemoveDest { .. }, Errno::ESRCH | Errno::ENOENT) => {
            RefusalMeaning::AlreadyDone
        }
        (IpvsStep::SetService { settings, .. }, Errno::ENOENT) => failed(StepError::NoScheduler(settings.scheduler)),
        (IpvsStep::SetService { key, .. } | IpvsStep::SetDest { service: key, .. }, Errno::ESRCH) => {
            failed(StepError::NoService(*key))
        }
        (IpvsStep::SetDest { service, dest, .. }, Errno::ENOENT) => failed(StepError::NoDest(*service, *dest)),
        (IpvsStep::SetDest { dest, .. }, Errno::EINVAL) => failed(StepError::BadAddress(*dest)),
        (IpvsStep::SetService { .. } | IpvsStep::SetDest { .. }, Errno::EAFNOSUPPORT) => failed(StepError::NoIpv6),
        _ => failed(StepError::Refused(refusal)),
    }
}

/// Makes IPVS in the calling thread's namespace match `wanted`. Writes only differences.
pub fn reconcile(wanted: &IpvsTable) -> Result<Report, IpvsError> {
    let mut ipvs = Ipvs::open()?;
    let observed = ipvs.observe()?;
    Ok(ipvs.apply(&mesh::ipvs::plan(&observed, wanted)))
}

#[cfg(test)]
mod tests;
