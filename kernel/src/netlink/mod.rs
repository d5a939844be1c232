//! The netlink socket behind rtnetlink, nf_tables and sock_diag.
//!
//! A socket stays in the network namespace where it was opened, and any thread may use it.
//!
//! One system call sends a *chain* of up to [`MAX_CHAIN_REQUESTS`] requests. The kernel processes it inside
//! `sendmsg`, continues after a refusal, and reports each by sequence number. So each request has its own
//! result, and plans must be idempotent.
//!
//! Only the last request asks for an acknowledgement, which follows all refusals. One datagram per request would
//! dominate the cost.

mod attrs;
mod changes;
mod error;
pub(crate) mod generic;

use std::{
    mem::offset_of,
    os::fd::{AsFd, AsRawFd as _, BorrowedFd},
    time::Duration,
};

use netlink_packet_core::{NLM_F_ACK, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST};
use netlink_sys::SocketAddr;
use nix::sys::{
    socket::{MsgFlags, recv, setsockopt, sockopt},
    time::TimeVal,
};

pub(crate) use attrs::{Attrs, Writer};
pub use changes::Changes;
pub use error::{NetlinkError, Refusal};

/// Most requests in one send. With 256 the answers overflow the default receive buffer (ENOBUFS).
const MAX_CHAIN_REQUESTS: usize = 128;
/// Most bytes in one send. The default send buffer is 208 KiB (net.core.wmem_default).
const MAX_CHAIN_BYTES: usize = 64 << 10;
/// Socket buffer size in bytes: enough for a chain's replies, a burst of events, or a whole transaction.
const SOCKET_BUFFER_SIZE: usize = 4 << 20;
/// Bytes per received datagram. The kernel fills dumps up to 32 KiB (NLMSG_GOODSIZE) if the reader offers that much.
const MAX_DATAGRAM_LEN: usize = 64 << 10;
/// The kernel answers within `sendmsg`; waiting longer means that an answer was lost.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Retries of a dump that a concurrent change interrupted.
const DUMP_RETRIES: usize = 10;
/// Size of `struct nlmsghdr`.
const HEADER_LEN: usize = 16;
const NLMSG_ALIGNTO: usize = 4;

const NLMSG_NOOP: u16 = 1;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;

/// A request's header fields and body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    pub(crate) kind: u16,
    pub(crate) flags: u16,
    pub(crate) body: Vec<u8>,
}

impl Request {
    /// An upper bound of the encoded size, with header and padding.
    fn max_len(&self) -> usize {
        HEADER_LEN + self.body.len() + NLMSG_ALIGNTO
    }
}

/// Returns how many of `requests` fit into the next chain. An oversized request goes alone.
fn chain_len(requests: &[Request]) -> usize {
    let mut count = 0;
    let mut bytes = 0;
    for request in requests.iter().take(MAX_CHAIN_REQUESTS) {
        bytes += request.max_len();
        if bytes > MAX_CHAIN_BYTES {
            break;
        }
        count += 1;
    }
    count.max(1)
}

/// A message from the kernel, without its header.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Answer {
    pub(crate) kind: u16,
    pub(crate) body: Vec<u8>,
}

/// A blocking netlink socket.
pub(crate) struct Socket {
    inner: netlink_sys::Socket,
    sequence: u32,
    buffer: Vec<u8>,
}

