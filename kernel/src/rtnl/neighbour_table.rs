//! Reads the limits of the kernel's ARP and IPv6 neighbour tables. Unlike the sysctls, netlink shows them
//! in every namespace.

use super::{Request, Rtnl, RtnlError};
use crate::netlink::Attrs;

/// The size of `struct ndtmsg` (linux/neighbour.h), which begins with the address family.
const NDTMSG_LEN: usize = 4;
const NDTA_THRESH3: u16 = 4;
const NDTA_STATS: u16 = 7;
/// Offset of `ndts_table_fulls` in `struct ndt_stats`.
const TABLE_FULLS_OFFSET: usize = 80;

/// The table of one address family, which all namespaces share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NeighbourTable {
    pub ipv6: bool,
    /// The most entries that it holds (`gc_thresh3`). Permanent entries do not count.
    pub limit: u32,
    /// Entries refused since boot.
    pub overflows: u64,
}

impl Rtnl {
    /// Returns the table of each address family.
    pub fn neighbour_tables(&mut self) -> Result<Vec<NeighbourTable>, RtnlError> {
        let request = Request {
            kind: libc::RTM_GETNEIGHTBL,
            flags: 0,
            body: vec![0; NDTMSG_LEN],
        };
        let what = "neighbour tables";
        let answers = self
            .socket
            .dump(&request)
            .map_err(|source| RtnlError::List { what, source })?;
        Ok(answers.iter().filter_map(|answer| parse_table(&answer.body)).collect())
    }
}

/// Parses one message of the dump. Returns `None` for those that only hold the parameters of a device.
fn parse_table(body: &[u8]) -> Option<NeighbourTable> {
    let attrs = Attrs(body.get(NDTMSG_LEN..)?);
    Some(NeighbourTable {
        ipv6: i32::from(*body.first()?) == libc::AF_INET6,
        limit: attrs.u32(NDTA_THRESH3)?,
        overflows: u64::from_ne_bytes(*attrs.get(NDTA_STATS)?.get(TABLE_FULLS_OFFSET..)?.first_chunk()?),
    })
}
