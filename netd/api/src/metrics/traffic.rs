//! Metrics of each service's traffic since netd started.
//!
//! The kernel's counters disappear with their backends, so their sum can fall. Prometheus would take that for a
//! reset, and show a burst. This module therefore adds up the increases between readings.

use std::{collections::BTreeMap, sync::Arc};

use model::{
    Name,
    api::{FlowCounts, FlowKey, FlowRow},
};
use netd_lifecycle::{ClusterMember, MemberLocal};
use tokio::sync::Mutex;

use super::{catalog, exposition::Exposition};
use crate::handlers::flows::reading;

#[derive(Clone, Default)]
pub(super) struct TrafficTotals(Arc<Mutex<Ledger>>);

#[derive(Default)]
struct Ledger {
    /// The kernel's counters at the previous reading, if there was one.
    last: Option<BTreeMap<FlowKey, FlowCounts<u64>>>,
    /// The sums by service. The key `None` holds the drops that belong to no known service.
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
    /// Adds the increase since the last reading. The first reading adds nothing: an earlier netd has reported that
    /// traffic.
    fn record(&mut self, rows: Vec<FlowRow>) {
        if let Some(last) = &mut self.last {
            for row in &rows {
                let mut increase = row.counts.since(&last.remove(&row.key).unwrap_or_default());
                let totals = self.totals.entry(row.key.service.clone()).or_default();
                // A row without an ingress node counts a backend's interfaces, which overlaps with the balanced bytes.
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
    pub(super) fn of(member: &ClusterMember) -> Self {
        static LEDGER: MemberLocal<Mutex<Ledger>> = MemberLocal::new();
        Self(LEDGER.get(member))
    }

    /// Reads the kernel's counters into the totals, and forgets removed services. Returns whether the reading
    /// succeeded.
    pub(super) async fn update(&self, member: &Arc<ClusterMember>) -> bool {
        let mut ledger = self.0.lock().await;
        let read = reading::read(member.clone())
            .await
            .map(|flows| ledger.record(flows.rows));

        // An idle service has series too, or `rate` would miss its first traffic.
        let mut before = std::mem::take(&mut ledger.totals);
        for service in member.intent().services.keys().cloned().map(Some).chain([None]) {
            let counts = before.remove(&service).unwrap_or_default();
            ledger.totals.insert(service, counts);
        }

        read.inspect_err(|e| tracing::warn!("{}", e.message)).is_ok()
    }

    pub(super) async fn write(&self, out: &mut Exposition, member: &Arc<ClusterMember>) {
        let readable = self.update(member).await;
        out.family(&catalog::TRAFFIC_READABLE).flag(readable);
        write_totals(out, &self.0.lock().await.totals);
    }
}

fn write_totals(out: &mut Exposition, totals: &BTreeMap<Option<Name>, Totals>) {
    let services = || {
        totals
            .iter()
            .filter_map(|(name, counts)| Some((("service", name.as_ref()?.as_str()), counts)))
    };

    out.family(&catalog::SERVICE_CONNECTIONS_TOTAL);
    for (service, counts) in services() {
        out.sample(&[service], counts.flows.connections);
    }

    out.family(&catalog::SERVICE_BYTES_TOTAL);
    for (service, counts) in services() {
        out.sample(&[service, ("direction", "in")], counts.flows.bytes_in);
        out.sample(&[service, ("direction", "out")], counts.flows.bytes_out);
    }

    out.family(&catalog::SERVICE_RETRANSMISSIONS_TOTAL);
    for (service, counts) in services() {
        out.sample(&[service], counts.flows.retransmissions);
    }

    out.family(&catalog::TASK_BYTES_TOTAL);
    for (service, counts) in services() {
        out.sample(&[service, ("direction", "in")], counts.task_bytes_in);
        out.sample(&[service, ("direction", "out")], counts.task_bytes_out);
    }

    out.family(&catalog::DROPS_TOTAL);
    for (name, counts) in totals {
        for (reason, packets) in &counts.flows.drops {
            out.sample(
                &[("reason", reason), ("service", name.as_ref().map_or("", Name::as_str))],
                packets,
            );
        }
    }
}
