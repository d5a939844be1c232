//! Compares the nodes' clocks with that of the majority.

use std::collections::BTreeMap;

use model::{NodeId, api::Finding};
use netd_util::clock::unix_ms;

use crate::{check::Check, members::Members};

/// From here on, logs and events of several nodes sort wrongly.
const WARN_MS: i64 = 1000;
/// From here on, short-lived certificates are at risk.
const FAIL_MS: i64 = 60_000;

/// Milliseconds since 1970.
pub fn now_ms() -> i64 {
    unix_ms().cast_signed()
}

/// Bounds of a node's clock minus the asker's, in milliseconds. A slow answer widens them, and so accuses nobody.
#[derive(Debug, Clone, Copy)]
pub struct ClockOffset {
    least: i64,
    most: i64,
}

impl ClockOffset {
    pub fn new(asked: i64, theirs: i64, answered: i64) -> ClockOffset {
        ClockOffset {
            least: theirs.saturating_sub(answered),
            most: theirs.saturating_sub(asked),
        }
    }

    /// The least difference between the two clocks.
    fn distance(self, other: ClockOffset) -> i64 {
        self.least
            .saturating_sub(other.most)
            .max(other.least.saturating_sub(self.most))
            .max(0)
    }
}

pub fn judge(members: &Members, offsets: &BTreeMap<NodeId, ClockOffset>) -> Vec<Finding> {
    let clocks: Vec<_> = members
        .values()
        .filter_map(|m| Some((m, *offsets.get(&m.id)?)))
        .collect();
    let agreeing = |with: ClockOffset| clocks.iter().filter(|(_, c)| c.distance(with) < WARN_MS).count();
    let majority = clocks
        .iter()
        .max_by_key(|(member, clock)| (agreeing(*clock), member.manager));
    let Some((reference, right)) = majority.filter(|_| clocks.len() > 1) else {
        return Vec::new();
    };
    let findings = clocks.iter().map(|(member, clock)| {
        let off = clock.distance(*right);
        let side = if clock.least > right.most { "ahead of" } else { "behind" };
        let reason = format!(
            "the clock of {} is {} {side} that of {}",
            member.name,
            rounded(off),
            reference.name
        );
        member.assign(match off {
            ..WARN_MS => Check::CLOCK.ok("the clock agrees with the other nodes' within 1 s"),
            WARN_MS..FAIL_MS => Check::CLOCK.warning(reason, "timedatectl set-ntp true"),
            _ => Check::CLOCK.failed(reason, "timedatectl set-ntp true"),
        })
    });
    findings.collect()
}

fn rounded(ms: i64) -> String {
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
