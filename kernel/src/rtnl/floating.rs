//! Adds and removes *floating addresses*: addresses of the cluster that one node holds at a time, and that move to
//! another node if it fails (`netd/cluster/src/floating/mod.rs`).
//!
//! Such an address bears a metric as netd's mark. `Rtnl::addresses` omits it, so that no choice of the node's own
//! address sees it.

use std::net::IpAddr;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL};
use netlink_packet_route::{
    RouteNetlinkMessage as Message,
    address::{AddressAttribute, AddressFlags, AddressMessage, CacheInfo},
};

use super::{Address, Rtnl, RtnlError, request};

/// The metric that marks an address as netd's. Labels exist only for IPv4, and an address's protocol only
/// from Linux 5.18 on.
const OWNER_METRIC: u32 = 0x6e64;

pub(super) fn is_marked(message: &AddressMessage) -> bool {
    message
        .attributes
        .contains(&AddressAttribute::RoutePriority(OWNER_METRIC))
}

impl Rtnl {
    /// The addresses that [`Rtnl::add_floating_address`] has added, also in an earlier process.
    pub fn floating_addresses(&mut self) -> Result<Vec<Address>, RtnlError> {
        self.addresses_where(is_marked)
    }

    /// Adds `address` to the device `index`.
    ///
    /// The kernel does not choose it as a source: it has no subnet, and in IPv6 it is deprecated (RFC 6724 5,
    /// rule 3).
    pub fn add_floating_address(&mut self, index: u32, address: IpAddr) -> Result<(), RtnlError> {
        let mut message = request::address_message(&Address {
            index,
            net: address.into(),
            no_prefix_route: true,
            tentative: false,
        });
        message.attributes.push(AddressAttribute::RoutePriority(OWNER_METRIC));
        if address.is_ipv6() {
            // Valid for ever, but with a preferred lifetime of 0.
            let mut lifetimes = CacheInfo::default();
            lifetimes.ifa_valid = u32::MAX;
            message.attributes.extend([
                AddressAttribute::CacheInfo(lifetimes),
                AddressAttribute::Flags(AddressFlags::Nodad | AddressFlags::Noprefixroute),
            ]);
        }

        let add = request::request(Message::NewAddress(message), NLM_F_CREATE | NLM_F_EXCL);
        Ok(self.execute_all(&[add])?)
    }

    /// Removes the floating addresses that `unwanted` selects.
    pub fn remove_floating_addresses(&mut self, unwanted: impl Fn(&Address) -> bool) -> Result<(), RtnlError> {
        for address in self.floating_addresses()?.into_iter().filter(unwanted) {
            self.execute_all(&[request::delete_address(&address)])?;
        }
        Ok(())
    }
}
