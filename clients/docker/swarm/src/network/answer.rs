//! Renders a network for Docker's clients.
//!
//! Docker has two JSON forms of a network: the one of the `/networks` routes, and the one inside a task.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, Ipv6Addr},
};

use model::api::NetworkInfo;
use serde_json::{Value, json};

use super::{
    annotation::{MTU_OPTION, NetworkAnnotation, Pool, VNI_OPTION, driver, is_attachable},
    target::{Target, is_ingress, name},
};
use crate::time;

/// Renders a network for `GET /networks`.
pub fn to_docker(info: &NetworkInfo) -> Value {
    let annotation = NetworkAnnotation::read(&info.annotations).unwrap_or_default();
    let ipam_options = Some(&annotation.ipam.options).filter(|options| !options.is_empty());
    let mut answer = json!({
        "Name": name(info),
        "Id": info.meta.id,
        "Created": time::format(info.meta.created_ms),
        "Scope": "swarm",
        "Driver": "overlay",
        "EnableIPv4": true,
        "EnableIPv6": info.network.subnet6.is_some(),
        "IPAM": {"Driver": "default", "Options": ipam_options, "Config": address_pools(info, &annotation)},
        "Internal": info.network.internal,
        "Attachable": is_attachable(info),
        "Ingress": is_ingress(info),
        "ConfigFrom": {"Network": ""},
        "ConfigOnly": false,
        "Containers": {},
        "Options": options(info, &annotation),
        "Labels": info.labels,
    });

    // A network with another driver than overlay shows the settings that it has in each node's dockerd.
    for (key, value) in annotation.local.iter().filter_map(Value::as_object).flatten() {
        answer[key] = value.clone();
    }
    answer
}

impl Target<'_> {
    /// Renders any network for `GET /networks`, including the predefined `host` and `bridge`.
    pub fn to_docker(&self) -> Value {
        if let Some(info) = self.info() {
            return to_docker(info);
        }

        let (id, name) = self.id_and_name();
        json!({
            "Name": name,
            "Id": id,
            "Created": time::format(0),
            "Scope": "swarm",
            "Driver": name,
            "EnableIPv4": true,
            "EnableIPv6": false,
            "IPAM": {"Driver": "", "Config": []},
            "Internal": false,
            "Attachable": false,
            "Ingress": false,
            "ConfigFrom": {"Network": ""},
            "ConfigOnly": false,
            "Labels": {"com.docker.swarm.predefined": "true"},
        })
    }
}

/// Renders a network for `NetworksAttachments[].Network` of a task.
pub fn in_task(info: &NetworkInfo) -> Value {
    let annotation = NetworkAnnotation::read(&info.annotations).unwrap_or_default();
    let ipam = json!({"Driver": {"Name": "default"}, "Configs": address_pools(info, &annotation)});
    let mut spec = json!({
        "Name": name(info),
        "Labels": info.labels,
        "DriverConfiguration": {"Name": driver(info)},
        "IPAMOptions": ipam,
        "Scope": "swarm",
    });

    // This form omits the flags that are false.
    let flags = [
        ("IPv6Enabled", info.network.subnet6.is_some()),
        ("Internal", info.network.internal),
        ("Attachable", is_attachable(info)),
        ("Ingress", is_ingress(info)),
    ];
    for (key, _) in flags.into_iter().filter(|(_, set)| *set) {
        spec[key] = true.into();
    }

    json!({
        "ID": info.meta.id,
        "Version": {"Index": info.meta.version},
        "CreatedAt": time::format(info.meta.created_ms),
        "UpdatedAt": time::format(info.meta.updated_ms),
        "Spec": spec,
        "DriverState": {"Name": driver(info), "Options": options(info, &annotation)},
        "IPAMOptions": ipam,
    })
}

/// Formats the addresses in CIDR notation, with the prefix lengths of their subnets.
pub fn addresses(info: &NetworkInfo, v4: Option<Ipv4Addr>, v6: Option<Ipv6Addr>) -> Vec<String> {
    let v4 = v4.map(|address| info.network.with_prefix(address).to_string());
    let v6 = v6.map(|address| info.network.with_prefix(address).to_string());
    v4.into_iter().chain(v6).collect()
}

/// Returns a pool for each of the network's subnets, with the details that the user gave at its creation.
fn address_pools(info: &NetworkInfo, annotation: &NetworkAnnotation) -> Vec<Pool> {
    let mut pools = Vec::new();
    for subnet in info.network.subnets() {
        let requested = annotation
            .ipam
            .config
            .iter()
            .find(|pool| pool.subnet.parse() == Ok(subnet));
        let mut pool = requested.cloned().unwrap_or_default();
        pool.subnet = subnet.to_string();
        if pool.gateway.is_empty() {
            // Clients expect a gateway inside the subnet. netd has none there, and never assigns this address.
            pool.gateway = subnet.network().to_string();
        }
        pools.push(pool);
    }
    pools
}

/// Returns the user's driver options, plus the VNI and the MTU that are in effect.
fn options(info: &NetworkInfo, annotation: &NetworkAnnotation) -> BTreeMap<String, String> {
    let mut options = annotation.options.clone();
    options.insert(VNI_OPTION.into(), info.network.vni.get().to_string());
    options.extend(info.network.mtu.map(|mtu| (MTU_OPTION.into(), mtu.to_string())));
    options
}
