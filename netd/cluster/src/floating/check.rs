//! Validates requests to add or remove a floating address, and turns them into commands for the Raft log.
//!
//! A floating address is a virtual IP on the nodes' own network that one node holds at a time.

use std::net::IpAddr;

use model::{
    ApiError, Code, Intent, PublishAddress,
    fields::{ClusterFields, ObjectPatch, Patch},
    floating::{AddressMover, AddressSpec, MoveProgress},
    limits::{MAX_FLOATING_ADDRESSES, MAX_FLOATING_CONSTRAINTS},
};
use netd_util::shell::Word;

use super::moved;
use crate::{
    placement::constraint::Constraint,
    state::{Command, listed},
    view::{is_routable_unicast, overlay_containing},
};

const FREE_ADDRESS_HINT: &str = "use a free address in the subnet of the nodes";

/// Builds the command that adds an address, or replaces its constraints.
pub fn add_command(intent: &Intent, address: IpAddr, spec: &AddressSpec) -> Result<Command, ApiError> {
    check_address(intent, address, spec)?;
    Ok(change_fields(intent, |fields| {
        fields.addresses.insert(address, spec.clone());
    }))
}

/// Builds the command that adds an address which a job moves, or replaces its settings. The job then runs again, even
/// if nothing else changes.
pub fn add_moved_command(
    intent: &Intent,
    address: IpAddr,
    spec: &AddressSpec,
    mover: &AddressMover,
) -> Result<Command, ApiError> {
    check_address(intent, address, spec)?;
    moved::check_mover(intent, address, spec, mover)?;

    Ok(change_fields(intent, |fields| {
        fields.addresses.insert(address, spec.clone());
        fields.address_movers.insert(address, mover.clone());
        if let Some(progress) = fields.address_moves.get_mut(&address) {
            *progress = moved::restarted(progress);
        }
    }))
}

fn check_address(intent: &Intent, address: IpAddr, spec: &AddressSpec) -> Result<(), ApiError> {
    if !is_routable_unicast(address) {
        let message = format!("{address} is no unicast address that a router forwards to");
        return Err(ApiError::new(Code::Invalid, message, FREE_ADDRESS_HINT));
    }

    let conflict = |reason: &str, message: String, hint: &str| {
        ApiError::new(Code::Conflict, message, hint)
            .because(reason)
            .about("address", address)
    };
    if let Some((name, subnet)) = overlay_containing(intent, address) {
        let message = format!("{address} lies in the overlay network {name} ({subnet})");
        return Err(conflict("in_use", message, FREE_ADDRESS_HINT));
    }
    if let Some((id, node)) = intent
        .nodes
        .iter()
        .find(|(_, node)| node.machine.address == Some(address))
    {
        let message = format!("{address} is an address of node {} ({id})", node.hostname);
        return Err(conflict("in_use", message, FREE_ADDRESS_HINT));
    }

    if spec.constraints.len() > MAX_FLOATING_CONSTRAINTS {
        let message = format!("an address may have {MAX_FLOATING_CONSTRAINTS} constraints at most");
        return Err(ApiError::new(
            Code::Invalid,
            message,
            "give the nodes one label, and name that",
        ));
    }
    for text in &spec.constraints {
        Constraint::parse(text).map_err(|error| ApiError::new(Code::Invalid, error.message, error.hint))?;
    }

    let existing = &intent.fields.cluster.addresses;
    if existing.len() >= MAX_FLOATING_ADDRESSES && !existing.contains_key(&address) {
        let message = format!("the cluster has {MAX_FLOATING_ADDRESSES} addresses, and may have no more");
        return Err(conflict("exhausted", message, "netctl address ls"));
    }
    Ok(())
}

/// Builds the command that removes an address. Refuses while a service publishes a port on it alone, or leaves
/// from it.
pub fn remove_command(intent: &Intent, address: IpAddr) -> Result<Command, ApiError> {
    let mut ports = intent
        .services
        .iter()
        .flat_map(|(name, service)| Vec::from_iter(service.published().places().map(|port| (name, port))));
    if intent.fields.cluster.addresses.contains_key(&address)
        && let Some((name, port)) = ports.find(|(_, port)| port.on == PublishAddress::Address(address))
    {
        let error = ApiError::new(
            Code::Conflict,
            format!("service {name} publishes a port on {address} only"),
            format!("netctl service unpublish {name} {}", Word(port.key())),
        );
        return Err(error.because("in_use").about("address", address));
    }
    if intent.fields.cluster.addresses.contains_key(&address) {
        check_no_egress(intent, address)?;
    }
    Ok(change_fields(intent, |fields| {
        fields.addresses.remove(&address);
        fields.address_movers.remove(&address);
        fields.address_moves.remove(&address);
    }))
}

/// Refuses if services have `address` as their `--egress`, and names them.
fn check_no_egress(intent: &Intent, address: IpAddr) -> Result<(), ApiError> {
    let users = intent.services.iter().filter(|(_, service)| {
        let egress = service.spec.egress.as_ref();
        egress.is_some_and(|egress| egress.address_for(address) == Some(address))
    });
    let users = Vec::from_iter(users);
    let Some((first, service)) = users.first() else {
        return Ok(());
    };

    let hint = model::egress::reset_command(first, &service.spec);
    let names = users.iter().map(|(name, _)| name.to_string()).collect();
    let message = format!("{address} is the way out of {}", listed(names));
    let error = ApiError::new(Code::Conflict, message, hint);
    Err(error.because("in_use").about("address", address))
}

/// Builds the command that stores the progress of an address.
///
/// One field holds the progress of all addresses, so the command also writes that of the others, as `intent` has it.
pub fn record_move_command(intent: &Intent, address: IpAddr, progress: MoveProgress) -> Command {
    change_fields(intent, |fields| {
        if fields.address_movers.contains_key(&address) {
            fields.address_moves.insert(address, progress);
        }
    })
}

fn change_fields(intent: &Intent, change: impl FnOnce(&mut ClusterFields)) -> Command {
    let before = &*intent.fields.cluster;
    let mut after = before.clone();
    change(&mut after);
    moved::restart_separated(before, &mut after);
    Command::SetFields {
        patch: ObjectPatch::Cluster(Patch::between(before, &after)),
        command: None,
    }
}
