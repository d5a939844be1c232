//! Traffic by service since netd started.
//!
//! The kernel's counters go with their backends. Prometheus would take a sum that falls for a reset, and show a burst.
//! So this module adds up the increases between readings.

use std::{collections::BTreeMap, sync::Arc};

use model::{
    Name,
    api::{FlowCounts, FlowKey, FlowRow},
};
use netd_lifecycle::{ClusterMember, MemberLocal};
use tokio::sync::Mutex;

use super::exposition::Exposition;
use crate::handlers::flows::reading;

#[derive(Clone, Default)]
pub(super) struct TrafficTotals(Arc<Mutex<Ledger>>);

#[derive(Default)]
struct Ledger {
    last: Option<BTreeMap<FlowKey, FlowCounts<u64>>>,
    /// `None` holds the drops of no known service.
    totals: BTreeMap<Option<Name>, Totals>,
}

#[derive(Default)]
struct Totals {
    flows: FlowCounts<u64>,
    /// Bytes that the interfaces of this node's backends have received.
    task_bytes_in: u64,
    task_bytes_out: u64,
}

impl Ledger {
    /// The first reading adds nothing: an earlier netd has reported that traffic.
    fn record(&mut self, rows: Vec<FlowRow>) {
        if let Some(last) = &mut self.last {
            for row in &rows {
                let mut increase = row.counts.since(&last.remove(&row.key).unwrap_or_default());
                let totals = self.totals.entry(row.key.service.clone()).or_default();
                if row.key.ingress.is_none() {
                    totals.task_bytes_in += std::mem::take(&mut increase.bytes_in);
                    totals.task_bytes_out += std::mem::take(&mut increase.bytes_out);
                }
                totals.flows += &increase;
            }
        }
        self.last = Some(rows.into_iter().map(|row| (row.key, row.counts)).collect());
    }
}

impl TrafficTotals {
    pub(super) fn of(c: &ClusterMember) -> Self {
        static LEDGER: MemberLocal<Mutex<Ledger>> = MemberLocal::new();
        Self(LEDGER.get(c))
    }

    /// Returns whether the kernel could be read.
    pub(super) async fn update(&self, c: &Arc<ClusterMember>) -> bool {
        let mut ledger = self.0.lock().await;
        let read = reading::read(c.clone()).await.map(|flows| ledger.record(flows.rows));
        // An idle service has series too, or `rate` would miss its first traffic.
        let mut before = std::mem::take(&mut ledger.totals);
        for service in c.intent().services.keys().cloned().map(Some).chain([None]) {
            let counts = before.remove(&service).unwrap_or_default();
            ledger.totals.insert(service, counts);
        }
        read.inspect_err(|e| tracing::warn!("{}", e.message)).is_ok()
    }

    pub(super) async fn write(&self, out: &mut Exposition, c: &Arc<ClusterMember>) {
        let readable = self.update(c).await;
        out.gauge(
            "netd_traffic_readable",
            "Whether this scrape could read the traffic counters.",
        )
        .flag(readable);
        write_totals(out, &self.0.lock().await.totals);
    }
}

fn write_totals(out: &mut Exposition, totals: &BTreeMap<Option<Name>, Totals>) {
    let services = || {
        totals
            .iter()
            .filter_map(|(name, counts)| Some((("service", name.as_ref()?.as_str()), counts)))
    };
    out.counter("netd_service_connections_total", "Connections that this node balanced.");
    for (service, counts) in services() {
        out.sample(&[service], counts.flows.connections);
    }
    out.counter("netd_service_bytes_total", "Bytes from clients (in) and to them (out).");
    for (service, counts) in services() {
        out.sample(&[service, ("direction", "in")], counts.flows.bytes_in);
        out.sample(&[service, ("direction", "out")], counts.flows.bytes_out);
    }
    out.counter(
        "netd_service_retransmissions_total",
        "Clients' repeated SYNs, and TCP segments that local backends sent again.",
    );
    for (service, counts) in services() {
        out.sample(&[service], counts.flows.retransmissions);
    }
    out.counter(
        "netd_task_bytes_total",
        "All bytes that local backends received (in) and sent (out).",
    );
    for (service, counts) in services() {
        out.sample(&[service, ("direction", "in")], counts.task_bytes_in);
        out.sample(&[service, ("direction", "out")], counts.task_bytes_out);
    }
    out.counter("netd_drops_total", "Dropped or refused packets.");
    for (name, counts) in totals {
        for (reason, n) in &counts.flows.drops {
            out.sample(
                &[("reason", reason), ("service", name.as_ref().map_or("", Name::as_str))],
                n,
            );
        }
    }
}
