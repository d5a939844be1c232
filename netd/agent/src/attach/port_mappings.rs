//! Checks the port mappings of a new attachment, and numbers them.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use model::{ApiError, Code, PublishAddress, api::PortMapping};
use netd_rpc::message::NodeAnswer;

use crate::{
    endpoints::{
        Endpoint, Endpoints,
        attachment::{answers_on, place},
    },
    port_register::{PortRegister, held},
};

/// These runtimes bind a container's ports themselves, only to keep others from them. nerdctl hands its sockets to a
/// `sleep`, and has them open itself during ADD.
const PORT_KEEPERS: [&str; 5] = ["podman", "conmon", "crio", "nerdctl", "sleep"];

pub(super) fn validate(ports: &[PortMapping]) -> Result<(), ApiError> {
    let invalid = |message: String, hint| Err(ApiError::new(Code::Invalid, message, hint));
    if ports.len() > PortMapping::MAX {
        let message = format!("a container can have at most {} port mappings", PortMapping::MAX);
        return invalid(message, "make it a backend of a service, and publish the range there");
    }
    for (n, port) in ports.iter().enumerate() {
        if port.published == 0 || port.target == 0 {
            return invalid(
                format!("the mapping {}:{} has port 0", port.published, port.target),
                "ports from 1 to 65535",
            );
        }
        if let PublishAddress::Address(address) = place(port).on {
            PublishAddress::address(address)?;
        }
        if ports.iter().take(n).any(|other| overlap(port, other)) {
            return invalid(
                format!("port {} is mapped twice", place(port).key()),
                "another port of the host",
            );
        }
    }
    Ok(())
}

fn overlap(a: &PortMapping, b: &PortMapping) -> bool {
    let covers = |a, b: &PortMapping| b.address.is_none_or(|address| answers_on(a, address));
    (a.published, a.proto) == (b.published, b.proto) && (covers(a, b) || covers(b, a))
}

/// Refuses a port that the register has given to another. Blocking.
pub(super) fn check_free(register: &PortRegister, ports: &[PortMapping]) -> Result<(), ApiError> {
    let keepers = PORT_KEEPERS.map(str::to_owned);
    let adjacent = |a: &PortMapping, b: &PortMapping| {
        (a.proto, a.address, a.published.checked_add(1)) == (b.proto, b.address, Some(b.published))
    };
    for run in ports.chunk_by(adjacent) {
        let mut range = place(&run[0]);
        range.last = run[run.len() - 1].published;
        match register.check_range(&range, &keepers) {
            NodeAnswer::Taken { owner, .. } => return Err(held(&range.key(), &owner)),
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

/// Numbers the ports, unless another namespace has one. A runtime repeats them for each network of a container.
pub(super) fn allocate(
    table: &Endpoints,
    netns: &Path,
    ports: &[PortMapping],
) -> Result<BTreeMap<u16, PortMapping>, ApiError> {
    for (id, e) in table.all() {
        for (_, taken) in e.mapped_ports() {
            let is_repeated = |port: &PortMapping| e.netns == netns && *port == taken;
            if let Some(port) = ports.iter().find(|port| overlap(port, &taken) && !is_repeated(port)) {
                return Err(held(&place(port).key(), &format!("the endpoint {id}")));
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
