//! Detects IPsec policies on the host (`NETLINK_XFRM`, linux/xfrm.h). Never writes them.
//!
//! The eBPF data path must know, because packets that it encapsulates itself would bypass those policies.

#[cfg(test)]
mod tests;

use model::problem::Explain;
use netlink_sys::protocols::NETLINK_XFRM;
use nix::{errno::Errno, sys::socket::MsgFlags};

use crate::netlink::{NetlinkError, Request, Socket};

const XFRM_MSG_GETPOLICY: u16 = 0x15;
/// Size of `struct xfrm_userpolicy_id`. All zeros selects every policy.
const POLICY_ID_LEN: usize = 64;
const XFRMNLGRP_POLICY: u32 = 4;

/// The policies could not be read.
#[derive(Debug, thiserror::Error)]
#[error("cannot list the host's IPsec policies")]
pub struct XfrmError(#[from] NetlinkError);

impl Explain for XfrmError {
    fn remedy(&self) -> Option<String> {
        self.0.remedy()
    }
}

/// Opens a socket. Returns `None` if the kernel has no XFRM.
fn open() -> Result<Option<Socket>, NetlinkError> {
    match Socket::open(NETLINK_XFRM) {
        Ok(socket) => Ok(Some(socket)),
        Err(NetlinkError::Open { source, .. }) if source.raw_os_error() == Some(Errno::EPROTONOSUPPORT as i32) => {
            Ok(None)
        }
        Err(e) => Err(e),
    }
}

/// Whether the calling thread's namespace has any policy.
pub fn has_policies() -> Result<bool, XfrmError> {
    let Some(mut socket) = open()? else { return Ok(false) };
    let policies = socket.dump(&Request {
        kind: XFRM_MSG_GETPOLICY,
        flags: 0,
        body: vec![0; POLICY_ID_LEN],
    })?;
    Ok(!policies.is_empty())
}

/// A subscription to changes of policies.
pub struct Events(Socket);

impl Events {
    /// Subscribes in the calling thread's namespace. Returns `None` if the kernel has no XFRM.
    pub fn open() -> Result<Option<Self>, XfrmError> {
        let Some(mut socket) = open()? else { return Ok(None) };
        socket.join(XFRMNLGRP_POLICY)?;
        socket.disable_timeout()?;
        Ok(Some(Events(socket)))
    }

    /// Blocks until policies change. After an error, no more events come.
    pub fn wait(&mut self) -> Result<(), XfrmError> {
        match self.0.receive(MsgFlags::empty(), |_, _| Ok(())) {
            // Lost events are a change too.
            Ok(_) | Err(NetlinkError::Overrun) => Ok(()),
            Err(e) => Err(e.into()),
        }
    }
}
