//! Steps that read the traffic counters and the tracked flows.

use lab::Host;
use model::api::FlowRow;
use serde_json::Value;

/// The rows of `netctl flows --total`.
pub fn flow_totals(host: &Host, flags: &str) -> anyhow::Result<Vec<FlowRow>> {
    let mut printed: Value = host.netctl(format!("flows --total -o json {flags}").trim())?.json()?;
    Ok(serde_json::from_value(printed["rows"].take())?)
}

/// Connections to the present backends of the whole cluster.
pub fn balanced_connections(host: &Host) -> anyhow::Result<u64> {
    Ok(flow_totals(host, "")?.iter().map(|row| row.counts.connections).sum())
}

/// The flows in a host's conntrack, one on each line. Not every kernel has `/proc/net/nf_conntrack`.
pub fn tracked_flows(host: &Host) -> anyhow::Result<String> {
    let listed = host.script("conntrack -L -f ipv4 && conntrack -L -f ipv6", &[])?;
    Ok(listed.stdout)
}
