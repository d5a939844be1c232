//! Checks the option `--egress` of a service against the other services and the networks.
//!
//! Whether a node has an egress address is not in the log. The leader asks the nodes before it proposes the change.

use std::net::IpAddr;

use model::{
    Intent, Name, ServiceSpec,
    egress::{self, UnfitGateway},
};
use netd_util::shell::Word;

use super::{Cause, CommandRefusal, listed};
use crate::{
    stored::Rules,
    view::{egress::users, is_routable_unicast, overlay_containing},
};

/// Checks a new or changed service, as a user of a way out and as the gateway of others.
pub(super) fn check_service(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    if let Some(egress) = &spec.egress {
        check_no_other_way(intent, spec)?;
        if let Some(gateway) = egress.gateway() {
            check_gateway(intent, name, spec, gateway)?;
        }
        for address in egress.addresses() {
            check_address(intent, name, spec, address)?;
        }
    }

    // Only the users of a stack's gateway can be older than it. Other services need not pay for the search.
    let was_gateway = intent.services.get(name).is_some_and(|old| old.spec.gateway);
    let is_new_in_stack = !intent.services.contains_key(name) && spec.labels.contains_key(model::STACK_LABEL);
    if was_gateway || is_new_in_stack {
        check_users_keep_their_way(intent, name, spec)?;
    }
    Ok(())
}

/// Refuses to remove a service that others have as their way out.
///
/// `with_stack` says that the users in the gateway's own stack are about to go too. Until then their connections are
/// refused, as they are before a stack's gateway is created.
pub fn check_gateway_removal(intent: &Intent, name: &Name, with_stack: bool) -> Result<(), CommandRefusal> {
    let Some(gateway) = intent.services.get(name).filter(|service| service.spec.gateway) else {
        return Ok(());
    };

    let mut users = Vec::from_iter(users_of(intent, name));
    if with_stack && Rules::of(intent).removes_gateway_with_stack {
        let stack = gateway.spec.labels.get(model::STACK_LABEL);
        users.retain(|(_, user)| user.labels.get(model::STACK_LABEL) != stack || !egress::is_in_stack_of(name, user));
    }
    refuse_for_users(name, &users, "it cannot be removed")
}

fn users_of<'a>(intent: &'a Intent, gateway: &'a Name) -> impl Iterator<Item = (&'a Name, &'a ServiceSpec)> {
    users(intent)
        .filter(move |(_, _, egress)| egress.gateway() == Some(gateway))
        .map(|(name, service, _)| (name, &service.spec))
}

fn refuse_for_users(gateway: &Name, users: &[(&Name, &ServiceSpec)], consequence: &str) -> Result<(), CommandRefusal> {
    let Some((first, first_spec)) = users.first() else {
        return Ok(());
    };
    let names = listed(users.iter().map(|(user, _)| user.to_string()).collect());
    Err(CommandRefusal::conflict(
        Cause::new("in_use", "service", gateway),
        format!("{gateway} is the way out of {names}, so {consequence}"),
        egress::reset_command(first, first_spec),
    ))
}

fn check_users_keep_their_way(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    if !spec.gateway {
        let users = Vec::from_iter(users_of(intent, name));
        return refuse_for_users(name, &users, "it needs --gateway, or the label netd.gateway");
    }

    let cut_off = users_of(intent, name).filter(|(_, user)| egress::check_pair(user, spec).is_err());
    refuse_for_users(
        name,
        &Vec::from_iter(cut_off),
        "it must share a network with each of them",
    )
}

/// Refuses a service whose tasks would also have an interface that netd does not control.
fn check_no_other_way(intent: &Intent, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    let is_dockers = |network: &&Name| intent.fields.network(network).docker_network.is_some();
    let docker_network = match spec.networks.iter().find(is_dockers) {
        Some(network) => network.as_str(),
        None if spec.default_bridge.is_some() => "bridge",
        None => return Ok(()),
    };
    Err(CommandRefusal::invalid(
        format!("egress does not work beside Docker's own network {docker_network}, by which packets would leave too"),
        "leave one of them out",
    ))
}

fn check_address(intent: &Intent, name: &Name, spec: &ServiceSpec, address: IpAddr) -> Result<(), CommandRefusal> {
    const HINT: &str = "use a floating address or one that a node has: netctl address ls";
    if !is_routable_unicast(address) {
        let message = format!("the egress address {address} is no unicast address that a router forwards to");
        return Err(CommandRefusal::invalid(message, HINT));
    }
    if let Some((network, subnet)) = overlay_containing(intent, address) {
        let message = format!("the egress address {address} lies in the overlay network {network} ({subnet})");
        return Err(CommandRefusal::invalid(message, HINT));
    }

    let networks = spec.networks.iter().filter_map(|network| intent.networks.get(network));
    let mut open_networks = networks.filter(|network| !network.internal).peekable();
    if open_networks.peek().is_none() {
        return Err(CommandRefusal::conflict(
            no_way_out(name),
            format!("{name} is only on internal networks, so nothing would leave from {address}"),
            format!("netctl service update {name} --network-add NETWORK"),
        ));
    }
    if address.is_ipv6() && !open_networks.any(|network| network.subnet6.is_some()) {
        return Err(CommandRefusal::conflict(
            no_way_out(name),
            format!("{name} has no network with IPv6 that leads outside, so nothing would leave from {address}"),
            "leave that address out, or use a network that was created with --ipv6",
        ));
    }
    Ok(())
}

fn check_gateway(intent: &Intent, name: &Name, spec: &ServiceSpec, gateway: &Name) -> Result<(), CommandRefusal> {
    let find = |other: &Name| intent.services.get(other).map(|service| &service.spec);
    let Err(why) = egress::check_gateway(name, spec, find) else {
        return Ok(());
    };

    let hint = match why {
        // `docker stack deploy` creates the services of a file in any order.
        UnfitGateway::Missing if egress::is_in_stack_of(gateway, spec) => return Ok(()),
        UnfitGateway::Missing => return Err(missing_gateway(intent, name, gateway)),
        UnfitGateway::NotMarked => format!("netctl service update {gateway} --gateway"),
        UnfitGateway::NoSharedNetwork => {
            let network = find(gateway).and_then(|found| found.networks.first());
            let network = network.map_or("NETWORK", Name::as_str);
            format!("netctl service update {name} --network-add {}", Word(&network))
        }
        UnfitGateway::Circle(_) => "give the last gateway an address as its --egress, or none".to_owned(),
    };
    let message = format!("{gateway} cannot be the way out of {name}, because {why}");
    Err(CommandRefusal::conflict(no_way_out(name), message, hint))
}

/// The refusal for the service `name`, whose way out `gateway` does not exist.
pub fn missing_gateway(intent: &Intent, name: &Name, gateway: &Name) -> CommandRefusal {
    let gateways = intent.services.iter().filter(|(_, other)| other.spec.gateway);
    let gateways = listed(gateways.map(|(other, _)| other.to_string()).collect());
    CommandRefusal::conflict(
        no_way_out(name),
        format!("there is no service {gateway} that could be the way out of {name}; gateways: {gateways}"),
        "name a service with --gateway, or an address",
    )
}

fn no_way_out(service: &Name) -> Cause {
    Cause::new(egress::NO_WAY_OUT, "service", service)
}
