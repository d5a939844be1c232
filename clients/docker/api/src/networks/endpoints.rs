//! Renders netd's endpoints for Docker's descriptions of networks and containers.
//!
//! An *endpoint* is the attachment of one task or container to one network. It names that network by its VNI.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Mac, Vni,
    api::{EndpointInfo, NetworkInfo},
};
use netd_swarm::{derived_id, network};
use serde_json::{Map, Value, json};

use crate::mirror::Cluster;

/// Returns the networks that a service or an endpoint uses. The ingress network always counts as used.
pub(super) fn networks_in_use(cluster: &Cluster) -> BTreeSet<Vni> {
    let names = cluster.services.values().flat_map(|info| info.service.networks());
    let used = names.filter_map(|name| cluster.networks.get(name.as_str()));
    let used = used.chain(cluster.networks.values().filter(|info| network::is_ingress(info)));
    let endpoints = cluster.presence.keys().map(|(vni, _)| *vni);
    used.map(|info| info.network.vni).chain(endpoints).collect()
}

/// Renders `NetworkSettings.Networks` for a task of this node.
pub(crate) fn of_task(cluster: &Cluster, task: &str) -> Map<String, Value> {
    let Some(me) = cluster.me().map(|me| me.id) else {
        return Map::new();
    };

    // The keys are `TASK@NODE`, and `TASK.NETWORK@NODE` for further networks.
    let prefix = format!("{task}.");
    let further = cluster
        .endpoints
        .after(Some(prefix.clone()))
        .take_while(|(key, _)| key.starts_with(&prefix))
        .map(|(_, endpoint)| endpoint);
    let first = cluster.endpoints.get(&format!("{task}{me}"));

    let mut networks = Map::new();
    for endpoint in further.chain(first).filter(|endpoint| endpoint.at.node == me) {
        if let Some(info) = cluster.networks.values().find(|info| info.network.vni == endpoint.vni) {
            networks.insert(network::name(info).to_owned(), render_settings(info, endpoint));
        }
    }
    networks
}

fn render_settings(info: &NetworkInfo, endpoint: &EndpointInfo) -> Value {
    json!({
        "IPAMConfig": {"IPv4Address": text_or_empty(endpoint.v4)},
        "Links": null,
        "Aliases": null,
        "DriverOpts": null,
        "DNSNames": null,
        "GwPriority": 0,
        "MacAddress": text_or_empty(endpoint.v4.map(mac)),
        "NetworkID": info.meta.id,
        "EndpointID": id(endpoint),
        "Gateway": "",
        "IPAddress": text_or_empty(endpoint.v4),
        "IPPrefixLen": endpoint.v4.map_or(0, |address| info.network.with_prefix(address).prefix_len()),
        "IPv6Gateway": "",
        "GlobalIPv6Address": text_or_empty(endpoint.v6),
        "GlobalIPv6PrefixLen": info.network.subnet6.map_or(0, |subnet| subnet.prefix_len()),
    })
}

/// Derives an endpoint's MAC from its address in the same way as netd, whose watch omits it.
fn mac(address: std::net::Ipv4Addr) -> Mac {
    let [a, b, c, d] = address.octets();
    Mac([0x02, 0x6e, a, b, c, d])
}

fn id(endpoint: &EndpointInfo) -> String {
    derived_id(&[endpoint.at.id.as_str(), &text_or_empty(endpoint.v4)])
}

fn text_or_empty(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

/// Renders an overlay with its `Peers`: the nodes that have an endpoint on it.
pub(super) fn render_with_peers(cluster: &Cluster, info: &NetworkInfo) -> Value {
    let peers: Vec<Value> = cluster
        .nodes
        .values()
        .filter(|node| cluster.presence.contains_key(&(info.network.vni, node.id)) || network::is_ingress(info))
        .filter_map(|node| Some(json!({"Name": node.hostname, "IP": node.addr.as_ref()?})))
        .collect();

    let mut answer = network::to_docker(info);
    if !peers.is_empty() {
        answer["Peers"] = peers.into();
    }
    answer
}

/// Renders `Services` for `docker network inspect --verbose`. Endpoints without a service appear under the empty name.
pub(super) fn services(cluster: &Cluster, info: &NetworkInfo) -> Map<String, Value> {
    let mut tasks: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for endpoint in cluster
        .endpoints
        .values()
        .filter(|endpoint| endpoint.vni == info.network.vni)
    {
        let endpoint_id = endpoint.at.id.as_str();
        let alias = endpoint.extras.aliases.names().first().map(String::as_str);
        let host = cluster.node(endpoint.at.node).and_then(|node| node.addr.as_ref());
        tasks
            .entry(text_or_empty(endpoint.service.as_ref()))
            .or_default()
            .push(json!({
                "Name": alias.or(endpoint_id.strip_suffix(&format!(".{}", info.name))).unwrap_or(endpoint_id),
                "EndpointID": id(endpoint),
                "EndpointIP": text_or_empty(endpoint.v4),
                "Info": {"Host IP": text_or_empty(host)},
            }));
    }

    let mut services = Map::new();
    for (name, tasks) in tasks {
        let service = cluster.services.get(&name).map(|info| &info.service);
        let ports = service.map(model::intent::Service::published).unwrap_or_default();
        let ports = ports
            .expanded()
            .map(|port| format!("Target: {}, Publish: {}", port.target, port.published));
        // In the mode dnsrr, a VIP is for netd's HTTPS proxy alone.
        let vip = service
            .filter(|service| service.spec.endpoint_mode != model::spec::EndpointMode::Dnsrr)
            .and_then(|service| service.vips.get(&info.name));
        let entry = json!({
            "VIP": text_or_empty(vip.map(|vip| vip.v4)),
            "Ports": Vec::from_iter(ports),
            "LocalLBIndex": service.map_or(0, |service| service.index),
            "Tasks": tasks,
        });
        services.insert(name, entry);
    }
    services
}
