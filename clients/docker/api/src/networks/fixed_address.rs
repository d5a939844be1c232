//! `--ip` and `--ip6` of a container on an overlay.
//!
//! dockerd asks the driver for IPv4 first, which decides both addresses. So it gets the IPv4 address alone.

use std::net::{IpAddr, Ipv4Addr};

use model::api::NetworkInfo;
use netd_swarm::{
    Error, Result,
    json::{field, field_mut},
    network,
};
use serde_json::{Value, json};

use crate::{api::Api, overlay_twins};

/// A driver option that tells a user's address from an assigned one, when a tool sends back what it inspected.
const MARK: &str = "com.netd.fixed-address";

pub(super) fn is_marked(settings: &Value) -> bool {
    field(settings, "DriverOpts")[MARK].is_string()
}

/// Rewrites a container's settings for one network.
pub(super) async fn prepare(api: &Api, info: &NetworkInfo, settings: &mut Value) -> Result<()> {
    if network::docker_network(info).is_some() {
        return Ok(());
    }
    let Some(address) = asked(info, field(settings, "IPAMConfig"))? else {
        return Ok(());
    };
    if let Some(config) = field_mut(settings, &["IPAMConfig"]) {
        *config = json!({"IPv4Address": address, "LinkLocalIPs": field(config, "LinkLocalIPs")});
    }
    match field_mut(settings, &["DriverOpts"]) {
        Some(options @ (Value::Null | Value::Object(_))) => options[MARK] = "true".into(),
        Some(_) => {}
        None => settings["DriverOpts"] = json!({MARK: "true"}),
    }
    overlay_twins::allow_fixed_addresses(&api.dockerd, info).await
}

fn asked(info: &NetworkInfo, config: &Value) -> Result<Option<Ipv4Addr>> {
    let name = network::name(info);
    let mut found = None;
    for key in ["IPv4Address", "IPv6Address"] {
        let Some(text) = field(config, key).as_str().filter(|text| !text.is_empty()) else {
            continue;
        };
        let address: IpAddr = text
            .parse()
            .map_err(|_| Error::invalid(format!("invalid {key}: {text}")))?;
        let Some(offset) = info.network.offset_of(address) else {
            let last = info.network.v6(info.network.size() - 2).filter(|_| address.is_ipv6());
            let end = last.map_or(String::new(), |last| format!(", whose IPv6 addresses end at {last}"));
            return Err(Error::invalid(format!(
                "{address} is outside the network {name}{end}; try: docker network inspect {name}"
            )));
        };
        let paired = info.network.v4(offset);
        if let Some(given) = found.replace(paired).filter(|given| *given != paired) {
            return Err(Error::invalid(format!(
                "netd pairs {address} with {paired}, not with {given}; give --ip or --ip6 alone, and the other follows"
            )));
        }
    }
    Ok(found)
}
