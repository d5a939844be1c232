//! A generic netlink socket for the family `IPVS`. `message` encodes its requests, and `read` parses the
//! replies.

use netlink_sys::protocols::NETLINK_GENERIC;
use nix::errno::Errno;

use super::{IpvsError, autoload};
pub(super) use crate::netlink::generic::{attrs, family_id, get_family, request};
use crate::netlink::{Answer, NetlinkError, Refusal, Request, Socket, Writer};

/// `IPVS_GENL_NAME` of linux/ip_vs.h.
const NAME: &str = "IPVS";
/// `IPVS_GENL_VERSION`.
const VERSION: u8 = 1;

/// A socket and the number that the kernel gave the family when its module was loaded.
pub(super) struct Genl {
    socket: Socket,
    family: Family,
}

/// A generic netlink family id.
#[derive(Clone, Copy)]
pub(super) struct Family(pub(super) u16);

impl Family {
    pub(super) fn request(self, command: u8, build: impl FnOnce(&mut Writer)) -> Request {
        request(self.0, command, VERSION, build)
    }
}

impl Genl {
    /// Resolves the family's id, loading `ip_vs` if necessary. The socket stays in the calling thread's
    /// namespace.
    pub(super) fn open() -> Result<Self, IpvsError> {
        let mut socket = Socket::open(NETLINK_GENERIC).map_err(IpvsError::Missing)?;
        let mut answer = socket.get(&get_family(NAME));
        if answer.as_ref().is_err_and(|e| e.is(Errno::ENOENT)) && autoload::load().is_ok() {
            answer = socket.get(&get_family(NAME));
        }
        let answer = answer.map_err(|source| {
            if source.is(Errno::ENOENT) {
                IpvsError::Missing(source)
            } else {
                netlink_error("find the family")(source)
            }
        })?;

        let family = family_id(&answer)
            .map(Family)
            .ok_or_else(|| netlink_error("find the family")(NetlinkError::Short))?;
        Ok(Genl { socket, family })
    }

    pub(super) fn family(&self) -> Family {
        self.family
    }

    /// Sends a command without attributes, and returns its one reply.
    pub(super) fn get(&mut self, command: u8) -> Result<Answer, NetlinkError> {
        let request = self.family.request(command, |_| {});
        self.socket.get(&request)
    }

    pub(super) fn dump(&mut self, request: &Request) -> Result<Vec<Answer>, NetlinkError> {
        self.socket.dump(request)
    }

    pub(super) fn execute(&mut self, requests: &[Request]) -> Result<Vec<Result<(), Refusal>>, NetlinkError> {
        self.socket.execute(requests)
    }
}

/// Returns a function for `map_err`. `doing` completes the sentence "cannot ... of IPVS".
pub(super) fn netlink_error(doing: &'static str) -> impl Fn(NetlinkError) -> IpvsError {
    move |source| {
        if source.is(Errno::EPERM) {
            IpvsError::Denied(source)
        } else {
            IpvsError::Netlink { doing, source }
        }
    }
}
