//! The histogram `netd_convergence_seconds`: how long this node takes to apply a new revision of the cluster's
//! desired state to its kernel.

use std::{
    sync::{Arc, Mutex},
    time::Instant,
};

use netd_lifecycle::{ClusterMember, MemberLocal};
use netd_util::IgnorePoison;

use super::{catalog, exposition::Exposition};

/// Upper bounds of the buckets, in seconds.
const BOUNDS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0];

#[derive(Clone, Default)]
pub(super) struct ConvergenceTimes(Arc<Mutex<Histogram>>);

#[derive(Default)]
struct Histogram {
    /// The number of observations at or below each of [`BOUNDS`].
    buckets: [u64; BOUNDS.len()],
    count: u64,
    sum: f64,
}

impl ConvergenceTimes {
    /// Returns the histogram of this membership. It starts empty when the node enters a cluster.
    pub(super) fn of(member: &ClusterMember) -> Self {
        static HISTOGRAM: MemberLocal<Mutex<Histogram>> = MemberLocal::new();
        Self(HISTOGRAM.get(member))
    }

    /// Times each new revision. Those that arrive during a measurement count as one, from the end of that
    /// measurement.
    pub(super) async fn follow(&self, member: &ClusterMember) {
        let mut intent = member.intent_changes();
        let mut reconciled = member.reconcile_changes();
        intent.mark_unchanged();
        while intent.changed().await.is_ok() {
            let revision = intent.borrow_and_update().revision;
            let arrived = Instant::now();
            if reconciled.wait_for(|status| status.applied >= revision).await.is_ok() {
                self.record(arrived.elapsed().as_secs_f64());
            }
        }
    }

    fn record(&self, seconds: f64) {
        let mut histogram = self.0.lock().ignore_poison();
        for (bucket, bound) in histogram.buckets.iter_mut().zip(BOUNDS) {
            *bucket += u64::from(seconds <= bound);
        }
        histogram.count += 1;
        histogram.sum += seconds;
    }

    pub(super) fn write(&self, out: &mut Exposition) {
        let histogram = self.0.lock().ignore_poison();
        out.family(&catalog::CONVERGENCE_SECONDS);
        for (bucket, bound) in histogram.buckets.iter().zip(BOUNDS) {
            out.suffixed("_bucket", &[("le", &bound.to_string())], bucket);
        }
        out.suffixed("_bucket", &[("le", "+Inf")], histogram.count);
        out.suffixed("_sum", &[], histogram.sum);
        out.suffixed("_count", &[], histogram.count);
    }
}
