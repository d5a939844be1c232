//! Resolves the ids and names by which Docker's clients refer to networks.

use model::api::NetworkInfo;

use super::annotation::{DEFAULT, TYPED_NAME};
use crate::{Result, lookup};

// Swarm's predefined networks have no object in netd, so they get fixed ids in Swarm's format.
pub const HOST_ID: &str = "x0host0000000000000000000";
pub const BRIDGE_ID: &str = "x0bridge00000000000000000";

/// A network of the scope `swarm` that a reference can name.
#[derive(Debug, Clone, Copy)]
pub enum Target<'a> {
    Overlay(&'a NetworkInfo),
    Ingress(&'a NetworkInfo),
    Host,
    Bridge,
}

impl<'a> Target<'a> {
    pub fn id(&self) -> String {
        self.id_and_name().0.to_owned()
    }

    /// Returns netd's network, or `None` for a predefined one.
    pub fn info(&self) -> Option<&'a NetworkInfo> {
        match *self {
            Target::Overlay(info) | Target::Ingress(info) => Some(info),
            Target::Host | Target::Bridge => None,
        }
    }

    pub(super) fn id_and_name(&self) -> (&'a str, &'a str) {
        match *self {
            Target::Overlay(info) | Target::Ingress(info) => (&info.meta.id, name(info)),
            Target::Host => (HOST_ID, "host"),
            Target::Bridge => (BRIDGE_ID, "bridge"),
        }
    }
}

/// Finds a network by its id, Docker's name for it, or a prefix of its id.
pub fn find<'a>(networks: impl IntoIterator<Item = &'a NetworkInfo>, reference: &str) -> Result<Target<'a>> {
    for target in [Target::Host, Target::Bridge] {
        let (id, name) = target.id_and_name();
        if reference == id || reference == name {
            return Ok(target);
        }
    }

    let targets = networks.into_iter().map(|info| {
        let target = if is_ingress(info) {
            Target::Ingress(info)
        } else {
            Target::Overlay(info)
        };
        (&info.meta.id, name(info), target)
    });
    lookup("network", reference, targets)
}

/// Whether this is netd's network `default`, which Docker's clients see as the ingress network.
pub fn is_ingress(info: &NetworkInfo) -> bool {
    info.name.as_str() == DEFAULT
}

pub fn id(info: &NetworkInfo) -> String {
    info.meta.id.clone()
}

/// Returns the name that Docker's clients see: the one that the user typed at the creation, if it was recorded.
pub fn name(info: &NetworkInfo) -> &str {
    match info.annotations.get(TYPED_NAME) {
        typed if is_ingress(info) => typed.map_or("ingress", String::as_str),
        Some(typed) if typed.eq_ignore_ascii_case(info.name.as_str()) => typed,
        _ => info.name.as_str(),
    }
}
