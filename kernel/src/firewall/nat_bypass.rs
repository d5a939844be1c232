//! Exempts local traffic to one port from another program's NAT rules, without changing them.
//!
//! NAT applies only to packets that conntrack tracks, so one `notrack` rule suffices. netd uses it in
//! Docker's containers, where Docker's own rules would redirect DNS queries.

use std::net::{Ipv4Addr, SocketAddrV4};

use mesh::{
    Family,
    rules::{
        Hook, TableName,
        nft::{
            Comparison, Expression, Header, NftChain,
            clause::{DESTINATION_PORT, DESTINATION_V4, SOURCE_V4, equal, is_family, load, rule},
        },
    },
};

use super::{
    FirewallError,
    nft::{batch, encode},
};
use crate::netlink::Socket;

/// A table of the family `inet`. The kernel removes it when this is dropped or the process dies.
pub struct NatBypass {
    _owner: Socket,
}

impl NatBypass {
    /// Exempts packets to `to` in the calling thread's namespace, unless their source is `except`.
    ///
    /// Fails if another process owns a table with the name `table` there.
    pub fn open(table: &str, to: SocketAddrV4, except: Ipv4Addr) -> Result<NatBypass, FirewallError> {
        let other_source = Expression::Compare(0, Comparison::IsNot, except.octets().to_vec());
        let untracked = rule(
            &format!(
                "ip saddr != {except} ip daddr {} th dport {} notrack",
                to.ip(),
                to.port()
            ),
            &[
                &is_family(Family::V4),
                &[load(Header::Network, SOURCE_V4, 4), other_source],
                &[load(Header::Network, DESTINATION_V4, 4), equal(&to.ip().octets())],
                &[
                    load(Header::Transport, DESTINATION_PORT, 2),
                    equal(&to.port().to_be_bytes()),
                ],
                &[Expression::NoTrack],
            ],
        );
        let chain = NftChain::new(TableName::Raw, Hook::Output, vec![untracked]);

        let mut socket = batch::open()?;
        batch::transact::<FirewallError>(&mut socket, |_, _| Ok(encode::new_owned_table(table, "output", &chain)))?;
        Ok(NatBypass { _owner: socket })
    }
}
