//! The limits of the neighbour tables. Unlike the sysctls, netlink shows them in every namespace.

use super::{Request, Rtnl, RtnlError};
use crate::netlink::Attrs;

/// `NDTA_THRESH3` and `NDTA_STATS` of linux/neighbour.h.
const THRESH3: u16 = 4;
const STATS: u16 = 7;
/// Offset of `ndts_table_fulls` in `struct ndt_stats`.
const TABLE_FULLS: usize = 80;

/// The table of one address family, which all namespaces share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NeighbourTable {
    pub ipv6: bool,
    /// `gc_thresh3`. Permanent entries do not count.
    pub limit: u32,
    /// Entries refused since boot.
    pub overflows: u64,
}

impl Rtnl {
    pub fn neighbour_tables(&mut self) -> Result<Vec<NeighbourTable>, RtnlError> {
        let request = Request {
            kind: libc::RTM_GETNEIGHTBL,
            flags: 0,
            body: vec![0; 4],
        };
        let what = "neighbour tables";
        let answers = self
            .socket
            .dump(&request)
            .map_err(|source| RtnlError::List { what, source })?;
        Ok(answers.iter().filter_map(|answer| decode(&answer.body)).collect())
    }
}

/// Returns `None` for the parameters of a device.
fn decode(body: &[u8]) -> Option<NeighbourTable> {
    let attrs = Attrs(body.get(4..)?);
    Some(NeighbourTable {
        ipv6: i32::from(*body.first()?) == libc::AF_INET6,
        limit: attrs.u32(THRESH3)?,
        overflows: u64::from_ne_bytes(*attrs.get(STATS)?.get(TABLE_FULLS..)?.first_chunk()?),
    })
}
