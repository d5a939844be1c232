//! Reads the kernel's state and executes the plans of `overlay`, which makes all decisions.
//!
//! ```text
//! want(desired, abilities()) -> Wanted -> observe(&wanted) -> Observed -> plan() -> apply(&plan) -> Report
//! ```
//!
//! [`reconcile`] runs the whole sequence, which is a *round*. Every step is idempotent and safe to
//! interrupt.
//!
//! The objects live in the host's namespace, in those of the tasks, and with IPVS in one *sandbox*
//! namespace for each network. `observe` reads them and `apply` writes them. `cache` and `endpoints` let
//! the reconciler skip what has not changed.

mod apply;
mod cache;
mod carrier;
mod endpoints;
mod host_reading;
mod observe;
mod read_namespace;
mod sandbox;
mod task_watch;
pub(crate) mod tc_probe;
mod veth_deletions;

use std::{
    io,
    path::{Path, PathBuf},
    sync::OnceLock,
};

use model::problem::Explain;
use overlay::{Abilities, DesiredOverlay, ObservedObjects, OverlayPlan, OverlayStep, WantedObjects};

pub use self::{
    apply::{apply, remove_rules, tunnel_ifindex},
    cache::NamespaceCache,
    endpoints::{EndpointRound, reconcile_endpoints},
    observe::observe,
    task_watch::{TaskEvents, TaskWatch},
};
use crate::{
    Extent,
    firewall::FirewallError,
    modules::MissingFeature,
    netlink::{NetlinkError, Refusal},
    netns::NetnsError,
    rtnl::RtnlError,
    sysctl::{self, SysctlError},
};

