//! Requests and faults for a service with one writer for each slot.

use std::ops::Range;

use super::{Act, Want};
use crate::rng::Rng;

/// The acts for a third of the seeds. A stream of its own leaves the other acts of a seed as they are.
pub(super) fn acts(seed: u64, hosts: u8, during: Range<u64>) -> Vec<(u64, Act)> {
    let mut rng = Rng::new(seed, 23);
    let mut acts = Vec::new();
    if !rng.chance(333) {
        return acts;
    }
    for at in during.clone().step_by(900) {
        let (service, replicas) = (11, rng.range(1, 4) as u32);
        let want = match if acts.is_empty() { 0 } else { rng.below(8) } {
            0..3 => Want::Writer {
                service,
                replicas,
                cut_off_ms: rng.range(1_000, 6_000),
                grace_ms: rng.range(100, 2_000),
            },
            3..5 => Want::Scale { service, replicas },
            5 => Want::RemoveService { service },
            _ => continue,
        };
        acts.push((
            at,
            Act::Want {
                client: 1,
                want,
                twice: false,
            },
        ));
    }
    // The other cuts heal before a fence expires. This one comes after their end, and can outlast a fence.
    let (at, host) = (during.end + 3_500, rng.below(u64::from(hosts)) as u8);
    acts.push((at, Act::Isolate { host }));
    acts.push((at + rng.range(4_000, 12_000), Act::Heal));
    acts
}
