//! The overview's entry for a floating address: an IP address that moves to another node if its holder fails.

use std::net::IpAddr;

use model::api::AddressView;
use serde::Serialize;

#[derive(Debug, Clone, Serialize)]
pub(crate) struct Address {
    pub address: IpAddr,
    /// The hostname of the node that has the address, if any has it.
    pub holder: Option<String>,
    /// The number of nodes that stand by to take the address over.
    pub standbys: usize,
    /// The job that moves the address at its provider, if it has one.
    pub job: Option<String>,
    /// The hostname of the node for which that job has yet to succeed.
    pub moving_to: Option<String>,
    /// The number of its runs in a row that have failed.
    pub failures: u32,
}

impl Address {
    pub(crate) fn new(view: &AddressView) -> Address {
        Address {
            address: view.address,
            holder: view.holder.as_ref().map(|node| node.hostname.clone()),
            standbys: view.standbys().count(),
            job: view.moved_by.as_ref().map(|mover| mover.job.clone()),
            moving_to: view.moving_to().map(str::to_owned),
            failures: view.moved_by.as_ref().map_or(0, |mover| mover.failures),
        }
    }
}
