//! The cluster's endpoints and services as Docker shows them on a network.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    Mac, Vni,
    api::{EndpointInfo, NetworkInfo},
};
use netd_swarm::{derived_id, network};
use serde_json::{Map, Value, json};

use crate::mirror::Cluster;

/// The networks that a service or an endpoint uses, and `ingress`.
pub(super) fn networks_in_use(cluster: &Cluster) -> BTreeSet<Vni> {
    let names = cluster.services.values().flat_map(|info| info.service.networks());
    let used = names.filter_map(|name| cluster.networks.get(name.as_str()));
    let used = used.chain(cluster.networks.values().filter(|info| network::is_ingress(info)));
    let endpoints = cluster.presence.keys().map(|(vni, _)| *vni);
    used.map(|info| info.network.vni).chain(endpoints).collect()
}

/// `NetworkSettings.Networks` for a task of this node.
pub(crate) fn of_task(cluster: &Cluster, task: &str) -> Map<String, Value> {
    let Some(me) = cluster.me().map(|me| me.id) else {
        return Map::new();
    };
    // The keys are `TASK@NODE`, and `TASK.NETWORK@NODE` for further networks.
    let prefix = format!("{task}.");
    let further = cluster.endpoints.after(Some(prefix.clone()));
    let further = further.take_while(|(key, _)| key.starts_with(&prefix));
    let all = further
        .map(|(_, e)| e)
        .chain(cluster.endpoints.get(&format!("{task}{me}")));
    let entry = |endpoint: &EndpointInfo| {
        let info = cluster.networks.values().find(|n| n.network.vni == endpoint.vni)?;
        Some((network::name(info).to_owned(), settings(info, endpoint)))
    };
    all.filter(|e| e.at.node == me).filter_map(entry).collect()
}

fn settings(info: &NetworkInfo, endpoint: &EndpointInfo) -> Value {
    json!({
        "IPAMConfig": {"IPv4Address": text(endpoint.v4)},
        "Links": null,
        "Aliases": null,
        "DriverOpts": null,
        "DNSNames": null,
        "GwPriority": 0,
        "MacAddress": text(endpoint.v4.map(mac)),
        "NetworkID": info.meta.id,
        "EndpointID": id(endpoint),
        "Gateway": "",
        "IPAddress": text(endpoint.v4),
        "IPPrefixLen": endpoint.v4.map_or(0, |address| info.network.with_prefix(address).prefix_len()),
        "IPv6Gateway": "",
        "GlobalIPv6Address": text(endpoint.v6),
        "GlobalIPv6PrefixLen": info.network.subnet6.map_or(0, |subnet| subnet.prefix_len()),
    })
}

/// netd derives an endpoint's MAC from its address, and its watch omits it.
fn mac(address: std::net::Ipv4Addr) -> Mac {
    let [a, b, c, d] = address.octets();
    Mac([0x02, 0x6e, a, b, c, d])
}

fn id(endpoint: &EndpointInfo) -> String {
    derived_id(&[endpoint.at.id.as_str(), &text(endpoint.v4)])
}

fn text(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

/// Returns a function that describes an overlay with its `Peers`: the nodes that have an endpoint on it.
pub(super) fn with_peers(cluster: &Cluster) -> impl Fn(&NetworkInfo) -> Value {
    move |info| {
        let nodes = cluster.nodes.values();
        let peers: Vec<Value> = nodes
            .filter(|node| cluster.presence.contains_key(&(info.network.vni, node.id)) || network::is_ingress(info))
            .filter_map(|node| Some(json!({"Name": node.hostname, "IP": node.addr.as_ref()?})))
            .collect();
        let mut answer = network::to_docker(info);
        if !peers.is_empty() {
            answer["Peers"] = peers.into();
        }
        answer
    }
}

/// `Services` of a verbose answer. Endpoints without a service stand under the empty name.
pub(super) fn services(cluster: &Cluster, info: &NetworkInfo) -> Map<String, Value> {
    let mut tasks: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    for endpoint in cluster.endpoints.values().filter(|e| e.vni == info.network.vni) {
        let own = endpoint.at.id.as_str();
        let alias = endpoint.extras.aliases.names().first().map(String::as_str);
        let host = cluster.node(endpoint.at.node).and_then(|node| node.addr.as_ref());
        tasks.entry(text(endpoint.service.as_ref())).or_default().push(json!({
            "Name": alias.or(own.strip_suffix(&format!(".{}", info.name))).unwrap_or(own),
            "EndpointID": id(endpoint),
            "EndpointIP": text(endpoint.v4),
            "Info": {"Host IP": text(host)},
        }));
    }
    let entry = |(name, tasks): (String, Vec<Value>)| {
        let service = cluster.services.get(&name).map(|info| &info.service);
        let ports = service.map(model::intent::Service::published).unwrap_or_default();
        let ports = ports
            .expanded()
            .map(|port| format!("Target: {}, Publish: {}", port.target, port.published));
        let entry = json!({
            "VIP": text(service.and_then(|service| service.vips.get(&info.name)).map(|vip| vip.v4)),
            "Ports": Vec::from_iter(ports),
            "LocalLBIndex": service.map_or(0, |service| service.index),
            "Tasks": tasks,
        });
        (name, entry)
    };
    tasks.into_iter().map(entry).collect()
}
