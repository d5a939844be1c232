//! The errors that end a pass.

use kernel::{
    bpf::BpfError, fabric::ObserveError, firewall::FirewallError, ipvs::IpvsError, netns::NetnsError, rtnl::RtnlError,
    sysctl::SysctlError, wireguard::WireguardError,
};
use model::{
    ApiError, Code,
    problem::{Explain, Problem},
};
use netd_agent::datapath_choice::LastDatapathError;

/// An error that affects the whole data path.
#[derive(Debug, thiserror::Error)]
pub enum KernelError {
    #[error(transparent)]
    FlowDeletion(#[from] kernel::ipvs::DeletionError),
    #[error("cannot watch the namespaces of tasks")]
    TaskWatch(#[source] std::io::Error),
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
    /// Flows that are older than a service's `--egress` would keep their source, so its tasks get no way out.
    #[error("this node cannot give services their egress address")]
    StaleEgress(#[source] kernel::conntrack::ConntrackError),
    #[error(transparent)]
    Netns(#[from] NetnsError),
    #[error(transparent)]
    Wireguard(#[from] WireguardError),
    /// IPVS is required but unavailable.
    #[error("datapath.mode is ipvs, and {}", .0.message)]
    NoIpvs(Problem),
    /// The data path in use could not be recorded on disk.
    #[error(transparent)]
    LastDatapath(#[from] LastDatapathError),
}

impl Explain for KernelError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::FlowDeletion(e) => e.remedy(),
            Self::TaskWatch(_) => Some("mount /proc".to_owned()),
            Self::Bpf(e) => e.remedy(),
            Self::Observe(e) => e.remedy(),
            Self::Rtnl(e) => e.remedy(),
            Self::Sysctl(e) => e.remedy(),
            Self::Ipvs(e) => e.remedy(),
            Self::Firewall(e) => e.remedy(),
            Self::StaleEgress(e) => e.remedy(),
            Self::Netns(e) => e.remedy(),
            Self::Wireguard(e) => e.remedy(),
            Self::NoIpvs(problem) => Some(problem.clone().and_remedy("or set datapath.mode = \"auto\"").hint()),
            Self::LastDatapath(e) => e.remedy(),
        }
    }
}

impl From<KernelError> for ApiError {
    fn from(e: KernelError) -> ApiError {
        e.explain()
            .or_remedy("run it as root on Linux 5.15 or newer; the message names what is missing")
            .into_error(Code::Unsupported)
    }
}
