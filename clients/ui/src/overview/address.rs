//! A floating address in the overview.

use std::net::IpAddr;

use model::api::AddressView;
use serde::Serialize;

#[derive(Debug, Clone, Serialize)]
pub struct Address {
    pub address: IpAddr,
    /// Host name.
    pub holder: Option<String>,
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
