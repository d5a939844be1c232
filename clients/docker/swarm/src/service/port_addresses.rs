//! Keeps the label `netd.publish.address` through a `docker stack deploy`.

use model::{PortSpec, Proto, STACK_LABEL, ServiceSpec};
use netd_deployments::guards::port_addresses::{LABEL, carry_over_label};

use super::wire::Spec;

/// Restores the label in an update of a stack's service, for the ports that remain. Returns a warning if it did.
///
/// `docker stack deploy` sends neither the file's addresses nor the label that `netctl stack deploy` has made of them.
pub(super) fn keep_in_stack(swarm: &mut Spec, stored: &ServiceSpec) -> Option<String> {
    if swarm.labels.contains_key(LABEL) || !swarm.labels.contains_key(STACK_LABEL) {
        return None;
    }

    let ports = swarm.endpoint_spec.iter().flat_map(|endpoint| &endpoint.ports);
    let ports = Vec::from_iter(ports.map(|port| {
        let proto = port.protocol.parse().unwrap_or(Proto::Tcp);
        PortSpec::new(port.published_port, port.target_port, proto)
    }));
    let label = carry_over_label(&ports, stored)?;

    let warning = format!(
        "the service keeps the label {LABEL}={label}, which guards only the ports that it covers; to open those, set that label to \"\""
    );
    swarm.labels.insert(LABEL.into(), label);
    Some(warning)
}
