//! The overview's entry for a network, which shows how many of its addresses are in use.

use model::{Name, api::NetworkView};
use serde::Serialize;

#[derive(Debug, Clone, Serialize)]
pub(crate) struct Network {
    pub name: Name,
    pub used: u32,
    pub capacity: u32,
    pub nearly_full: bool,
}

impl Network {
    /// `None` if the view has no count of addresses.
    pub(super) fn new(view: &NetworkView) -> Option<Network> {
        let usage = view.addresses.as_ref()?;
        Some(Network {
            name: view.name.clone(),
            used: usage.used,
            capacity: usage.capacity,
            nearly_full: usage.is_nearly_full(),
        })
    }
}
