//! The inputs, the outcome and the errors of a pass, for both data paths.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use cluster::rows::Facts;
use kernel::{
    bpf::BpfError,
    fabric::{self, Extent, ObserveError, Round},
    firewall::FirewallError,
    ipvs::IpvsError,
    netns::NetnsError,
    rtnl::RtnlError,
    sysctl::SysctlError,
};
use model::{ApiError, Code, EndpointId, Intent, error::chain};
use netd_agent::{
    datapath::{DatapathInputs, RuleLocations},
    datapath_choice::LastDatapathError,
    endpoints::Endpoint,
    host::Host,
};
use overlay::WantedObjects;

use crate::{
    desired::{HostFacts, ViewInputs},
    sysctl_restore::SysctlRestore,
};

/// An error that affects the whole data path.
#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    #[error(transparent)]
    Bpf(#[from] BpfError),
    /// Links, addresses, filter.
    #[error(transparent)]
    Observe(#[from] ObserveError),
    /// Reading the host's network state failed.
    #[error(transparent)]
    Rtnl(#[from] RtnlError),
    #[error(transparent)]
    Sysctl(#[from] SysctlError),
    #[error(transparent)]
    Ipvs(#[from] IpvsError),
    /// The rules of the IPVS data path.
    #[error(transparent)]
    Firewall(#[from] FirewallError),
    #[error(transparent)]
    Netns(#[from] NetnsError),
    /// IPVS is required but unavailable.
    #[error("datapath.mode is ipvs, and {0}, or datapath.mode = \"auto\"")]
    NoIpvs(String),
    /// The data path in use could not be recorded on disk.
    #[error(transparent)]
    Memory(#[from] LastDatapathError),
}

impl From<KernelError> for ApiError {
    fn from(e: KernelError) -> ApiError {
        ApiError::new(
            Code::Unsupported,
            chain(&e),
            "run it as root on Linux 5.15 or newer; the message names what is missing",
        )
    }
}

/// Describes the failed steps.
pub(crate) fn failures(round: &Round) -> Vec<String> {
    let failed = round.report.failed.iter();
    failed.map(|(step, e)| format!("{step}: {}", chain(e))).collect()
}

pub(crate) struct PassInputs<'a> {
    pub(crate) inputs: &'a DatapathInputs,
    pub(crate) intent: &'a Arc<Intent>,
    pub(crate) facts: &'a Arc<Facts>,
    pub(crate) endpoints: &'a BTreeMap<EndpointId, Endpoint>,
    pub(crate) seen: Host,
    pub(crate) former: &'a mut SysctlRestore,
    /// Host facts for the view. The data path adds its own findings.
    pub(crate) here: HostFacts,
}

impl PassInputs<'_> {
    /// Reconciles a data path's network objects.
    pub(crate) fn objects(&mut self, wanted: WantedObjects, done: &mut PassOutcome) -> Result<Round, KernelError> {
        let extent = match self.inputs.only_add {
            true => Extent::Additions,
            false => Extent::All,
        };
        self.former.note(&wanted.host.sysctls)?;
        let round = fabric::reconcile_wanted(wanted, None, extent)?;
        done.round(&round, self.endpoints);
        if extent == Extent::All {
            done.writes += self.former.give_back(&round.wanted.host.sysctls)?;
        }
        Ok(round)
    }

    pub(crate) fn basis(&self) -> ViewInputs {
        ViewInputs {
            intent: self.intent.clone(),
            facts: self.facts.clone(),
            here: self.here.clone(),
            endpoints: self.endpoints.clone(),
        }
    }
}

#[derive(Debug, Default)]
pub struct PassOutcome {
    /// Writes into the kernel.
    pub writes: u64,
    pub problems: Vec<String>,
    /// Warnings for the operator. They are shown with the problems, but cause no retry.
    pub notes: Vec<String>,
    /// Those of the notes that are other programs' chains.
    pub obstacles: Vec<String>,
    /// Problems by endpoint.
    pub endpoints: BTreeMap<EndpointId, String>,
    /// Host-side interface index of each fully attached endpoint.
    pub attached: BTreeMap<EndpointId, u32>,
    /// Overlay MTU, in bytes.
    pub mtu: u16,
    /// Addresses of this host, when they could be read.
    pub addresses: Option<BTreeSet<IpAddr>>,
    pub locations: RuleLocations,
    /// Set if the data-path address has just disappeared and nothing was written. The next pass runs on an event, or
    /// after this long.
    pub again: Option<Duration>,
}

impl PassOutcome {
    /// Records the result of reconciling the objects.
    fn round(&mut self, round: &Round, endpoints: &BTreeMap<EndpointId, Endpoint>) {
        self.writes += round.report.done as u64;
        for step in &round.plan.steps {
            tracing::debug!("overlay: {step}");
        }
        self.problems.extend(round.plan.conflicts.iter().map(|c| c.to_string()));
        self.problems.extend(failures(round));
        let unreadable = round.survey.unreadable.iter();
        self.problems
            .extend(unreadable.map(|(path, e)| format!("{}: {}", path.display(), chain(e))));
        self.endpoints.extend(round.wanted.refused.clone());
        for (id, e) in endpoints {
            if round.plan.gone.contains(&e.netns) {
                let why = format!(
                    "its namespace {} is gone; try: netctl endpoint rm {id}",
                    e.netns.display()
                );
                self.endpoints.insert(id.clone(), why);
            }
        }
    }
}