/// The host's own namespace could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ObserveError {
    #[error("cannot read the network of the host")]
    Rtnl(#[from] RtnlError),
    #[error("cannot read the settings of the host")]
    Sysctl(#[from] SysctlError),
    #[error("cannot read the packet filter of the host")]
    Filter(#[from] FirewallError),
    #[error("cannot open the host's network namespace")]
    Netns(#[from] NetnsError),
    /// The sandbox directory could not be read.
    #[error("cannot list {path}")]
    Folder {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

impl Explain for ObserveError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Rtnl(e) => e.remedy(),
            Self::Sysctl(e) => e.remedy(),
            Self::Filter(e) => e.remedy(),
            Self::Netns(e) => e.remedy(),
            Self::Folder { .. } => Some("run as root".to_owned()),
        }
    }
}

/// Why a step failed.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    #[error("{0}")]
    Refused(Refusal),
    /// The exchange with the kernel failed, so the step's outcome is unknown.
    #[error("rtnetlink failed")]
    Rtnl(#[from] RtnlError),
    /// The namespace cannot be entered.
    #[error("the namespace cannot be used")]
    Netns(#[from] NetnsError),
    #[error("the setting cannot be written")]
    Sysctl(#[from] SysctlError),
    #[error("the packet filter cannot be written")]
    Filter(#[from] FirewallError),
    #[error("cannot identify the namespace")]
    Cookie(#[source] io::Error),
    #[error("cannot open the flow program")]
    Program(#[source] io::Error),
    /// The step's device does not exist.
    #[error("there is no device {0}")]
    NoLink(String),
    /// A prerequisite step failed; it is listed earlier among the failures.
    #[error("skipped because {0} could not be created")]
    Skipped(String),
}

impl Explain for StepError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Rtnl(e) => e.remedy(),
            Self::Netns(e) => e.remedy(),
            Self::Sysctl(e) => e.remedy(),
            Self::Filter(e) => e.remedy(),
            Self::NoLink(_) => Some("the next pass recreates it if it is needed".to_owned()),
            Self::Refused(_) | Self::Cookie(_) | Self::Program(_) | Self::Skipped(_) => None,
        }
    }
}

impl From<NetlinkError> for StepError {
    fn from(e: NetlinkError) -> Self {
        match e {
            NetlinkError::Refused(refusal) => StepError::Refused(refusal),
            other => StepError::Rtnl(other.into()),
        }
    }
}

/// The outcome of applying a plan.
#[derive(Debug, Default)]
pub struct Report {
    /// Steps carried out.
    pub done: usize,
    /// Steps that failed, with the reason.
    pub failed: Vec<(OverlayStep, StepError)>,
}

/// The observed kernel state, and the namespaces that could not be read.
#[derive(Debug)]
pub struct Observation {
    pub observed: ObservedObjects,
    /// Namespaces that are there but could not be read: nothing about them changes until they can.
    pub unreadable: Vec<(PathBuf, StepError)>,
}

/// One round of observe, plan and apply.
#[derive(Debug)]
pub struct Round {
    pub wanted: WantedObjects,
    pub plan: OverlayPlan,
    pub report: Report,
    /// The state after the round. `overlay` takes the ifindexes for its map rows from here.
    pub survey: Observation,
}

impl Round {
    /// Whether the round had no failures, conflicts or unreadable namespaces.
    pub fn is_clean(&self) -> bool {
        self.report.failed.is_empty()
            && self.plan.conflicts.is_empty()
            && self.survey.unreadable.is_empty()
            && self.wanted.refused.is_empty()
    }
}

/// The kernel features that affect the wanted objects.
pub fn abilities() -> Abilities {
    // IPv6 may be a module that is loaded later, but it is never unloaded. So only a result with IPv6 is
    // cached.
    static WITH_IPV6: OnceLock<Abilities> = OnceLock::new();
    if let Some(known) = WITH_IPV6.get() {
        return *known;
    }

    let ipv6 = sysctl::read("net/ipv6/conf/all/forwarding");
    let force_forwarding = sysctl::read("net/ipv6/conf/all/force_forwarding");
    let found = Abilities {
        ipv6: matches!(ipv6, Ok(Some(_))),
        force_forwarding: matches!(force_forwarding, Ok(Some(_))),
    };
    if found.ipv6 && force_forwarding.is_ok() {
        WITH_IPV6.get_or_init(|| found);
    }
    found
}

/// The features that this kernel lacks for the routed overlay. Probing loads modules if the host allows that.
pub fn missing_for_routed_overlay() -> Result<Vec<MissingFeature>, NetnsError> {
    let mut lacks = tc_probe::lacks()?;
    if !abilities().ipv6 {
        // A gateway is an IPv6 address, also for IPv4.
        lacks.push(MissingFeature {
            what: "IPv6",
            option: "CONFIG_IPV6, and no ipv6.disable=1",
            module: "",
        });
    }
    Ok(lacks)
}

/// The overlay variant of each data path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OverlayKind<'a> {
    /// For the eBPF programs. Sandboxes that the routed variant has left behind are removed.
    Programs {
        /// The directory in which the namespaces are mounted.
        folder: &'a Path,
    },
    /// Routed by the kernel, for IPVS. The plan excludes the packet filter.
    Routed {
        /// The directory in which the namespaces are mounted.
        folder: &'a Path,
        /// Whether to install tc filters. Without them senders go unchecked, so only tests may pass `false`.
        classifiers: bool,
        /// [`crate::bpf::ipvs_flows::FlowProgram::id`], if the node has endpoints.
        program: Option<u32>,
    },
}

impl OverlayKind<'_> {
    /// The kernel objects that implement `desired` on this kernel, for [`reconcile_wanted`].
    pub fn want(&self, desired: &DesiredOverlay) -> WantedObjects {
        match *self {
            OverlayKind::Programs { folder } => WantedObjects {
                sandbox_folder: Some(folder.to_owned()),
                ..overlay::wanted_objects(desired, abilities())
            },
            OverlayKind::Routed {
                folder,
                classifiers,
                program,
            } => {
                let options = overlay::ipvs::RoutedOptions {
                    folder,
                    abilities: abilities(),
                    ipvs: sysctl::read("net/ipv4/vs/conntrack").is_ok_and(|value| value.is_some()),
                    classifiers,
                    program,
                };
                overlay::ipvs::wanted_objects(desired, &options)
            }
        }
    }
}

/// Makes the host's (the calling thread's) and the tasks' namespaces match `desired`. If they already do, reads once
/// and writes nothing.
pub fn reconcile(desired: &DesiredOverlay) -> Result<Round, ObserveError> {
    run_round(overlay::wanted_objects(desired, abilities()), None, Extent::All)
}

/// As [`reconcile`], but only what is missing is added: for a view that may be older than what the kernel holds.
pub fn complete(desired: &DesiredOverlay) -> Result<Round, ObserveError> {
    run_round(overlay::wanted_objects(desired, abilities()), None, Extent::Additions)
}

/// The general form of [`reconcile`] and [`complete`], for the result of [`OverlayKind::want`].
pub fn reconcile_wanted(wanted: WantedObjects, extent: Extent) -> Result<Round, ObserveError> {
    run_round(wanted, None, extent)
}

/// Like [`reconcile_wanted`], but enters only the tasks that have changed since the last round with this cache.
pub fn reconcile_cached(
    wanted: WantedObjects,
    cache: &mut NamespaceCache,
    extent: Extent,
) -> Result<Round, ObserveError> {
    run_round(wanted, Some(cache), extent)
}

/// Applies a plan that was derived from the last round with this cache, without reading the kernel. Returns
/// `false` if a step failed, so that another round is needed.
pub fn apply_without_reading(plan: &OverlayPlan, cache: &mut NamespaceCache) -> bool {
    cache.drop_changed_host();
    cache.drop_changed_sandboxes();
    let is_applied = apply(plan).failed.is_empty();
    if is_applied {
        cache.discard_host_events(plan);
        cache.discard_sandbox_events();
    }
    is_applied
}

fn run_round(
    wanted: WantedObjects,
    mut cache: Option<&mut NamespaceCache>,
    extent: Extent,
) -> Result<Round, ObserveError> {
    let survey = observe::observe_with(&wanted, cache.as_deref_mut())?;
    let plan = overlay::plan(&wanted, &survey.observed);
    let plan = match extent {
        Extent::All => plan,
        Extent::Additions => plan.additions(&survey.observed),
    };
    if plan.is_empty() {
        return Ok(Round {
            wanted,
            plan,
            report: Report::default(),
            survey,
        });
    }

    let report = apply(&plan);
    if let Some(cache) = &mut cache {
        cache.invalidate(&plan);
    }
    let survey = observe::observe_with(&wanted, cache)?;
    Ok(Round {
        wanted,
        plan,
        report,
        survey,
    })
}

#[cfg(test)]
mod tests;
