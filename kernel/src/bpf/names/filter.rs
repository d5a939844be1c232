//! The tc filter that runs the DNS program in one namespace.
//!
//! It is a clsact filter at the egress of `lo`, on every kernel. Unlike a tcx link it needs no pin, and its
//! class id can tell the program which *view* applies: the entry that lists the namespace's networks.

use std::{
    io,
    os::fd::{AsRawFd as _, BorrowedFd},
};

use ebpf_abi::names::MAX_NETWORKS;
use model::problem::Explain;

use super::pins::PROGRAM;
use crate::{
    bpf::{error::BpfError, sys},
    netns::{Netns, NetnsError, visit},
    rtnl::{
        LOOPBACK_IFINDEX, Rtnl, RtnlError,
        tc::{self, FilterProgram},
    },
    sysctl::{self, SysctlError},
};

/// The tc priority by which netd recognizes the filter.
const PRIORITY: u16 = 0x6b35;

/// Why the program cannot run in a namespace. In the messages, "it" is that namespace.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    #[error("it has {0} networks, and the kernel's program searches at most {MAX_NETWORKS}")]
    Networks(usize),
    #[error("cannot change the tc filter of its loopback, which needs CONFIG_NET_CLS_BPF and CONFIG_NET_SCH_INGRESS")]
    Filter(#[from] RtnlError),
    #[error("its loopback has an ingress qdisc, which takes no egress filter")]
    IngressQdisc,
    #[error("cannot identify the program")]
    Program(#[source] io::Error),
    #[error(transparent)]
    Namespace(#[from] NetnsError),
    #[error(transparent)]
    Sysctl(#[from] SysctlError),
    #[error(transparent)]
    Map(#[from] BpfError),
}

impl Explain for AttachError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Filter(e) => e.remedy(),
            Self::Namespace(e) => e.remedy(),
            Self::Sysctl(e) => e.remedy(),
            Self::Map(e) => e.remedy(),
            Self::Networks(_) | Self::IngressQdisc | Self::Program(_) => None,
        }
    }
}

/// Adds or replaces the filter, unless it is current. `class` is the id of the namespace's view.
pub(super) fn attach(netns: &Netns, program: BorrowedFd<'_>, class: u32) -> Result<(), AttachError> {
    let id = sys::program_id(program).map_err(AttachError::Program)?;
    visit(netns, || {
        // A reply enters `lo` without a route, so the kernel checks its loopback addresses.
        sysctl::set("net/ipv4/conf/lo/route_localnet", "1")?;
        sysctl::set("net/ipv4/conf/lo/accept_local", "1")?;

        let mut rtnl = Rtnl::open()?;
        let mut requests = Vec::new();
        match rtnl.filter_qdisc(LOOPBACK_IFINDEX)?.as_deref() {
            None => requests.push(tc::add_clsact(LOOPBACK_IFINDEX)),
            Some("clsact") => {}
            Some(_) => return Err(AttachError::IngressQdisc),
        }
        if rtnl.egress_program(LOOPBACK_IFINDEX, PRIORITY)? != Some(FilterProgram { id, class }) {
            requests.push(tc::set_egress_program(
                LOOPBACK_IFINDEX,
                PRIORITY,
                program.as_raw_fd(),
                PROGRAM,
                class,
            ));
            rtnl.execute_all(&requests).map_err(RtnlError::from)?;
        }
        Ok(())
    })?
}

/// Removes the filter of any version, if there is one. The qdisc stays, since the task may use it too.
pub fn detach(netns: &Netns) -> Result<(), AttachError> {
    let mut rtnl = netns.rtnl()?;
    if rtnl.egress_program(LOOPBACK_IFINDEX, PRIORITY)?.is_some() {
        let request = tc::delete(LOOPBACK_IFINDEX, overlay::FilterHook::Egress, PRIORITY, 0);
        rtnl.execute_all(&[request]).map_err(RtnlError::from)?;
    }
    Ok(())
}
