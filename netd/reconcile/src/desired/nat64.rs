//! Derives the inputs of the translation between IPv6 and IPv4 (`overlay/src/nat64.rs`).

use mesh::{BackendId, MeshService, Nat64, rules::HostRules};
use model::{Intent, Name, row::Ipv4Ports, spec::PolicyMode};
use overlay::{ipvs::marks::reply_by_table, names};

use super::HostFacts;

/// Whether this node has a translator: the setting is on, and IPv6 clients have an address to connect to.
pub(crate) fn is_active(intent: &Intent, host: &HostFacts) -> bool {
    let routed = host.local_routes.keys().map(|prefix| prefix.addr());
    cluster::nat64::is_on(intent)
        && host
            .addresses
            .iter()
            .copied()
            .chain(routed)
            .any(|address| address.is_ipv6())
}

/// The value of [`MeshService::nat64`] for a service on these networks, before it has backends.
pub(super) fn for_service<'a>(
    intent: &Intent,
    host: &HostFacts,
    service: Option<&Name>,
    networks: impl Iterator<Item = &'a Name>,
) -> Option<Nat64> {
    // Translation hides a task's identity from policy. Only the allow list can then keep that task out.
    let unguarded =
        networks.filter(|name| policy::modes::of_endpoint(intent, service, name, &[]).inward != PolicyMode::Enforce);
    is_active(intent, host).then(|| Nat64 {
        own_subnets: unguarded
            .filter_map(|name| Some(intent.networks.get(name)?.subnet6?.into()))
            .collect(),
        ..Nat64::default()
    })
}

/// Whether the cluster and its networks give [`for_service`] the same input.
pub(super) fn has_same_settings(before: &Intent, now: &Intent) -> bool {
    before.fields.cluster.nat64 == now.fields.cluster.nat64
        && now.networks.keys().all(|name| {
            policy::modes::of_network(before, name).policy_in == policy::modes::of_network(now, name).policy_in
        })
}

/// Records the ports on which a backend of `service` refuses IPv6. `find_ports` runs only if they matter.
pub(super) fn record_ipv4_ports(service: &mut MeshService, id: &BackendId, find_ports: impl FnOnce() -> Ipv4Ports) {
    if let Some(nat64) = &mut service.nat64 {
        let ports = find_ports();
        if !ports.is_empty() {
            nat64.ipv4_ports.insert(id.clone(), ports);
        }
    }
}

/// The input for the translator's rules on the eBPF data path, without any port. A node without a translator has none.
pub(crate) fn ebpf_host_rules(intent: &Intent, host: &HostFacts) -> Option<HostRules> {
    let tables = host.reply_tables.iter();
    is_active(intent, host).then(|| HostRules {
        tunnel: Some((host.vtep, host.vxlan_port)),
        nat64_device: Some(names::NAT64.to_owned()),
        answers: tables
            .map(|(address, table)| (*address, reply_by_table(*table)))
            .collect(),
        ..HostRules::default()
    })
}
