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

/// What stops the data path as a whole.
#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    /// Maps and programs.
    #[error(transparent)]
    Bpf(#[from] BpfError),
    /// Links, addresses, filter.
    #[error(transparent)]
    Observe(#[from] ObserveError),
    /// The host could not be looked at.
    #[error(transparent)]
    Rtnl(#[from] RtnlError),
    /// Reserved ports.
    #[error(transparent)]
    Sysctl(#[from] SysctlError),
    /// IPVS.
    #[error(transparent)]
    Ipvs(#[from] IpvsError),
    /// The rules of the IPVS data path.
    #[error(transparent)]
    Firewall(#[from] FirewallError),
    /// A namespace.
    #[error(transparent)]
    Netns(#[from] NetnsError),
    /// The data path that is asked for cannot be had.
    #[error("datapath.mode is ipvs, and {0}, or datapath.mode = \"auto\"")]
    NoIpvs(String),
    /// Which data path was in use is not remembered.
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

/// Steps that were not done, for people.
pub(crate) fn failures(round: &Round) -> Vec<String> {
    let failed = round.report.failed.iter();
    failed.map(|(step, e)| format!("{step}: {}", chain(e))).collect()
}

/// What a pass works from.
pub(crate) struct PassInputs<'a> {
    pub(crate) inputs: &'a DatapathInputs,
    pub(crate) intent: &'a Arc<Intent>,
    pub(crate) facts: &'a Arc<Facts>,
    pub(crate) endpoints: &'a BTreeMap<EndpointId, Endpoint>,
    pub(crate) seen: Host,
    pub(crate) former: &'a mut SysctlRestore,
    /// For the view: what a data path finds out is added.
    pub(crate) here: HostFacts,
}

impl PassInputs<'_> {
    /// Brings the objects of a data path to what is wanted.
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

    /// What the view is made of.
    pub(crate) fn basis(&self) -> ViewInputs {
        ViewInputs {
            intent: self.intent.clone(),
            facts: self.facts.clone(),
            here: self.here.clone(),
            endpoints: self.endpoints.clone(),
        }
    }
}

/// What a pass came to.
#[derive(Debug, Default)]
pub struct PassOutcome {
    /// Writes into the kernel.
    pub writes: u64,
    /// What could not be done.
    pub problems: Vec<String>,
    /// What was done, and still wants an operator's eye: it is told with the problems, and nothing is tried again for it.
    pub notes: Vec<String>,
    /// What could not be done for an endpoint.
    pub endpoints: BTreeMap<EndpointId, String>,
    /// Host side interfaces of the endpoints that are fully there.
    pub attached: BTreeMap<EndpointId, u32>,
    /// MTU inside the overlay, octets.
    pub mtu: u16,
    /// Addresses of this host, when they could be read.
    pub addresses: Option<BTreeSet<IpAddr>>,
    /// Where it all is.
    pub places: RuleLocations,
    /// The data-path address has just gone: nothing was written. The next pass is due when an event asks for it, and after
    /// this long at the latest.
    pub again: Option<Duration>,
}

impl PassOutcome {
    /// What became of the objects.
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
