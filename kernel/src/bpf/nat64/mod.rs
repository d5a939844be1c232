//! Loads and attaches the program that translates between IPv6 and IPv4 (`overlay/src/nat64.rs`).
//!
//! It has no maps. Its pin only lets a restarted netd see that the filter runs the current program.

#[cfg(test)]
mod tests;

use std::{
    os::fd::{AsFd as _, AsRawFd as _},
    path::Path,
};

use model::problem::Explain;
use overlay::names::NAT64_PEER;

pub use super::pinned_program::remove;
use super::{error::BpfError, pinned_program::PinnedProgram, sys};
use crate::rtnl::{
    Rtnl, RtnlError,
    tc::{self, FilterProgram},
};

static PINNED: PinnedProgram = PinnedProgram {
    object: aya::include_bytes_aligned!("../../../../ebpf/nat64.bpf.o"),
    hash: env!("NETD_NAT64_OBJECT"),
    program: "netd_nat64",
    maps: &[],
    arrays: &[],
    abi: 0,
};

const PRIORITY: u16 = 0x6b64;
/// The program ignores its class id, but the kernel reports only one that is not zero.
const CLASS: u32 = 1;

/// Why the translator does not run.
#[derive(Debug, thiserror::Error)]
pub enum Nat64Error {
    #[error("cannot set its tc filter, which needs CONFIG_NET_CLS_BPF and CONFIG_NET_SCH_INGRESS")]
    Filter(#[from] RtnlError),
    #[error("cannot read the id of its program")]
    Id(#[from] std::io::Error),
    #[error(transparent)]
    Load(#[from] BpfError),
}

impl Explain for Nat64Error {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Filter(e) => e.remedy(),
            Self::Load(e) => e.remedy(),
            Self::Id(_) => None,
        }
    }
}

/// Runs the program that is pinned in `dir` on the translator's veth, and replaces an older one atomically. Returns
/// the number of writes.
pub fn attach(rtnl: &mut Rtnl, dir: &Path) -> Result<u64, Nat64Error> {
    let link = rtnl
        .link(NAT64_PEER)?
        .filter(|link| overlay::names::is_ours(link.alias.as_deref()));
    let index = link.ok_or_else(|| RtnlError::NoLink(NAT64_PEER.to_owned()))?.index;
    let program = PINNED.open(dir, || Ok(()))?;
    let wanted = FilterProgram {
        id: sys::program_id(program.as_fd())?,
        class: CLASS,
    };
    if rtnl.ingress_program(index, PRIORITY)? == Some(wanted) {
        return Ok(0);
    }

    let mut requests = Vec::new();
    if rtnl.filter_qdisc(index)?.is_none() {
        requests.push(tc::add_clsact(index));
    }
    requests.push(tc::set_ingress_program(
        index,
        PRIORITY,
        program.as_raw_fd(),
        PINNED.program,
        CLASS,
    ));
    rtnl.execute_all(&requests).map_err(RtnlError::from)?;
    Ok(requests.len() as u64)
}
