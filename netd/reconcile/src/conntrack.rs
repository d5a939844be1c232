//! Monitors the conntrack table. When it is full, the kernel drops new connections to published ports and reports that
//! only in its own log.

use std::time::{Duration, Instant};

use kernel::sysctl::{self, SysctlError};
use model::problem::Problem;
use netd_util::shell::Word;

/// Entries of this namespace, and how many each namespace may have (Documentation/networking/nf_conntrack-sysctl.rst).
const COUNT: &str = "net/netfilter/nf_conntrack_count";
const MAX: &str = "net/netfilter/nf_conntrack_max";
/// Warning threshold in percent, which leaves time to react.
const WARN_PERCENT: u64 = 95;
/// Minimum interval between reads, so that a burst of passes shares one.
const READ_INTERVAL: Duration = Duration::from_secs(2);

/// The last reading.
#[derive(Debug, Default)]
pub(crate) struct Conntrack {
    read_at: Option<Instant>,
    usage: Option<TableUsage>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct TableUsage {
    count: u64,
    max: u64,
}

impl Conntrack {
    /// Returns a warning if the table is nearly full. Refreshes an old reading from the calling thread's namespace.
    pub(crate) fn warning(&mut self) -> Result<Option<Problem>, SysctlError> {
        if self.read_at.is_none_or(|at| at.elapsed() >= READ_INTERVAL) {
            self.read_at = Some(Instant::now());
            self.usage = read_usage()?;
        }
        Ok(self.usage.and_then(TableUsage::warning))
    }
}

/// Returns `None` if connection tracking is not loaded.
fn read_usage() -> Result<Option<TableUsage>, SysctlError> {
    let number = |key| Ok(sysctl::read(key)?.and_then(|text| text.trim().parse().ok()));
    Ok(match (number(COUNT)?, number(MAX)?) {
        (Some(count), Some(max)) => Some(TableUsage { count, max }),
        _ => None,
    })
}

impl TableUsage {
    fn warning(self) -> Option<Problem> {
        let TableUsage { count, max } = self;
        // 0: no limit.
        if max == 0 || count.saturating_mul(100) < max.saturating_mul(WARN_PERCENT) {
            return None;
        }
        let state = if count >= max {
            "is full: new connections are dropped by the kernel"
        } else {
            "is nearly full: new connections will be dropped by the kernel"
        };
        let doubled = max.saturating_mul(2);
        Some(Problem::new(
            format!("the kernel's table of connections {state} ({count} of {max})"),
            format!("sysctl -w net.netfilter.nf_conntrack_max={}", Word(&doubled)),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_is_told_before_it_is_full_and_when_it_is() {
        let warning = |count, max| TableUsage { count, max }.warning().map(|problem| problem.to_string());
        assert_eq!(warning(0, 0), None, "no limit");
        assert_eq!(warning(94, 100), None);
        assert!(warning(95, 100).is_some_and(|t| t.contains("nearly full") && t.contains("95 of 100")));
        assert!(warning(100, 100).is_some_and(|t| t.contains("is full") && t.contains("nf_conntrack_max=200")));
        assert!(warning(u64::MAX, u64::MAX).is_some());
    }
}
