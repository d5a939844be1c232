//! Checks services against the floating addresses that a job moves.
//!
//! Such a job must stay fit for its work, and no service may rely on an address that the provider translates.

use std::net::IpAddr;

use model::{Intent, Name, PublishAddress, ServiceSpec, spec::Mode};

use super::{Cause, CommandRefusal};
use crate::address_runs::{is_run, run_name};

/// Checks a new or changed service.
pub(crate) fn check_service(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    for (address, mover) in &intent.fields.cluster.address_movers {
        if mover.job == *name {
            check_job(*address, name, spec)?;
        }
        // A change of a run could start a second task, or take the provider's secret to a worker.
        let creates_run = is_run(spec) && !intent.services.contains_key(name);
        if *name == run_name(*address) && !creates_run {
            return Err(CommandRefusal::conflict(
                Cause::new("in_use", "service", name),
                format!("{name} is netd's own copy of the job that moves the address {address}"),
                format!("netctl service update {}", mover.job),
            ));
        }
        if mover.translated {
            check_use_of_translated(*address, name, spec)?;
        }
    }
    Ok(())
}

/// Refuses to remove a job that moves an address.
pub(super) fn check_removal(intent: &Intent, name: &Name) -> Result<(), CommandRefusal> {
    let mut movers = intent.fields.cluster.address_movers.iter();
    let Some((address, _)) = movers.find(|(_, mover)| mover.job == *name) else {
        return Ok(());
    };
    Err(CommandRefusal::conflict(
        Cause::new("in_use", "service", name),
        format!("the job {name} moves the address {address}, so it cannot be removed"),
        format!("netctl address rm {address}"),
    ))
}

/// Refuses a service whose copies could not move `address`.
pub(crate) fn check_job(address: IpAddr, name: &Name, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    let has_ports = !spec.publish.is_empty() || !spec.port_ranges.is_empty();
    let has_routes = !spec.https.is_empty() || !spec.https_routes.is_empty();
    let create_anew = "create a service with --mode replicated-job --replicas 0";

    let (requirement, hint) = if spec.job.is_none() || spec.mode != Mode::Replicated {
        ("must be a replicated job", create_anew.to_owned())
    } else if spec.replicas != 0 {
        // Its own tasks would get no address to move, and could take the provider's secret to a worker.
        (
            "must have 0 replicas, because netd runs copies of it",
            format!("netctl service scale {name}=0"),
        )
    } else if spec.runner.is_some() {
        ("must be run by netd-run", "leave --runner out".to_owned())
    } else if has_ports || has_routes || spec.has_fixed_ips() || !spec.fixed_vips.is_empty() {
        (
            "may have no published port, HTTPS route or fixed address, because its copies could not share those",
            format!("netctl service inspect {name}"),
        )
    } else if spec.egress.is_some() {
        (
            "may have no --egress, because that way out may be down when the address must move",
            model::egress::reset_command(name, spec),
        )
    } else {
        return Ok(());
    };
    let message = format!("to move the address {address}, {name} {requirement}");
    Err(CommandRefusal::invalid(message, hint))
}

/// Refuses a service that needs the translated `address` on a node. No node ever sees that address in a packet.
pub(crate) fn check_use_of_translated(address: IpAddr, name: &Name, spec: &ServiceSpec) -> Result<(), CommandRefusal> {
    let single = spec.publish.iter().map(|port| port.on);
    let mut places = single.chain(spec.port_ranges.iter().map(|range| range.on));
    if places.any(|place| place == PublishAddress::Address(address)) {
        return Err(CommandRefusal::invalid(
            format!("{name} cannot publish a port on {address} only, because the provider translates that address"),
            "publish the port on all addresses",
        ));
    }

    let egress = spec.egress.as_ref();
    if egress.is_some_and(|egress| egress.address_for(address) == Some(address)) {
        return Err(CommandRefusal::invalid(
            format!(
                "{name} cannot leave from {address}, because the provider translates that address, \
                 and netd could not keep its packets from leaving under another"
            ),
            "use an address that the provider routes, or one node's own",
        ));
    }
    Ok(())
}
