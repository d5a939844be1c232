//! Checks a change of the floating addresses, and makes its command.

use std::net::IpAddr;

use model::{
    ApiError, Code, Intent, PublishAddress,
    fields::{ObjectPatch, Patch},
    floating::AddressSpec,
};

use crate::{placement::constraint::Constraint, state::Command, view::inside};

/// Each address costs its link two or three broadcasts a second.
const MAX_ADDRESSES: usize = 16;
const MAX_CONSTRAINTS: usize = 16;

/// Adds an address, or replaces its constraints.
pub fn add_command(intent: &Intent, address: IpAddr, spec: &AddressSpec) -> Result<Command, ApiError> {
    const ANOTHER: &str = "use a free address in the subnet of the nodes";
    let is_special = match address {
        IpAddr::V4(a) => a.is_broadcast() || a.is_link_local(),
        IpAddr::V6(a) => a.is_unicast_link_local(),
    };
    if is_special || address.is_unspecified() || address.is_loopback() || address.is_multicast() {
        let message = format!("{address} is no unicast address that a router forwards to");
        return Err(ApiError::new(Code::Invalid, message, ANOTHER));
    }
    let conflict = |reason: &str, message: String, hint: &str| {
        ApiError::new(Code::Conflict, message, hint)
            .because(reason)
            .about("address", address)
    };
    if let Some((name, subnet)) = inside(intent, address) {
        let message = format!("{address} lies in the overlay network {name} ({subnet})");
        return Err(conflict("in_use", message, ANOTHER));
    }
    if let Some((id, node)) = intent.nodes.iter().find(|(_, n)| n.machine.address == Some(address)) {
        let message = format!("{address} is an address of node {} ({id})", node.hostname);
        return Err(conflict("in_use", message, ANOTHER));
    }
    if spec.constraints.len() > MAX_CONSTRAINTS {
        let message = format!("an address may have {MAX_CONSTRAINTS} constraints at most");
        return Err(ApiError::new(
            Code::Invalid,
            message,
            "give the nodes one label, and name that",
        ));
    }
    for text in &spec.constraints {
        Constraint::parse(text).map_err(|e| ApiError::new(Code::Invalid, e.message, e.hint))?;
    }
    let existing = &intent.fields.cluster.addresses;
    if existing.len() >= MAX_ADDRESSES && !existing.contains_key(&address) {
        let message = format!("the cluster has {MAX_ADDRESSES} addresses, and may have no more");
        return Err(conflict("exhausted", message, "netctl address ls"));
    }
    Ok(command(intent, address, Some(spec)))
}

pub fn remove_command(intent: &Intent, address: IpAddr) -> Result<Command, ApiError> {
    let mut ports = intent
        .services
        .iter()
        .flat_map(|(name, s)| Vec::from_iter(s.published().places().map(|port| (name, port))));
    if intent.fields.cluster.addresses.contains_key(&address)
        && let Some((name, port)) = ports.find(|(_, port)| port.on == PublishAddress::Address(address))
    {
        let error = ApiError::new(
            Code::Conflict,
            format!("service {name} publishes a port on {address} only"),
            format!("netctl service unpublish {name} {}", port.key()),
        );
        return Err(error.because("in_use").about("address", address));
    }
    Ok(command(intent, address, None))
}

fn command(intent: &Intent, address: IpAddr, spec: Option<&AddressSpec>) -> Command {
    let before = &*intent.fields.cluster;
    let mut after = before.clone();
    after.addresses.remove(&address);
    after.addresses.extend(spec.map(|spec| (address, spec.clone())));
    Command::SetFields {
        patch: ObjectPatch::Cluster(Patch::between(before, &after)),
        command: None,
    }
}
