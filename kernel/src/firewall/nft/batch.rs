//! Sends nf_tables transactions. The kernel applies all messages of a batch, or none.
//!
//! Concurrency is optimistic: a batch names the *generation* of the ruleset that it was planned for, and
//! [`transact`] plans again if another program has committed since.

use netlink_packet_core::NLM_F_ACK;
use netlink_sys::protocols::NETLINK_NETFILTER;
use nix::errno::Errno;

use super::{
    message::{SUBSYSTEM, attrs, kind, request},
    uapi::*,
};
use crate::{
    firewall::FirewallError,
    netlink::{NetlinkError, Request, Socket, Writer},
};

/// How often a transaction is tried while other programs keep changing nf_tables.
const MAX_ATTEMPTS: usize = 10;
/// `NFNL_MSG_BATCH_BEGIN`, `_END` of linux/netfilter/nfnetlink.h.
const BATCH_BEGIN: u16 = 16;
const BATCH_END: u16 = 17;

/// One message of a transaction, with context for its error.
pub(in crate::firewall) struct Part {
    request: Request,
    /// The object, such as "chain input".
    pub(super) what: String,
    /// The configuration option and the module to suggest if the kernel does not support the message.
    pub(super) option: &'static str,
    pub(super) module: &'static str,
    /// The kernel is meant to refuse this message, so that a probe's transaction is rolled back.
    pub(super) is_abort: bool,
}

impl Part {
    pub(super) fn new(mut request: Request, what: impl Into<String>) -> Self {
        request.flags |= NLM_F_ACK;
        Part {
            request,
            what: what.into(),
            option: "CONFIG_NF_TABLES",
            module: "nf_tables",
            is_abort: false,
        }
    }

    /// Addresses the message to a table of this family. The default is `inet`.
    pub(super) fn in_family(mut self, family: u8) -> Self {
        // The body begins with `struct nfgenmsg`, and that with the family.
        if let Some(first) = self.request.body.first_mut() {
            *first = family;
        }
        self
    }
}

pub(in crate::firewall) enum BatchError {
    /// The generation could not be read.
    Generation(NetlinkError),
    /// Names the first message that the kernel refused, if it is known.
    Failed(Option<Box<Part>>, NetlinkError),
    /// Another program changed nf_tables during every attempt.
    Busy,
}

/// Opens a netfilter socket in the calling thread's namespace.
pub(in crate::firewall) fn open() -> Result<Socket, FirewallError> {
    Socket::open(NETLINK_NETFILTER).map_err(|source| FirewallError::Missing {
        what: "anything".into(),
        option: "CONFIG_NETFILTER_NETLINK",
        module: "nfnetlink",
        source,
    })
}

/// The generation of nf_tables: a number that each change of anything in the namespace raises by one.
pub(super) fn generation(socket: &mut Socket) -> Result<u32, NetlinkError> {
    let answer = socket.get(&request(kind::GET_GENERATION, 0, |_| {}))?;
    attrs(&answer).be32(NFTA_GEN_ID).ok_or(NetlinkError::Short)
}

/// Commits the messages that `plan` returns, and reports whether there were any.
///
/// `plan` gets the current generation and reads what it needs. It runs again if nf_tables changes before the commit.
pub(in crate::firewall) fn transact<E: From<BatchError>>(
    socket: &mut Socket,
    mut plan: impl FnMut(&mut Socket, u32) -> Result<Vec<Part>, E>,
) -> Result<bool, E> {
    for _ in 0..MAX_ATTEMPTS {
        let generation = generation(socket).map_err(BatchError::Generation)?;
        let parts = plan(socket, generation)?;
        if parts.is_empty() {
            return Ok(false);
        }

        let batch = wrap_in_batch(generation, parts.iter().map(|part| part.request.clone()));
        match socket.transaction(&batch) {
            Ok(()) => return Ok(true),
            // Another program has committed since `generation`, so plan again.
            Err((_, e)) if e.is(Errno::ERESTART) => {}
            Err((position, source)) => {
                // The batch begins with a header that is not a part.
                let part = position.and_then(|i| parts.into_iter().nth(i.checked_sub(1)?));
                return Err(BatchError::Failed(part.map(Box::new), source).into());
            }
        }
    }
    Err(BatchError::Busy.into())
}

/// Waits for another program's commit to finish: the generation rises at its start, but ranges appear at its end. An
/// empty transaction queues behind it without effect. Its result is ignored, because the next transaction detects a
/// stale generation.
pub(super) fn wait_for_commit(socket: &mut Socket, generation: u32) {
    let _ = socket.transaction(&wrap_in_batch(generation, []));
}

/// Wraps `requests` in a batch that fails unless nf_tables is still at `generation` (`NFNL_BATCH_GENID`).
fn wrap_in_batch(generation: u32, requests: impl IntoIterator<Item = Request>) -> Vec<Request> {
    let delimiter = |kind, attrs: &[u8]| {
        // `struct nfgenmsg`: no family, version 0, and the subsystem as the resource id.
        let body = [&[0, 0], &SUBSYSTEM.to_be_bytes(), attrs].concat();
        Request { kind, flags: 0, body }
    };
    let mut genid = Writer::default();
    genid.be32(NFNL_BATCH_GENID, generation);

    let mut batch = vec![delimiter(BATCH_BEGIN, &genid.0)];
    batch.extend(requests);
    batch.push(delimiter(BATCH_END, &[]));
    batch
}

impl From<BatchError> for NetlinkError {
    fn from(error: BatchError) -> Self {
        match error {
            BatchError::Generation(source) | BatchError::Failed(_, source) => source,
            BatchError::Busy => NetlinkError::Unstable,
        }
    }
}

impl From<BatchError> for FirewallError {
    fn from(error: BatchError) -> Self {
        match error {
            BatchError::Generation(source) => classify_error("the generation", "CONFIG_NF_TABLES", "nf_tables", source),
            BatchError::Failed(Some(part), source) => classify_error(&part.what, part.option, part.module, source),
            BatchError::Failed(None, source) => classify_error("a change", "CONFIG_NF_TABLES", "nf_tables", source),
            BatchError::Busy => FirewallError::Busy(MAX_ATTEMPTS),
        }
    }
}

/// Distinguishes a missing kernel feature (family, chain type or expression) from other errors.
fn classify_error(what: &str, option: &'static str, module: &'static str, source: NetlinkError) -> FirewallError {
    let unsupported = [
        Errno::EOPNOTSUPP,
        Errno::EAFNOSUPPORT,
        Errno::EPROTONOSUPPORT,
        Errno::ENOENT,
        Errno::EINVAL,
    ];
    if source
        .refusal()
        .is_some_and(|refusal| unsupported.contains(&refusal.errno))
    {
        FirewallError::Missing {
            what: what.to_owned(),
            option,
            module,
            source,
        }
    } else {
        FirewallError::Netlink {
            doing: "change",
            what: what.to_owned(),
            source,
        }
    }
}
