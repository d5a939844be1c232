//! Ids and names by which clients refer to networks.

use model::api::NetworkInfo;

use super::annotation::{DEFAULT, TYPED_NAME};
use crate::{Result, lookup};

pub const HOST_ID: &str = "x0host0000000000000000000";
pub const BRIDGE_ID: &str = "x0bridge00000000000000000";

/// A network of the scope `swarm`.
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
pub fn find<'a>(networks: impl IntoIterator<Item = &'a NetworkInfo>, term: &str) -> Result<Target<'a>> {
    let predefined = [Target::Host, Target::Bridge];
    if let Some(target) = predefined
        .iter()
        .find(|t| <[&str; 2]>::from(t.id_and_name()).contains(&term))
    {
        return Ok(*target);
    }
    let targets = networks.into_iter().map(|info| match is_ingress(info) {
        true => (&info.meta.id, name(info), Target::Ingress(info)),
        false => (&info.meta.id, name(info), Target::Overlay(info)),
    });
    lookup("network", term, targets)
}

pub fn is_ingress(info: &NetworkInfo) -> bool {
    info.name.as_str() == DEFAULT
}

pub fn id(info: &NetworkInfo) -> String {
    info.meta.id.clone()
}

/// The name that Docker's clients see.
pub fn name(info: &NetworkInfo) -> &str {
    match info.annotations.get(TYPED_NAME) {
        typed if is_ingress(info) => typed.map_or("ingress", String::as_str),
        Some(typed) if typed.eq_ignore_ascii_case(info.name.as_str()) => typed,
        _ => info.name.as_str(),
    }
}
