//! Why an endpoint has no guard.

use crate::{bpf::error::BpfError, netns::NetnsError, rtnl::RtnlError, sockdiag::SockDiagError};

#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    #[error("cannot change a tc filter, which needs CONFIG_NET_CLS_BPF and CONFIG_NET_SCH_INGRESS")]
    Filter(#[from] RtnlError),
    #[error("another tc filter runs first at the ingress of {0}; hint: remove it, or give it a priority above 30000")]
    Behind(String),
    #[error("cannot attach the program")]
    Link(#[from] std::io::Error),
    #[error("the node has room for no further endpoint with a mode")]
    Full,
    #[error(transparent)]
    Namespace(#[from] NetnsError),
    #[error(transparent)]
    Sockets(#[from] SockDiagError),
    #[error(transparent)]
    Map(#[from] BpfError),
}
