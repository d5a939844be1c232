//! Checks the port mappings of a new attachment, and numbers them.
//!
//! A mapping forwards a port of this host to one container, as `podman run -p 8080:80` does. It is local to
//! the node, and gets a number that is unique among the node's mappings.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use model::{ApiError, Code, PublishAddress, api::PortMapping};
use netd_rpc::message::NodeAnswer;

use crate::{
    endpoints::{
        Endpoint, Endpoints,
        attachment::{answers_on, reserved_range},
    },
    port_register::{PortRegister, port_in_use_error},
};

/// Container runtimes that bind a container's ports only to reserve them, which is no conflict. nerdctl has
/// the sockets open during CNI's ADD, and then hands them to a `sleep` process.
const PORT_RESERVING_PROGRAMS: [&str; 5] = ["podman", "conmon", "crio", "nerdctl", "sleep"];

/// Checks that the mappings are well-formed, and do not overlap each other.
pub(super) fn validate(ports: &[PortMapping]) -> Result<(), ApiError> {
    let invalid = |message: String, hint| Err(ApiError::new(Code::Invalid, message, hint));
    if ports.len() > PortMapping::MAX {
        let message = format!("a container can have at most {} port mappings", PortMapping::MAX);
        return invalid(message, "make it a backend of a service, and publish the range there");
    }

    for (index, port) in ports.iter().enumerate() {
        if port.published == 0 || port.target == 0 {
            return invalid(
                format!("the mapping {}:{} has port 0", port.published, port.target),
                "ports from 1 to 65535",
            );
        }
        if let PublishAddress::Address(address) = reserved_range(port).on {
            PublishAddress::address(address)?;
        }
        if ports.iter().take(index).any(|other| overlap(port, other)) {
            return invalid(
                format!("port {} is mapped twice", reserved_range(port).key()),
                "another port of the host",
            );
        }
    }
    Ok(())
}

/// Whether two mappings would receive the same packets.
fn overlap(a: &PortMapping, b: &PortMapping) -> bool {
    let covers = |a, b: &PortMapping| b.address.is_none_or(|address| answers_on(a, address));
    a.published == b.published && a.proto == b.proto && (covers(a, b) || covers(b, a))
}

fn are_consecutive(first: &PortMapping, second: &PortMapping) -> bool {
    first.proto == second.proto
        && first.address == second.address
        && first.published.checked_add(1) == Some(second.published)
}

/// Fails if a service or another program uses one of the host ports. Blocking.
pub(super) fn check_free(register: &PortRegister, ports: &[PortMapping]) -> Result<(), ApiError> {
    let ignored_programs = PORT_RESERVING_PROGRAMS.map(str::to_owned);
    // Consecutive ports are checked as one range, because each check lists the host's sockets.
    for run in ports.chunk_by(are_consecutive) {
        let mut range = reserved_range(&run[0]);
        range.last = run[run.len() - 1].published;
        match register.check_range(&range, &ignored_programs) {
            NodeAnswer::Taken { owner, .. } => return Err(port_in_use_error(&range.key(), &owner)),
            NodeAnswer::Failed { why } => return Err(ApiError::internal("listing the ports in use", why)),
            NodeAnswer::NotHere => {
                let message = format!("cannot map port {}: this host does not have that address", range.key());
                return Err(ApiError::new(
                    Code::Invalid,
                    message,
                    "an address of this host, or none",
                ));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Gives each mapping an unused number. Fails if it overlaps a mapping of another endpoint.
///
/// An identical mapping in the same namespace is allowed, because a runtime repeats the mappings for each
/// network of a container.
pub(super) fn allocate(
    table: &Endpoints,
    netns: &Path,
    ports: &[PortMapping],
) -> Result<BTreeMap<u16, PortMapping>, ApiError> {
    for (id, endpoint) in table.all() {
        for (_, taken) in endpoint.mapped_ports() {
            let is_repeated = |port: &PortMapping| endpoint.netns == netns && *port == taken;
            if let Some(port) = ports.iter().find(|port| overlap(port, &taken) && !is_repeated(port)) {
                return Err(port_in_use_error(
                    &reserved_range(port).key(),
                    &format!("the endpoint {id}"),
                ));
            }
        }
    }

    let used: BTreeSet<u16> = table
        .all()
        .values()
        .flat_map(Endpoint::mapped_ports)
        .map(|(number, _)| number)
        .collect();
    let free = (0..=u16::MAX).filter(|number| !used.contains(number));
    let numbered: BTreeMap<_, _> = free.zip(ports.iter().copied()).collect();
    if numbered.len() < ports.len() {
        let message = "a node can have at most 65,536 port mappings";
        return Err(ApiError::new(Code::Conflict, message, "netctl endpoint ls").because("exhausted"));
    }
    Ok(numbered)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_port_may_be_mapped_on_different_addresses() {
        let on = |address: &str| PortMapping {
            published: 80,
            target: 80,
            proto: model::Proto::Tcp,
            address: address.parse().ok(),
        };
        for (a, b, fits) in [
            ("0.0.0.0", "::", true),
            ("127.0.0.1", "192.0.2.1", true),
            ("::", "192.0.2.1", true),
            ("0.0.0.0", "192.0.2.1", false),
            ("all", "::", false),
            ("192.0.2.1", "::1", false),
        ] {
            assert_eq!(validate(&[on(a), on(b)]).is_ok(), fits, "{a} {b}");
            assert_eq!(validate(&[on(b), on(a)]).is_ok(), fits, "{b} {a}");
        }
    }
}
