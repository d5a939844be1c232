//! The check `clock`: compares each node's clock with that of the majority.
//!
//! The examining node asks each node for its time, which gives a [`ClockOffset`]. The clock that agrees with the
//! most others is the reference, since the examiner's own may be the wrong one.

use std::collections::BTreeMap;

use model::{NodeId, api::Finding};
use netd_util::clock::unix_ms;

use crate::{check::Check, members::Members};

/// With this much skew, the logs and events of several nodes sort wrongly.
const WARN_MS: i64 = 1000;
/// With this much skew, short-lived certificates are at risk.
const FAIL_MS: i64 = 60_000;

/// Milliseconds since 1970.
pub fn now_ms() -> i64 {
    unix_ms().cast_signed()
}

/// The bounds of a node's clock minus the examiner's. A slow response widens them, so latency is no skew.
#[derive(Debug, Clone, Copy)]
pub struct ClockOffset {
    min_ms: i64,
    max_ms: i64,
}

impl ClockOffset {
    /// The node read `remote_time` at some point between the local times `sent_at` and `received_at`.
    pub fn new(sent_at: i64, remote_time: i64, received_at: i64) -> ClockOffset {
        ClockOffset {
            min_ms: remote_time.saturating_sub(received_at),
            max_ms: remote_time.saturating_sub(sent_at),
        }
    }

    /// Returns the smallest possible difference between the two clocks, which is 0 if the bounds overlap.
    fn distance(self, other: ClockOffset) -> i64 {
        self.min_ms
            .saturating_sub(other.max_ms)
            .max(other.min_ms.saturating_sub(self.max_ms))
            .max(0)
    }
}

/// Returns a finding for each node in `offsets`, or none if there are no two clocks to compare.
pub fn judge(members: &Members, offsets: &BTreeMap<NodeId, ClockOffset>) -> Vec<Finding> {
    let clocks: Vec<_> = members
        .values()
        .filter_map(|member| Some((member, *offsets.get(&member.id)?)))
        .collect();
    if clocks.len() < 2 {
        return Vec::new();
    }

    // A manager wins a tie.
    let majority = clocks.iter().max_by_key(|(member, clock)| {
        let agreeing = clocks.iter().filter(|(_, other)| other.distance(*clock) < WARN_MS);
        (agreeing.count(), member.manager)
    });
    let Some((reference, reference_offset)) = majority else {
        return Vec::new();
    };

    let findings = clocks.iter().map(|(member, clock)| {
        let skew_ms = clock.distance(*reference_offset);
        let side = if clock.min_ms > reference_offset.max_ms {
            "ahead of"
        } else {
            "behind"
        };
        let reason = format!(
            "the clock of {} is {} {side} that of {}",
            member.name,
            format_skew(skew_ms),
            reference.name
        );
        member.assign(match skew_ms {
            ..WARN_MS => Check::CLOCK.ok("the clock agrees with the other nodes' within 1 s"),
            WARN_MS..FAIL_MS => Check::CLOCK.warning(reason, "timedatectl set-ntp true"),
            _ => Check::CLOCK.failed(reason, "timedatectl set-ntp true"),
        })
    });
    findings.collect()
}

fn format_skew(ms: i64) -> String {
    match ms / 1000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds => format!("{} min", (seconds + 30) / 60),
    }
}

#[cfg(test)]
mod tests {
    use model::api::DoctorVerdict::{Failed, Ok, Warning};

    use super::*;
    use crate::members::tests::members;

    #[test]
    fn the_minority_is_wrong_and_a_slow_answer_is_not() {
        const HOUR: i64 = 3_600_000;
        for (clocks, round_trip, verdicts) in [
            (vec![0, 5, -HOUR], 10, vec![Ok, Ok, Failed]),
            (vec![0, HOUR, HOUR], 10, vec![Failed, Ok, Ok]),
            (vec![0, 3000], 10, vec![Ok, Warning]),
            (vec![0, 3000], 4000, vec![Ok, Ok]),
            (vec![0, 0, i64::MIN], 10, vec![Ok, Ok, Failed]),
        ] {
            let offsets = clocks.iter().map(|ms| ClockOffset::new(0, *ms, round_trip));
            let found = judge(&members(3), &(1..).map(NodeId).zip(offsets).collect());
            assert_eq!(
                found.iter().map(|f| f.verdict).collect::<Vec<_>>(),
                verdicts,
                "{clocks:?}"
            );
        }
    }
}
