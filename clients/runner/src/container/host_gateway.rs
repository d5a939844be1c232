//! Resolves the keyword `host-gateway` in a container's extra `/etc/hosts` entries.
//!
//! netd fills in the node's address. Docker would use its setting `host-gateway-ip`, or else the gateway of its
//! default bridge. Programs of the host may listen only there, so Docker's choice is preferred.

use std::{
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use model::api::Assignment;
use serde_json::Value;

use super::{engine::Engine, engine_dns::flag_values};
use crate::docker::with_timeout;

const DOCKER_TIMEOUT: Duration = Duration::from_secs(10);

impl Engine {
    /// Replaces the node's address by Docker's gateways in each `host-gateway` entry, if Docker has any.
    pub(crate) async fn use_host_gateway(&self, task: &mut Assignment) {
        if task.details.gateway_hosts.is_empty() {
            return;
        }

        let (command_line, daemon_json) = self.dockerd_settings().await;
        let mut gateways = configured_gateways(&serde_json::from_str(&daemon_json).unwrap_or_default());
        let flags = flag_values(&Vec::from_iter(command_line.split('\0')), "--host-gateway-ip");
        gateways.extend(flags.iter().filter_map(|text| text.parse::<IpAddr>().ok()));
        if gateways.is_empty() {
            let bridge = with_timeout(DOCKER_TIMEOUT, self.docker.get("/networks/bridge")).await;
            gateways = bridge_gateways(&bridge.unwrap_or_default());
        }
        if gateways.is_empty() {
            return;
        }

        for name in &task.details.gateway_hosts {
            let addresses = task.run.hosts.entry(name.clone()).or_default();
            // The last one is the node's address.
            addresses.pop();
            addresses.extend(&gateways);
        }
    }
}

fn configured_gateways(settings: &Value) -> Vec<IpAddr> {
    let addresses = settings["host-gateway-ips"].as_array().into_iter().flatten();
    let addresses = addresses.chain([&settings["host-gateway-ip"]]);
    addresses.filter_map(|address| address.as_str()?.parse().ok()).collect()
}

fn bridge_gateways(network: &Value) -> Vec<IpAddr> {
    let pools = network["IPAM"]["Config"].as_array().into_iter().flatten();
    pools.filter_map(pool_gateway).collect()
}

fn pool_gateway(pool: &Value) -> Option<IpAddr> {
    match pool["Gateway"].as_str() {
        Some(address) => address.parse().ok(),
        // After its very first start, Docker lists only the subnet. The gateway is its first host.
        None => {
            let base: Ipv4Addr = pool["Subnet"].as_str()?.split_once('/')?.0.parse().ok()?;
            Some(Ipv4Addr::from_bits(base.to_bits() | 1).into())
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_gateway_is_dockers() {
        let texts = |all: Vec<IpAddr>| Vec::from_iter(all.iter().map(IpAddr::to_string)).join(" ");
        let pools = json!([{"Subnet": "172.17.0.0/16"}, {"Subnet": "fd00::/64", "Gateway": "fd00::9"}]);
        assert_eq!(
            texts(bridge_gateways(&json!({"IPAM": {"Config": pools}}))),
            "172.17.0.1 fd00::9"
        );
        assert_eq!(texts(bridge_gateways(&Value::Null)), "");
        assert_eq!(
            texts(configured_gateways(&json!({"host-gateway-ip": "192.0.2.1"}))),
            "192.0.2.1"
        );
        assert_eq!(
            texts(configured_gateways(
                &json!({"host-gateway-ips": ["192.0.2.1", "fd00::1"]})
            )),
            "192.0.2.1 fd00::1"
        );
    }
}
