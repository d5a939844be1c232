//! Finds out whether a task's own network configuration has kept the probe or its answer from netd.

use std::{io, net::SocketAddr};

use kernel::rtnl::{Rtnl, RtnlError};
use netd_agent::Agent;

use super::namespace::Namespace;
use crate::step::{Place, Report, TaskRoute};

/// Fills in [`Report::task_routes`] and [`Report::impaired`].
pub(super) fn read(agent: &Agent, report: &mut Report) {
    for (id, impairment) in &agent.reconciled().impaired {
        report
            .impaired
            .extend(impairment.fault.map(|fault| (id.clone(), fault.to_string())));
    }

    for sighting in &report.requests {
        let Place::Task(task) = &sighting.place else { continue };
        let Ok(namespace) = Namespace::of(agent, &sighting.place) else {
            continue;
        };
        let packet = sighting.packet;
        let found = namespace.run(|| {
            let mut rtnl = Rtnl::open().map_err(io::Error::other)?;
            Ok(if sighting.outgoing {
                describe_own_device(&mut rtnl, &sighting.device)
            } else {
                describe_way_back(&mut rtnl, packet.to, packet.from, &sighting.device)
            })
        });

        if let Ok(Some(route)) = found {
            report.task_routes.push(TaskRoute {
                task: task.clone(),
                is_answer: !sighting.outgoing,
                route,
            });
        }
    }
}

/// Describes a way through `device`, unless that leads to the node. Docker's veths do so too.
fn describe_own_device(rtnl: &mut Rtnl, device: &str) -> Option<String> {
    let link = rtnl.link(device).ok()??;
    (!link.loopback && !link.lower_elsewhere).then(|| format!("into {device}"))
}

/// Describes the route of an answer, unless it leads through the device on which the probe has arrived.
fn describe_way_back(rtnl: &mut Rtnl, task: SocketAddr, client: SocketAddr, arrival: &str) -> Option<String> {
    // A gateway does not answer what it forwards.
    if rtnl.route_to(task.ip()).is_ok_and(|route| !route.local) {
        return None;
    }

    match rtnl.route_from(Some(task.ip()), client.ip()) {
        Ok(route) if route.local || route.link.name == arrival => None,
        Ok(route) => Some(format!("into {}", route.link.name)),
        Err(RtnlError::NoRoute { .. }) => Some("nowhere".to_owned()),
        Err(_) => None,
    }
}
