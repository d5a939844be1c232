//! Times each revision from its arrival on this node until the kernel holds it.

use std::{
    sync::{Arc, Mutex},
    time::Instant,
};

use netd_lifecycle::{ClusterMember, MemberLocal};
use netd_util::IgnorePoison;

use super::exposition::Exposition;

/// Upper bounds of the buckets, in seconds.
const BOUNDS: [f64; 11] = [0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 60.0];

#[derive(Clone, Default)]
pub(super) struct ConvergenceTimes(Arc<Mutex<Histogram>>);

#[derive(Default)]
struct Histogram {
    /// Cumulative.
    buckets: [u64; BOUNDS.len()],
    count: u64,
    sum: f64,
}

impl ConvergenceTimes {
    pub(super) fn of(c: &ClusterMember) -> Self {
        static HISTOGRAM: MemberLocal<Mutex<Histogram>> = MemberLocal::new();
        Self(HISTOGRAM.get(c))
    }

    /// Revisions that arrive during a wait count as one, from the end of that wait.
    pub(super) async fn follow(&self, c: &ClusterMember) {
        let (mut intent, mut reconciled) = (c.intent_changes(), c.reconcile_changes());
        intent.mark_unchanged();
        while intent.changed().await.is_ok() {
            let (revision, arrived) = (intent.borrow_and_update().revision, Instant::now());
            if reconciled.wait_for(|r| r.applied >= revision).await.is_ok() {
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
        let help = "Time from the arrival of a revision until this node's kernel holds it.";
        out.family("netd_convergence_seconds", "histogram", help);
        for (bucket, bound) in histogram.buckets.iter().zip(BOUNDS) {
            out.suffixed("_bucket", &[("le", &bound.to_string())], bucket);
        }
        out.suffixed("_bucket", &[("le", "+Inf")], histogram.count);
        out.suffixed("_sum", &[], histogram.sum);
        out.suffixed("_count", &[], histogram.count);
    }
}
