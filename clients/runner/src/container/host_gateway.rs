//! The address that `host-gateway` stands for in a container's `/etc/hosts`.

use std::{
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

use model::api::Assignment;
use serde_json::Value;

use super::{engine::Engine, engine_dns::flag};
use crate::docker::within;

const LIMIT: Duration = Duration::from_secs(10);

impl Engine {
    /// Uses Docker's addresses, on which the host's programs may listen alone. Without any, the node's address stays.
    pub(crate) async fn use_host_gateway(&self, task: &mut Assignment) {
        if task.details.gateway_hosts.is_empty() {
            return;
        }
        let (line, daemon_json) = self.dockerd_settings().await;
        let mut gateways = configured(&serde_json::from_str(&daemon_json).unwrap_or_default());
        let flags = flag(&Vec::from_iter(line.split('\0')), "--host-gateway-ip");
        gateways.extend(flags.iter().filter_map(|text| text.parse::<IpAddr>().ok()));
        if gateways.is_empty() {
            gateways = of_bridge(
                &within(LIMIT, self.docker.get("/networks/bridge"))
                    .await
                    .unwrap_or_default(),
            );
        }
        for name in task.details.gateway_hosts.iter().filter(|_| !gateways.is_empty()) {
            let addresses = task.run.hosts.entry(name.clone()).or_default();
            addresses.pop();
            addresses.extend(&gateways);
        }
    }
}

fn configured(settings: &Value) -> Vec<IpAddr> {
    let all = settings["host-gateway-ips"].as_array().into_iter().flatten();
    let all = all.chain([&settings["host-gateway-ip"]]);
    all.filter_map(|address| address.as_str()?.parse().ok()).collect()
}

fn of_bridge(network: &Value) -> Vec<IpAddr> {
    let gateway = |pool: &Value| match pool["Gateway"].as_str() {
        Some(address) => address.parse().ok(),
        // After its very first start, Docker lists only the subnet.
        None => {
            let base: Ipv4Addr = pool["Subnet"].as_str()?.split_once('/')?.0.parse().ok()?;
            Some(Ipv4Addr::from_bits(base.to_bits() | 1).into())
        }
    };
    let pools = network["IPAM"]["Config"].as_array().into_iter().flatten();
    pools.filter_map(gateway).collect()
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
            texts(of_bridge(&json!({"IPAM": {"Config": pools}}))),
            "172.17.0.1 fd00::9"
        );
        assert_eq!(texts(of_bridge(&Value::Null)), "");
        assert_eq!(texts(configured(&json!({"host-gateway-ip": "192.0.2.1"}))), "192.0.2.1");
        assert_eq!(
            texts(configured(&json!({"host-gateway-ips": ["192.0.2.1", "fd00::1"]}))),
            "192.0.2.1 fd00::1"
        );
    }
}
