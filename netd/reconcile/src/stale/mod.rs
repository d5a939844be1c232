//! Makes the kernel forget the flows that a change has left with a wrong destination (`mesh/src/stale/mod.rs`).
//!
//! Each module serves one table of the kernel. A pass only notes that work is due, and the reconciler's poll does it.
//! So a burst of changes costs one walk of a table, and a pass waits only if a fixed address has a new holder.

mod affinity;
mod conntrack;
mod ipvs;
mod single_flows;

use std::time::Duration;

pub(crate) use affinity::AffinitySweep;
pub(crate) use conntrack::ConntrackSweep;
pub(crate) use ipvs::LeavingBackends;
pub(crate) use single_flows::SingleFlowSweep;

/// The least time for which a backend keeps its UDP flows after it has stopped taking new ones, so that the replies to
/// its last requests arrive. The poll adds up to 500 ms.
const REPLY_GRACE: Duration = Duration::from_millis(500);
