//! `--ip-range`, `--gateway` and `--aux-address`, and the labels that stand for them in stack files.

use ipnet::Ipv6Net;
use model::NetworkSpec;

use super::annotation::Pool;
use crate::Result;

/// Returns warnings.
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
        let named = pool.auxiliary_addresses.iter();
        spec.ipam
            .aux_addresses
            .extend(named.filter_map(|(name, address)| Some((address.parse().ok()?, name.clone()))));
    }
    let label = |key: &str| spec.labels.get(key).map_or("", String::as_str);
    spec.ipam.add_ranges(label("netd.ip-range"))?;
    spec.ipam.add_gateways(label("netd.gateway"))?;
    spec.ipam.add_aux_addresses(label("netd.aux-address"))?;
    // Docker ignores host bits in a range.
    spec.ipam.ip_ranges = spec.ipam.ip_ranges.iter().map(|range| range.trunc()).collect();
    Ok(warnings)
}
