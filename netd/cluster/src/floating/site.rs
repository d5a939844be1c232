//! Tells the address's link from another that has the same private subnet: only there does its holder answer.

use std::time::Duration;

use model::reasons::v0_4::ON_ANOTHER_LINK;

use super::peers::Peers;

/// Unanswered queries that prove another link, and their interval.
const QUERIES: u32 = 6;
const INTERVAL: Duration = Duration::from_millis(300);
/// Interval of later queries, in case the link was only broken.
const RECHECK: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct SiteCheck {
    /// `None` until the first tick has read this node's row from before a restart.
    unanswered: Option<u32>,
    next_query: Duration,
}

impl SiteCheck {
    /// Returns whether to query the address. `is_home`: this node has held it, or heard its holder.
    pub(super) fn poll(&mut self, now: Duration, is_home: bool, peers: &Peers) -> bool {
        let unanswered = self
            .unanswered
            .get_or_insert(if peers.was_elsewhere { QUERIES + 1 } else { 0 });
        if is_home || !peers.has_home {
            *unanswered = 0;
            return false;
        }
        if peers.holders.is_empty() || now < self.next_query {
            return false;
        }
        *unanswered = unanswered.saturating_add(1);
        self.next_query = now + if *unanswered > QUERIES { RECHECK } else { INTERVAL };
        true
    }

    pub(super) fn fault(&self) -> Option<String> {
        (self.unanswered > Some(QUERIES)).then(|| ON_ANOTHER_LINK.to_owned())
    }
}