impl Socket {
    /// Opens a socket of a family (`NETLINK_ROUTE`, ...) in the calling thread's network namespace.
    pub(crate) fn open(family: isize) -> Result<Self, NetlinkError> {
        let open_error = |source| NetlinkError::Open { family, source };
        let mut inner = netlink_sys::Socket::new(family).map_err(open_error)?;
        inner.bind_auto().map_err(open_error)?;

        // These two are optional: without them errors carry less text, or repeat the request.
        let _ = inner.set_ext_ack(true);
        let _ = inner.set_cap_ack(true);
        // A user namespace may not force the sizes, and keeps the defaults.
        let _ = setsockopt(&inner, sockopt::RcvBufForce, &SOCKET_BUFFER_SIZE);
        let _ = setsockopt(&inner, sockopt::SndBufForce, &SOCKET_BUFFER_SIZE);

        let limit = TimeVal::new(ANSWER_TIMEOUT.as_secs() as i64, 0);
        setsockopt(&inner, sockopt::ReceiveTimeout, &limit).map_err(|e| open_error(e.into()))?;

        Ok(Socket {
            inner,
            sequence: 0,
            buffer: vec![0; MAX_DATAGRAM_LEN],
        })
    }

    /// Joins a multicast group.
    pub(crate) fn join(&mut self, group: u32) -> Result<(), NetlinkError> {
        self.inner.add_membership(group).map_err(NetlinkError::Receive)
    }

    /// Removes the timeout of [`Socket::receive`], for subscribers.
    pub(crate) fn disable_timeout(&mut self) -> Result<(), NetlinkError> {
        setsockopt(&self.inner, sockopt::ReceiveTimeout, &TimeVal::new(0, 0))
            .map_err(|e| NetlinkError::Receive(e.into()))
    }

    /// Carries out requests in order; the result at index `i` is that of request `i`.
    pub(crate) fn execute(&mut self, requests: &[Request]) -> Result<Vec<Result<(), Refusal>>, NetlinkError> {
        let mut results = Vec::with_capacity(requests.len());
        let mut rest = requests;
        while !rest.is_empty() {
            let (chain, later) = rest.split_at(chain_len(rest));
            results.extend(self.execute_chain(chain)?);
            rest = later;
        }
        Ok(results)
    }

    /// Sends a chain, which must not be empty, and collects the result of each request.
    fn execute_chain(&mut self, chain: &[Request]) -> Result<Vec<Result<(), Refusal>>, NetlinkError> {
        let last = chain.len() - 1;
        let first_sequence = self.send_with(chain, |i| {
            if i == last {
                NLM_F_REQUEST | NLM_F_ACK
            } else {
                NLM_F_REQUEST
            }
        })?;

        let mut results: Vec<Result<(), Refusal>> = vec![Ok(()); chain.len()];
        let mut is_complete = false;
        while !is_complete {
            self.receive(MsgFlags::empty(), |header, body| {
                let i = header.sequence.wrapping_sub(first_sequence) as usize;
                if header.kind == NLMSG_ERROR
                    && let Some(slot) = results.get_mut(i)
                {
                    *slot = error::parse_ack(header.flags, body)?;
                    is_complete |= i == last;
                }
                Ok(())
            })?;
        }
        Ok(results)
    }

    /// Sends requests of which all or none must happen (nf_tables batches).
    ///
    /// An error comes with the index of the first refused request, or with `None` if the exchange itself failed.
    pub(crate) fn transaction(&mut self, batch: &[Request]) -> Result<(), (Option<usize>, NetlinkError)> {
        let first_sequence = self.send(batch, NLM_F_REQUEST).map_err(|e| (None, e))?;
        let expected_acks = batch.iter().filter(|request| request.flags & NLM_F_ACK != 0).count();

        let mut acked = 0;
        let mut refused = None;
        while acked < expected_acks && refused.is_none() {
            let received = self.receive(MsgFlags::empty(), |header, body| {
                let index = header.sequence.wrapping_sub(first_sequence) as usize;
                if header.kind == NLMSG_ERROR && index < batch.len() {
                    match error::parse_ack(header.flags, body)? {
                        Ok(()) => acked += 1,
                        Err(refusal) if refused.is_none() => {
                            refused = Some((Some(index), NetlinkError::Refused(refusal)))
                        }
                        Err(_) => {}
                    }
                }
                Ok(())
            });
            received.map_err(|e| (None, e))?;
        }

        match refused {
            Some(refusal) => {
                self.drain();
                Err(refusal)
            }
            None => Ok(()),
        }
    }

