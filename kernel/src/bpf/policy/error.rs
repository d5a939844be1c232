//! Errors of attaching the network policy program to an endpoint.

use model::problem::Explain;

use crate::{bpf::error::BpfError, netns::NetnsError, rtnl::RtnlError, sockdiag::SockDiagError};

/// Why the policy program cannot guard an endpoint, that is, filter or audit its traffic.
#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    #[error("cannot change a tc filter, which needs CONFIG_NET_CLS_BPF and CONFIG_NET_SCH_INGRESS")]
    Filter(#[from] RtnlError),
    /// One end of the veth is gone, for example because the endpoint has been made anew meanwhile.
    #[error("the device {0} has gone")]
    NoDevice(String),
    /// A foreign filter on the named device could accept packets before the program sees them.
    #[error("another tc filter runs first at the ingress of {0}")]
    Behind(String),
    #[error("cannot attach the program")]
    Link(#[from] std::io::Error),
    /// The `guards` array has no free element.
    #[error("the node has room for no further endpoint with a mode")]
    Full,
    #[error(transparent)]
    Namespace(#[from] NetnsError),
    #[error(transparent)]
    Sockets(#[from] SockDiagError),
    #[error(transparent)]
    Map(#[from] BpfError),
}

impl Explain for GuardError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Filter(e) => e.remedy(),
            Self::Behind(_) => Some("remove it, or give it a priority above 30000".to_owned()),
            Self::Namespace(e) => e.remedy(),
            Self::Sockets(e) => e.remedy(),
            Self::Map(e) => e.remedy(),
            Self::NoDevice(_) | Self::Link(_) | Self::Full => None,
        }
    }
}
