//! Measures a service against its limits, before the leader does any other work for it.
//!
//! `State::apply` checks the same limits, but each in its turn among the other checks. By then the leader would have
//! compared the service's lists with one another, and asked the nodes about each port and mount.

use model::{
    ApiError, Code, Intent, Name, ServiceSpec,
    limits::{MAX_CONSTRAINTS, MAX_FIXED_ADDRESSES, MAX_HTTPS_ROUTES, MAX_PORT_RANGES, MAX_SPREAD_LABELS},
    spec::{PortList, Traffic},
};

use super::run_check;
use crate::stored::RaisedLimits;

/// Refuses a service that exceeds a limit. If it exceeds only that of the cluster's older format, the error says so.
pub fn check_sizes(intent: &Intent, name: &Name, spec: &ServiceSpec) -> Result<(), ApiError> {
    if let Some((what, size, max)) = find_excess(spec, RaisedLimits::CURRENT) {
        let message = format!("{name} has {size} {what}; the maximum is {max}");
        return Err(ApiError::new(Code::Invalid, message, "use fewer"));
    }
    if let Some((what, _, max)) = find_excess(spec, RaisedLimits::of(intent)) {
        let what = format!("{name}, with more than {max} {what},");
        return Err(RaisedLimits::upgrade_unfinished_error(intent, &what));
    }
    Ok(())
}

/// Returns the first thing of which the service has too many, with their number and the limit.
fn find_excess(spec: &ServiceSpec, limits: RaisedLimits) -> Option<(String, usize, usize)> {
    let longest_label = spec.labels.iter().map(|(key, value)| key.len().max(value.len())).max();
    let seconds = |ms: u64| usize::try_from(ms.div_ceil(1000)).unwrap_or(usize::MAX);
    let placement = &spec.placement;
    let relations = placement
        .near
        .len()
        .max(placement.apart.len())
        .max(placement.after.len());
    let sizes = [
        ("networks", spec.networks.len(), limits.networks),
        ("labels", spec.labels.len(), limits.labels),
        ("bytes in one label", longest_label.unwrap_or(0), limits.label_bytes),
        (
            "seconds of stop grace",
            seconds(spec.stop_grace_ms),
            seconds(limits.stop_grace_ms),
        ),
        (
            "secrets and configs",
            crate::files::references(spec).count(),
            limits.list_entries,
        ),
        ("devices", spec.host_access.devices.len(), limits.list_entries),
        ("requests for GPUs", spec.host_access.gpus.len(), limits.list_entries),
        ("platforms", spec.platforms.len(), limits.list_entries),
        ("generic resources", spec.generic_resources.len(), limits.list_entries),
        ("hosts at the gateway", spec.gateway_hosts.len(), limits.list_entries),
        ("variables to unset", spec.unset_env.len(), limits.list_entries),
        ("published ports", spec.publish.len(), PortList::MAX_PORTS),
        ("ranges of ports", spec.port_ranges.len(), MAX_PORT_RANGES),
        ("allowed sources", spec.allow_from.len(), Traffic::MAX_ALLOW_FROM),
        (
            "HTTPS routes",
            spec.https.len() + spec.https_routes.len(),
            MAX_HTTPS_ROUTES,
        ),
        (
            "fixed addresses",
            spec.fixed_ips.len().max(spec.fixed_vips.len()),
            MAX_FIXED_ADDRESSES,
        ),
        ("constraints", placement.constraints.len(), MAX_CONSTRAINTS),
        ("services in --near, --apart or --after", relations, MAX_CONSTRAINTS),
        ("labels to spread over", placement.spread.len(), MAX_SPREAD_LABELS),
    ];
    if let Some((what, size, max)) = sizes.into_iter().find(|(_, size, max)| size > max) {
        return Some((what.to_owned(), size, max));
    }

    let (flag, count) = run_check::find_long_list(spec.run(), limits.list_entries)?;
    Some((format!("values of {flag}"), count, limits.list_entries))
}
