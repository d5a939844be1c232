//! Tells other nodes that this netd is locked: its keys are encrypted until the user supplies the unlock key. Without
//! keys it cannot gossip, and would look like a stopped netd.

use std::{io, sync::Arc, thread};

use crate::witness::{
    listener::{listen, serve_one_interval},
    pulse::DaemonPulse,
    wire,
};

/// Answers the question whether this node is locked, until a second after it is dropped.
#[derive(Debug)]
pub struct LockNotice {
    /// The thread holds a weak reference to this, and ends when it is gone.
    _alive: Arc<()>,
}

impl LockNotice {
    /// Starts the thread that answers. `node` says who this node is, and where its gossip would listen.
    pub fn start(node: DaemonPulse) -> io::Result<LockNotice> {
        let alive = Arc::new(());
        let owner = Arc::downgrade(&alive);
        thread::Builder::new().name("lock-notice".to_owned()).spawn(move || {
            let listeners = listen(&node, &wire::lock_question_prefix(&node.cluster, node.node));
            while owner.strong_count() > 0 {
                serve_one_interval(&listeners, wire::encode_lock_answer);
            }
        })?;
        Ok(LockNotice { _alive: alive })
    }
}
