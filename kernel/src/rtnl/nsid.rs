//! Namespace ids (linux/net_namespace.h). They identify the namespace of a device's peer, and reach namespaces that
//! have no path.

use std::os::fd::{AsFd, AsRawFd};

use netlink_packet_core::NLM_F_DUMP;
use netlink_packet_route::{
    RouteNetlinkMessage as Message,
    link::{LinkAttribute, LinkMessage},
};
use nix::errno::Errno;

use super::{Link, Refusal, Rtnl, RtnlError};
use crate::netlink::{Attrs, Request, Writer};

const RTM_NEWNSID: u16 = 88;
const RTM_GETNSID: u16 = 90;
const NETNSA_NSID: u16 = 1;
const NETNSA_FD: u16 = 3;
/// `struct rtgenmsg`, padded.
const RTGENMSG_LEN: usize = 4;

fn parse_nsid(body: &[u8]) -> Option<i32> {
    let value = Attrs(body.get(RTGENMSG_LEN..)?).get(NETNSA_NSID)?;
    value.first_chunk().map(|bytes| i32::from_ne_bytes(*bytes))
}

impl Rtnl {
    /// The nsid of `netns` in the socket's namespace. Without one, no device here has its peer there.
    pub fn nsid_of(&mut self, netns: impl AsFd) -> Result<Option<i32>, RtnlError> {
        let mut writer = Writer(vec![0; RTGENMSG_LEN]);
        writer.bytes(NETNSA_FD, &netns.as_fd().as_raw_fd().to_ne_bytes());
        let request = Request {
            kind: RTM_GETNSID,
            flags: 0,
            body: writer.0,
        };
        let answer = self.socket.get(&request)?;
        // NETNSA_NSID_NOT_ASSIGNED is -1.
        Ok(parse_nsid(&answer.body).filter(|nsid| *nsid >= 0))
    }

    /// Gives `netns` an nsid in the socket's namespace, unless it has one.
    pub fn assign_nsid(&mut self, netns: impl AsFd) -> Result<(), RtnlError> {
        const ANY_NSID: i32 = -1;

        let mut writer = Writer(vec![0; RTGENMSG_LEN]);
        writer.bytes(NETNSA_FD, &netns.as_fd().as_raw_fd().to_ne_bytes());
        writer.bytes(NETNSA_NSID, &ANY_NSID.to_ne_bytes());
        let request = Request {
            kind: RTM_NEWNSID,
            flags: 0,
            body: writer.0,
        };
        match self.execute_all(&[request]) {
            Err(e) if !e.is(Errno::EEXIST) => Err(e.into()),
            _ => Ok(()),
        }
    }

    /// All nsids assigned in the socket's namespace.
    pub fn nsids(&mut self) -> Result<Vec<i32>, RtnlError> {
        let request = Request {
            kind: RTM_GETNSID,
            flags: NLM_F_DUMP,
            body: vec![0; RTGENMSG_LEN],
        };
        let answers = self.socket.dump(&request).map_err(|source| RtnlError::List {
            what: "namespaces",
            source,
        })?;
        Ok(answers.iter().filter_map(|answer| parse_nsid(&answer.body)).collect())
    }

    /// Finds a device by name in namespace `nsid`. Also returns `None` if that namespace is being destroyed.
    pub fn link_of(&mut self, nsid: i32, name: &str) -> Result<Option<Link>, RtnlError> {
        let mut message = LinkMessage::default();
        message
            .attributes
            .extend([LinkAttribute::IfName(name.to_owned()), LinkAttribute::IfNetnsId(nsid)]);
        match self.socket.get(&super::request::request(Message::GetLink(message), 0)) {
            Ok(answer) => Ok(match super::decode::message(&answer) {
                Some(Message::NewLink(link)) => Some(super::decode::link(link)),
                _ => None,
            }),
            // EINVAL means that the nsid is no longer assigned.
            Err(e) if e.is(Errno::EINVAL) || e.refusal().is_some_and(Refusal::is_absent) => Ok(None),
            Err(source) => Err(RtnlError::List { what: "a link", source }),
        }
    }
}
