//! Supports `--ip` and `--ip6` for a plain container on an overlay.
//!
//! netd pairs each IPv4 address with the IPv6 address at the same offset in the network. dockerd asks the driver for
//! IPv4 first, which decides both. So either flag is passed to dockerd as the IPv4 address alone.

use std::net::{IpAddr, Ipv4Addr};

use model::api::NetworkInfo;
use netd_swarm::{
    Error, Result,
    json::{field, field_mut},
    network,
};
use netd_util::shell::Word;
use serde_json::{Value, json};

use crate::{api::Api, overlay_twins};

/// A driver option that tells a user's address from an assigned one, when a tool sends back what it inspected.
const MARK_OPTION: &str = "com.netd.fixed-address";

/// Whether the user chose the address in these settings of a container's network.
pub(super) fn is_marked(settings: &Value) -> bool {
    field(settings, "DriverOpts")[MARK_OPTION].is_string()
}

/// Rewrites a container's settings for the overlay `info` if they ask for an address, and prepares dockerd's network.
pub(super) async fn prepare(api: &Api, info: &NetworkInfo, settings: &mut Value) -> Result<()> {
    // dockerd itself assigns the addresses of a network with a local driver.
    if network::docker_network(info).is_some() {
        return Ok(());
    }
    let Some(address) = requested_address(info, field(settings, "IPAMConfig"))? else {
        return Ok(());
    };

    if let Some(config) = field_mut(settings, &["IPAMConfig"]) {
        *config = json!({"IPv4Address": address, "LinkLocalIPs": field(config, "LinkLocalIPs")});
    }
    match field_mut(settings, &["DriverOpts"]) {
        Some(options @ (Value::Null | Value::Object(_))) => options[MARK_OPTION] = "true".into(),
        Some(_) => {}
        None => settings["DriverOpts"] = json!({MARK_OPTION: "true"}),
    }
    overlay_twins::allow_fixed_addresses(&api.dockerd, info).await
}

/// Returns the IPv4 address that an `IPAMConfig` asks for, directly or through its IPv6 address.
fn requested_address(info: &NetworkInfo, config: &Value) -> Result<Option<Ipv4Addr>> {
    let mut found = None;
    for key in ["IPv4Address", "IPv6Address"] {
        let Some(text) = field(config, key).as_str().filter(|text| !text.is_empty()) else {
            continue;
        };
        let address: IpAddr = text
            .parse()
            .map_err(|_| Error::invalid(format!("invalid {key}: {text}")))?;
        let offset = info
            .network
            .offset_of(address)
            .ok_or_else(|| outside_network(info, address))?;

        let paired = info.network.v4(offset);
        if let Some(given) = found
            && given != paired
        {
            return Err(Error::invalid(format!(
                "netd pairs {address} with {paired}, not with {given}; give --ip or --ip6 alone, and the other follows"
            )));
        }
        found = Some(paired);
    }
    Ok(found)
}

fn outside_network(info: &NetworkInfo, address: IpAddr) -> Error {
    let name = network::name(info);
    // Only as many IPv6 addresses are usable as there are IPv4 ones, which the subnet does not show.
    let last_offset = info.network.size() - 2;
    let end = match info.network.v6(last_offset) {
        Some(last) if address.is_ipv6() => format!(", whose IPv6 addresses end at {last}"),
        _ => String::new(),
    };
    Error::invalid(format!(
        "{address} is outside the network {name}{end}; try: docker network inspect {name}",
        name = Word(&name)
    ))
}
