//! Parsing that the CNI and netavark protocols share: JSON, endpoint ids, names, addresses and ports.

use std::net::IpAddr;

use model::{ApiError, Code, EndpointId, Mac, api::PortMapping, row::Aliases, text};
use serde::de::DeserializeOwned;
use serde_json::Value;

/// The keys that list the attachments which GC must keep. The first text of specification 1.1 had the second name.
pub(crate) const VALID_ATTACHMENTS: [&str; 2] = ["cni.dev/valid-attachments", "cni.dev/attachments"];

pub(crate) fn invalid(message: impl Into<String>, hint: impl Into<String>) -> ApiError {
    ApiError::new(Code::Invalid, message, hint)
}

/// Reads a JSON object, without the nulls that Go writes for empty lists and maps.
pub fn parse_json(bytes: &[u8]) -> Result<Value, ApiError> {
    let refusal = |why: String| invalid(format!("the network's configuration {why}"), "a JSON object in UTF-8");
    let text = text::decode_verbatim(bytes).map_err(|error| refusal(format!("cannot be read: {error}")))?;
    let mut value =
        Value::Object(serde_json::from_str(&text).map_err(|error| refusal(format!("cannot be read: {error}")))?);

    // Here an empty list differs from a missing one: it makes GC detach everything.
    for key in VALID_ATTACHMENTS {
        if let Some(list @ Value::Null) = value.get_mut(key) {
            *list = Value::Array(Vec::new());
        }
    }
    remove_nulls(&mut value);
    Ok(value)
}

fn remove_nulls(value: &mut Value) {
    if let Value::Object(fields) = value {
        fields.retain(|_, field| !field.is_null());
        fields.values_mut().for_each(remove_nulls);
    }
}

pub(crate) fn decode<T: DeserializeOwned>(value: &Value) -> Result<T, ApiError> {
    serde_path_to_error::deserialize(value)
        .map_err(|error| invalid(format!("the network's configuration is invalid: {error}"), ""))
}

/// Derives netd's id for a container's interface. `owner` is the runtime's name for the network.
///
/// DEL must arrive at the same id as ADD did, even after an upgrade, so the derivation must never change.
pub(crate) fn endpoint_id(owner: &str, container: &str, interface: &str) -> Result<EndpointId, ApiError> {
    let hash = fnv1a(&[owner, container, interface].join("\0"));

    // Runtimes show an id of 64 digits by its first 12. 36 characters hold a whole UUID.
    let prefix_len = if container.len() == 64 { 12 } else { 36 };
    let readable = container
        .chars()
        .filter(|c| c.is_ascii_alphanumeric() || "-_".contains(*c));
    Ok(format!("cni-{}-{hash:016x}", String::from_iter(readable.take(prefix_len))).parse()?)
}

/// The 64-bit FNV-1a hash.
fn fnv1a(text: &str) -> u64 {
    const OFFSET_BASIS: u64 = 0xcbf2_9ce4_8422_2325;
    const PRIME: u64 = 0x100_0000_01b3;
    text.bytes()
        .fold(OFFSET_BASIS, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(PRIME))
}

/// A container's own names and its aliases. An own name that DNS cannot carry is left out, since the runtime allows it.
pub(crate) fn collect_names<'a>(own: &[&str], aliases: impl IntoIterator<Item = &'a str>) -> Result<Aliases, ApiError> {
    let mut names = Aliases::default();
    for name in own {
        let _ = names.add(name);
    }
    aliases.into_iter().try_for_each(|alias| names.add(alias))?;
    Ok(names)
}

/// The items of a list with commas.
pub(crate) fn split_list(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Parses an IP address, ignoring brackets and a prefix length.
pub(crate) fn address(text: &str) -> Result<IpAddr, ApiError> {
    let bare = text.split_once('/').map_or(text, |(address, _)| address);
    let parsed = bare.trim_matches(['[', ']', ' ']).parse::<IpAddr>();
    parsed
        .map(|address| address.to_canonical())
        .map_err(|_| invalid(format!("{text:?} is not an IP address"), "10.77.0.9 or fd77::9"))
}

/// Builds a port mapping. An empty `protocol` means TCP, and an empty `host_ip` every address of the host.
pub(crate) fn port_mapping(
    host_ip: &str,
    published: u16,
    target: u16,
    protocol: &str,
) -> Result<PortMapping, ApiError> {
    Ok(PortMapping {
        published,
        target,
        proto: if protocol.is_empty() { "tcp" } else { protocol }.parse()?,
        address: if host_ip.is_empty() {
            None
        } else {
            Some(address(host_ip)?)
        },
    })
}

/// Adds the IPv4 address that `mac` stands for. Podman asks for a container's former MAC when it reloads or
/// restores it.
pub(crate) fn fixed_addresses(mut addresses: Vec<IpAddr>, mac: Option<&str>) -> Result<Vec<IpAddr>, ApiError> {
    let Some(mac) = mac.filter(|mac| !mac.is_empty()) else {
        return Ok(addresses);
    };
    let refusal = || {
        let message = format!("a container cannot choose the MAC {mac}: netd derives it from the IPv4 address");
        invalid(message, "a fixed address gives a constant MAC")
    };

    // An endpoint's MAC is 02:6e followed by its IPv4 address.
    let Ok(Mac([0x02, 0x6e, v4 @ ..])) = mac.parse() else {
        return Err(refusal());
    };
    match addresses.iter().find(|address| address.is_ipv4()) {
        Some(fixed) if *fixed != IpAddr::from(v4) => return Err(refusal()),
        Some(_) => {}
        None => addresses.push(v4.into()),
    }
    Ok(addresses)
}

/// The words of the lines of a resolv.conf(5) that begin with `key`.
pub(crate) fn resolver_values<'a>(resolv_conf: &'a str, key: &str) -> Vec<&'a str> {
    resolv_conf
        .lines()
        .filter_map(|line| line.strip_prefix(key))
        .flat_map(str::split_whitespace)
        .collect()
}
