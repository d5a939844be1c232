//! Tells the other nodes that this manager is locked, and not stopped.
//!
//! With `autolock`, a restarted manager is *locked* until a user supplies the key that decrypts its state. It
//! cannot gossip meanwhile, so a [`LockNotice`] answers one unencrypted question on gossip's port.

use model::{Intent, NodeId};
use netd_config::Config;
pub use netd_liveness::witness::LockNotice;

use crate::verdict::daemon_pulse;

/// Starts answering, until the result is dropped.
///
/// Returns `None` on failure. The other nodes then show this netd as stopped, but treat it no differently.
pub fn start(config: &Config, last_intent: &Intent, me: NodeId) -> Option<LockNotice> {
    LockNotice::start(daemon_pulse(config, last_intent, me, config.cluster.gossip_port))
        .inspect_err(|error| tracing::warn!(%error, "cannot tell the other nodes that this manager is locked"))
        .ok()
}
