//! Restricts which addresses of a new network netd may assign.
//!
//! The restrictions come from `--ip-range`, `--gateway` and `--aux-address`, or from the `netd.*` labels that
//! stand for these flags in stack files.

use ipnet::Ipv6Net;
use model::NetworkSpec;

use super::annotation::Pool;
use crate::Result;

/// Fills `spec.ipam` from `pools` and from the network's labels. Returns a warning for each ignored range.
pub(super) fn limit_addresses(spec: &mut NetworkSpec, pools: &[Pool]) -> Result<Vec<String>> {
    let mut warnings = Vec::new();
    for pool in pools.iter().filter(|pool| !pool.subnet.is_empty()) {
        match pool.range.parse::<Ipv6Net>() {
            Ok(range) => warnings.push(format!(
                "--ip-range {range} has no effect: IPv6 addresses follow the IPv4 ones, so give a range of those"
            )),
            Err(_) => spec.ipam.add_ranges(&pool.range)?,
        }
        spec.ipam.add_gateways(&pool.gateway)?;
        for (name, address) in &pool.auxiliary_addresses {
            if let Ok(address) = address.parse() {
                spec.ipam.aux_addresses.insert(address, name.clone());
            }
        }
    }

    let label = |key: &str| spec.labels.get(key).map_or("", String::as_str);
    spec.ipam.add_ranges(label("netd.ip-range"))?;
    spec.ipam.add_gateways(label("netd.gateway"))?;
    spec.ipam.add_aux_addresses(label("netd.aux-address"))?;

    // Docker ignores host bits in a range.
    spec.ipam.ip_ranges = spec.ipam.ip_ranges.iter().map(|range| range.trunc()).collect();
    Ok(warnings)
}
