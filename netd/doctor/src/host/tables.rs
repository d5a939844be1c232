//! The checks `neighbours` and `conntrack`: how full the kernel's neighbour and connection tables are.
//!
//! A full table drops packets, and only `dmesg` says so. Each warning or failure comes with a [`Remedy`] that
//! raises the limit.

use kernel::{
    rtnl::{NeighbourTable, Rtnl},
    sysctl,
};
use model::{api::Finding, problem::Explain};

use super::remedy::Remedy;
use crate::check::Check;

/// The least neighbour limit that a fix sets. The kernel preallocates nothing for it.
const AMPLE_NEIGHBOUR_LIMIT: u64 = 16_384;
const CONNTRACK_MAX: &str = "net/netfilter/nf_conntrack_max";
const WARN_PERCENT: u64 = 80;
const FAIL_PERCENT: u64 = 95;

/// Checks the neighbour table of each address family, for a cluster of this many `nodes`.
pub(super) fn check_neighbours(nodes: usize) -> Vec<(Finding, Option<Remedy>)> {
    let (tables, entries) = match Rtnl::open().and_then(|mut rtnl| Ok((rtnl.neighbour_tables()?, rtnl.neighbours()?))) {
        Ok(read) => read,
        Err(e) => return vec![(Check::NEIGHBOURS.unobserved(e.explain()), None)],
    };

    let judged = tables.into_iter().map(|table| {
        let learned = entries
            .iter()
            .filter(|entry| !entry.permanent && entry.address.is_ipv6() == table.ipv6);
        judge_neighbours(table, learned.count() as u64, nodes as u64)
    });
    judged.collect()
}

fn judge_neighbours(table: NeighbourTable, used: u64, nodes: u64) -> (Finding, Option<Remedy>) {
    let check = Check::NEIGHBOURS;
    let limit = u64::from(table.limit);
    let family = if table.ipv6 { "IPv6" } else { "IPv4" };
    let usage = format!("{used} of {limit} {family} neighbours are in use");

    let finding = if let Some(finding) = judge_usage(check, &usage, used, limit) {
        finding
    } else if nodes * 2 > limit {
        check.warning(
            format!("a limit of {limit} {family} neighbours is tight for {nodes} nodes"),
            "",
        )
    } else if table.overflows > 0 && limit < AMPLE_NEIGHBOUR_LIMIT {
        check.warning(
            format!(
                "{usage}, and the table has overflowed {} times since boot",
                table.overflows
            ),
            "",
        )
    } else {
        return (check.ok(usage), None);
    };

    // `gc_thresh3` is the hard limit, and `gc_thresh2` the soft one.
    let new_limit = AMPLE_NEIGHBOUR_LIMIT.max(used.max(nodes) * 2);
    let prefix = format!("net/{}/neigh/default", family.to_lowercase());
    let sysctls = vec![
        (format!("{prefix}/gc_thresh3"), new_limit),
        (format!("{prefix}/gc_thresh2"), new_limit / 2),
    ];
    (finding, Some(Remedy::RaiseSysctls(sysctls)))
}

/// Checks the connection table. Returns `None` if conntrack is not loaded, or has no limit.
pub(super) fn check_conntrack() -> Option<(Finding, Option<Remedy>)> {
    let read_number = |key| sysctl::read(key).ok()??.parse::<u64>().ok();
    let used = read_number("net/netfilter/nf_conntrack_count")?;
    let limit = read_number(CONNTRACK_MAX).filter(|limit| *limit > 0)?;

    let usage = format!("{used} of {limit} connections are tracked");
    Some(match judge_usage(Check::CONNTRACK, &usage, used, limit) {
        Some(finding) => (
            finding,
            Some(Remedy::RaiseSysctls(vec![(
                CONNTRACK_MAX.to_owned(),
                limit.max(used) * 2,
            )])),
        ),
        None => (Check::CONNTRACK.ok(usage), None),
    })
}

/// Returns a warning or a failure for a nearly full table, and `None` if it has enough room.
fn judge_usage(check: Check, usage: &str, used: u64, limit: u64) -> Option<Finding> {
    match used * 100 / limit.max(1) {
        ..WARN_PERCENT => None,
        WARN_PERCENT..FAIL_PERCENT => Some(check.warning(usage, "")),
        _ => Some(check.failed(format!("{usage}; at the limit, the kernel drops packets"), "")),
    }
}

#[cfg(test)]
mod tests {
    use model::api::DoctorVerdict::{Failed, Ok, Warning};

    use super::*;

    #[test]
    fn the_proposed_limit_passes_the_check() {
        for (limit, overflows, used, nodes, verdict) in [
            (1024, 0, 30, 3, Ok),
            (1024, 0, 900, 3, Warning),
            (1024, 0, 1000, 3, Failed),
            (1024, 0, 30, 600, Warning),
            (1024, 7, 30, 3, Warning),
            (16_384, 7, 16_384, 3, Failed),
        ] {
            let judge = |limit| {
                judge_neighbours(
                    NeighbourTable {
                        ipv6: false,
                        limit,
                        overflows,
                    },
                    used,
                    nodes,
                )
            };
            let (finding, remedy) = judge(limit);
            assert_eq!(
                (finding.verdict, remedy.is_some()),
                (verdict, verdict != Ok),
                "{finding:?}"
            );
            if let Some(Remedy::RaiseSysctls(limits)) = remedy {
                assert_eq!(judge(limits[0].1 as u32).0.verdict, Ok);
            }
        }
    }
}
