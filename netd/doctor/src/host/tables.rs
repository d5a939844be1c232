//! The kernel's tables of neighbours and of connections. A full one drops packets, and only `dmesg` says so.

use kernel::{
    rtnl::{NeighbourTable, Rtnl},
    sysctl,
};
use model::api::Finding;

use super::remedy::Remedy;
use crate::check::Check;

/// The least neighbour limit that a fix sets. The kernel preallocates nothing for it.
const AMPLE: u64 = 16_384;
const CONNTRACK_MAX: &str = "net/netfilter/nf_conntrack_max";

pub(super) fn neighbours(nodes: usize) -> Vec<(Finding, Option<Remedy>)> {
    let (tables, entries) = match Rtnl::open().and_then(|mut r| Ok((r.neighbour_tables()?, r.neighbours()?))) {
        Ok(read) => read,
        Err(e) => return vec![(Check::NEIGHBOURS.unobserved(&e), None)],
    };
    let judged = tables.into_iter().map(|table| {
        let learned = entries
            .iter()
            .filter(|n| !n.permanent && n.address.is_ipv6() == table.ipv6);
        judge_neighbours(table, learned.count() as u64, nodes as u64)
    });
    judged.collect()
}

fn judge_neighbours(table: NeighbourTable, used: u64, nodes: u64) -> (Finding, Option<Remedy>) {
    let (check, limit) = (Check::NEIGHBOURS, u64::from(table.limit));
    let family = if table.ipv6 { "IPv6" } else { "IPv4" };
    let fill = format!("{used} of {limit} {family} neighbours are in use");
    let finding = if let Some(finding) = judge_fill(check, &fill, used, limit) {
        finding
    } else if nodes * 2 > limit {
        check.warning(
            format!("a limit of {limit} {family} neighbours is tight for {nodes} nodes"),
            "",
        )
    } else if table.overflows > 0 && limit < AMPLE {
        check.warning(
            format!(
                "{fill}, and the table has overflowed {} times since boot",
                table.overflows
            ),
            "",
        )
    } else {
        return (check.ok(fill), None);
    };
    let wanted = AMPLE.max(used.max(nodes) * 2);
    let key = |n| format!("net/{}/neigh/default/gc_thresh{n}", family.to_lowercase());
    (
        finding,
        Some(Remedy::Raise(vec![(key(3), wanted), (key(2), wanted / 2)])),
    )
}

/// Returns `None` if conntrack is not loaded, or has no limit.
pub(super) fn conntrack() -> Option<(Finding, Option<Remedy>)> {
    let number = |key| sysctl::read(key).ok()??.parse::<u64>().ok();
    let used = number("net/netfilter/nf_conntrack_count")?;
    let limit = number(CONNTRACK_MAX).filter(|limit| *limit > 0)?;
    let fill = format!("{used} of {limit} connections are tracked");
    Some(match judge_fill(Check::CONNTRACK, &fill, used, limit) {
        Some(finding) => (
            finding,
            Some(Remedy::Raise(vec![(CONNTRACK_MAX.to_owned(), limit.max(used) * 2)])),
        ),
        None => (Check::CONNTRACK.ok(fill), None),
    })
}

fn judge_fill(check: Check, fill: &str, used: u64, limit: u64) -> Option<Finding> {
    match used * 100 / limit.max(1) {
        ..80 => None,
        80..95 => Some(check.warning(fill, "")),
        _ => Some(check.failed(format!("{fill}; at the limit, the kernel drops packets"), "")),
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
            if let Some(Remedy::Raise(limits)) = remedy {
                assert_eq!(judge(limits[0].1 as u32).0.verdict, Ok);
            }
        }
    }
}
