//! Warns of published UDP ports whose replies would leave by one of Docker's own networks, such as a macvlan.
//!
//! Docker gives the container its default route there. A socket on `0.0.0.0` replies from the address of that route, so
//! the reply never passes netd. netd cannot reroute it by its port, because the server's clients on that network need
//! the same route. Nor can netd see whether a server chooses its source itself, so this is only a warning.

use model::{Annotations, Name, Proto, ServiceSpec, hint, intent::Network, spec::PortList};

use crate::network;

/// Returns the warning for a service, if it needs one. `networks` are all those of the cluster.
pub fn lost_udp_replies<'a>(
    spec: &ServiceSpec,
    networks: impl IntoIterator<Item = (&'a Name, &'a Network, &'a Annotations)>,
) -> Option<String> {
    if !PortList::of(spec).places().any(|port| port.proto == Proto::Udp) {
        return None;
    }

    // An internal network gives the container no default route.
    let found = networks.into_iter().find(|(name, network, annotations)| {
        spec.networks.contains(name) && !network.internal && network::has_local_driver(annotations)
    });
    let name = match found {
        Some((name, ..)) => name.as_str(),
        None if spec.default_bridge.is_some() => "bridge",
        None => return None,
    };

    let message = format!(
        "a server on 0.0.0.0 cannot reply through the published UDP ports, because Docker's network {name} has its default route"
    );
    let advice =
        "let it bind its address on netd0 or reply with IP_PKTINFO, or send the clients to its address on that network";
    Some(hint::inline(&message, advice))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_udp_ports_beside_a_default_route_of_docker_get_a_warning() {
        for (port, driver, internal, joined, expected) in [
            ("53/udp", "macvlan", false, "lan", true),
            ("53/udp,mode=host", "bridge", false, "lan", true),
            ("53", "macvlan", false, "lan", false),
            ("53/udp", "macvlan", true, "lan", false),
            ("53/udp", "macvlan", false, "other", false),
            ("53/udp", "overlay", false, "lan", false),
        ] {
            let request = json!({"Name": "lan", "Driver": driver, "Scope": "swarm", "Internal": internal});
            let created = network::from_docker(&request).unwrap();
            let network = Network {
                vni: 4100.try_into().unwrap(),
                subnet: "10.1.0.0/24".parse().unwrap(),
                subnet6: None,
                further_subnets: Vec::new(),
                internal: created.spec.internal,
                mtu: None,
            };
            let spec = ServiceSpec {
                publish: vec![port.parse().unwrap()],
                networks: vec![joined.parse().unwrap()],
                ..ServiceSpec::default()
            };

            let warning = lost_udp_replies(&spec, [(&created.name, &network, &created.spec.annotations)]);
            assert_eq!(warning.is_some(), expected, "{port} {driver} {internal} {joined}");
        }
    }
}