    /// Returns all messages of a dump. Restarts if a concurrent change interrupts it.
    pub(crate) fn dump(&mut self, request: &Request) -> Result<Vec<Answer>, NetlinkError> {
        for _ in 0..DUMP_RETRIES {
            if let Some(answers) = self.dump_once(request)? {
                return Ok(answers);
            }
        }
        Err(NetlinkError::Unstable)
    }

    /// Returns `None` if a concurrent change has interrupted the dump.
    fn dump_once(&mut self, request: &Request) -> Result<Option<Vec<Answer>>, NetlinkError> {
        let mut answers = Vec::new();
        let is_consistent = self.dump_each(request, |kind, body| {
            answers.push(Answer {
                kind,
                body: body.to_vec(),
            })
        })?;
        Ok(is_consistent.then_some(answers))
    }

    /// Passes the type and body of each message of a dump to `on_message`, so that a large table needs no memory.
    /// Returns `false` if a concurrent change has interrupted the dump.
    pub(crate) fn dump_each(
        &mut self,
        request: &Request,
        on_message: impl FnMut(u16, &[u8]),
    ) -> Result<bool, NetlinkError> {
        self.dump_until(request, None, on_message)
    }

    /// Like [`Self::dump_each`], but returns `false` at the `deadline`. The socket then refuses further dumps.
    pub(crate) fn dump_until(
        &mut self,
        request: &Request,
        deadline: Option<std::time::Instant>,
        mut on_message: impl FnMut(u16, &[u8]),
    ) -> Result<bool, NetlinkError> {
        let sequence = self.send(std::slice::from_ref(request), NLM_F_REQUEST | NLM_F_DUMP)?;

        let mut done = false;
        let mut interrupted = false;
        let mut refused = None;
        while !done {
            if deadline.is_some_and(|deadline| deadline <= std::time::Instant::now()) {
                return Ok(false);
            }
            self.receive(MsgFlags::empty(), |header, body| {
                if header.sequence != sequence {
                    return Ok(());
                }
                interrupted |= header.flags & NLM_F_DUMP_INTR != 0;
                match header.kind {
                    NLMSG_NOOP => {}
                    NLMSG_DONE => {
                        done = true;
                        refused = error::parse_done(body);
                    }
                    NLMSG_ERROR => {
                        done = true;
                        refused = error::parse_ack(header.flags, body)?.err();
                    }
                    kind => on_message(kind, body),
                }
                Ok(())
            })?;
        }

        match refused {
            Some(refusal) => Err(NetlinkError::Refused(refusal)),
            None => Ok(!interrupted),
        }
    }

    /// Sends a request, and returns the one message that answers it.
    pub(crate) fn get(&mut self, request: &Request) -> Result<Answer, NetlinkError> {
        let sequence = self.send(std::slice::from_ref(request), NLM_F_REQUEST)?;
        let mut answer: Option<Result<Answer, Refusal>> = None;
        while answer.is_none() {
            self.receive(MsgFlags::empty(), |header, body| {
                if header.sequence == sequence && answer.is_none() {
                    answer = match header.kind {
                        // A plain acknowledgement is no answer, so the wait goes on.
                        NLMSG_ERROR => error::parse_ack(header.flags, body)?.err().map(Err),
                        kind => Some(Ok(Answer {
                            kind,
                            body: body.to_vec(),
                        })),
                    };
                }
                Ok(())
            })?;
        }
        answer.ok_or(NetlinkError::Short)?.map_err(NetlinkError::Refused)
    }

    /// Sends requests as one datagram; returns the sequence number of the first.
    fn send(&mut self, requests: &[Request], flags: u16) -> Result<u32, NetlinkError> {
        self.send_with(requests, |_| flags)
    }

