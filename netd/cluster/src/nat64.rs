//! Tells from the gossiped rows which published ports IPv6 clients reach only by translation (`overlay/src/nat64.rs`).
//!
//! `doctor` and `trace` ask here. The data path decides by the same rules in `mesh`, from its own backends.

use model::{EndpointRow, EndpointState, Intent, PortRange, PublishAddress, intent::Service, row::listens};

use crate::view::remote_target_port;

/// The command that turns translation on.
pub const ENABLE_COMMAND: &str = "netctl cluster update nat64=on";

/// The setting `nat64`.
pub fn is_on(intent: &Intent) -> bool {
    intent.fields.cluster.nat64 == Some(true)
}

/// Whether IPv6 clients of `place`, a published port or range of `service`, need translation. `rows` are the endpoints
/// to which it leads.
pub fn is_needed(service: &Service, place: &PortRange, rows: &[&EndpointRow]) -> bool {
    if matches!(place.on, PublishAddress::Address(address) if address.is_ipv4()) {
        return false;
    }
    let started = rows.iter().filter(|row| row.state != EndpointState::Starting);
    let with_ipv6 = Vec::from_iter(started.filter(|row| row.v6.is_some()));
    let only_ipv4_is_active = rows.iter().any(|row| is_active(row)) && !with_ipv6.iter().any(|row| is_active(row));
    if with_ipv6.is_empty() || only_ipv4_is_active {
        return true;
    }

    let proto = place.proto;
    let mut ports = service.ports.values();
    let Some(port) = ports.find(|port| place.has(port.spec.proto, port.spec.published)) else {
        return with_ipv6.iter().any(|row| {
            row.ports_without_ipv6()
                .runs_within(proto, place.first..=place.last)
                .next()
                .is_some()
        });
    };

    let mut any_refuses = false;
    for row in with_ipv6 {
        let target = remote_target_port(service, row, port).unwrap_or(port.spec.target);
        if row.ports_without_ipv6().covers(proto, target..=target) {
            any_refuses = true;
        } else if is_active(row) && listens(&row.listening, (proto, target)) {
            return false;
        }
    }
    any_refuses
}

fn is_active(row: &EndpointRow) -> bool {
    row.state == EndpointState::Ready && row.extras.weight.get() > 0
}
