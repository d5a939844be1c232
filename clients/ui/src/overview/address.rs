//! The overview's entry for a floating address: an IP address that moves to another node if its holder fails.

use std::net::IpAddr;

use model::api::AddressView;
use serde::Serialize;

#[derive(Debug, Clone, Serialize)]
pub struct Address {
    pub address: IpAddr,
    /// The hostname of the node that has the address, if any has it.
    pub holder: Option<String>,
    /// The number of nodes that stand by to take the address over.
    pub standbys: usize,
}

impl Address {
    pub(crate) fn new(view: &AddressView) -> Address {
        Address {
            address: view.address,
            holder: view.holder.as_ref().map(|node| node.hostname.clone()),
            standbys: view.standbys().count(),
        }
    }
}