    /// Like `send`, with flags chosen by each request's index.
    fn send_with(&mut self, requests: &[Request], flags: impl Fn(usize) -> u16) -> Result<u32, NetlinkError> {
        let first_sequence = self.sequence.wrapping_add(1);
        let mut datagram = Vec::with_capacity(requests.iter().map(Request::max_len).sum());
        for (i, request) in requests.iter().enumerate() {
            self.sequence = self.sequence.wrapping_add(1);
            let length = u32::try_from(HEADER_LEN + request.body.len()).map_err(|_| NetlinkError::Short)?;
            datagram.extend_from_slice(&length.to_ne_bytes());
            datagram.extend_from_slice(&request.kind.to_ne_bytes());
            datagram.extend_from_slice(&(request.flags | flags(i)).to_ne_bytes());
            datagram.extend_from_slice(&self.sequence.to_ne_bytes());
            datagram.extend_from_slice(&0u32.to_ne_bytes());
            datagram.extend_from_slice(&request.body);
            datagram.resize(datagram.len().next_multiple_of(NLMSG_ALIGNTO), 0);
        }

        // The socket is not connected; a send without an address goes to the kernel (port 0).
        self.inner
            .send_to(&datagram, &SocketAddr::new(0, 0), 0)
            .map_err(NetlinkError::Send)?;
        Ok(first_sequence)
    }

    /// Receives one datagram and passes each message to the callback. With `MSG_DONTWAIT`, returns `Ok(false)` if none
    /// is queued.
    pub(crate) fn receive(
        &mut self,
        flags: MsgFlags,
        mut on_message: impl FnMut(Header, &[u8]) -> Result<(), NetlinkError>,
    ) -> Result<bool, NetlinkError> {
        let length = loop {
            match recv(self.inner.as_raw_fd(), &mut self.buffer, flags | MsgFlags::MSG_TRUNC) {
                Ok(length) => break length,
                Err(nix::Error::EINTR) => {}
                Err(nix::Error::EAGAIN) if flags.contains(MsgFlags::MSG_DONTWAIT) => return Ok(false),
                Err(nix::Error::EAGAIN) => return Err(NetlinkError::Silent),
                Err(nix::Error::ENOBUFS) => return Err(NetlinkError::Overrun),
                Err(e) => return Err(NetlinkError::Receive(e.into())),
            }
        };

        let mut rest = self.buffer.get(..length).ok_or(NetlinkError::Short)?;
        while !rest.is_empty() {
            let (header, body, next) = Header::split(rest).ok_or(NetlinkError::Short)?;
            on_message(header, body)?;
            rest = next;
        }
        Ok(true)
    }

    /// Throws away what is queued, so that late answers are not taken for those of the next request.
    fn drain(&mut self) {
        while let Ok(true) = self.receive(MsgFlags::MSG_DONTWAIT, |_, _| Ok(())) {}
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.inner.as_fd()
    }
}

/// The fields of `struct nlmsghdr` that netd reads.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Header {
    pub(crate) kind: u16,
    pub(crate) flags: u16,
    pub(crate) sequence: u32,
}

impl Header {
    /// Splits `data` into the first message's header, its body, and the rest.
    fn split(data: &[u8]) -> Option<(Header, &[u8], &[u8])> {
        let length = u32::from_ne_bytes(*data.first_chunk()?) as usize;
        let body = data.get(HEADER_LEN..length)?;
        let kind = u16::from_ne_bytes(*data.get(offset_of!(libc::nlmsghdr, nlmsg_type)..)?.first_chunk()?);
        let flags = u16::from_ne_bytes(*data.get(offset_of!(libc::nlmsghdr, nlmsg_flags)..)?.first_chunk()?);
        let sequence = u32::from_ne_bytes(*data.get(offset_of!(libc::nlmsghdr, nlmsg_seq)..)?.first_chunk()?);
        let next = data.get(length.next_multiple_of(NLMSG_ALIGNTO)..).unwrap_or_default();
        Some((Header { kind, flags, sequence }, body, next))
    }
}

#[cfg(test)]
mod tests;
