//! Tells the other nodes that this manager is locked, and not stopped.

use model::{Intent, NodeId};
use netd_config::Config;
pub use netd_witness::LockNotice;

use crate::verdict::daemon_pulse;

/// Returns `None` if the notice cannot be given. The other nodes then take this netd for stopped, and treat it the same.
pub fn start(config: &Config, last_intent: &Intent, me: NodeId) -> Option<LockNotice> {
    LockNotice::start(daemon_pulse(config, last_intent, me, config.cluster.gossip_port))
        .inspect_err(|error| tracing::warn!(%error, "cannot tell the other nodes that this manager is locked"))
        .ok()
}
