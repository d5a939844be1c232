//! Detects that this node is on another link than a floating address, although the subnet matches.
//!
//! Two sites may use the same private subnet. A node that has never heard the address's holder on its link
//! therefore queries for it. If gossip shows a living holder and no answer comes, the node must not take the address.

use std::time::Duration;

use model::reasons::obstacles::ON_ANOTHER_LINK;

use super::peers::Peers;

/// More unanswered queries than this prove that the node is on another link.
const MAX_UNANSWERED_QUERIES: u32 = 6;
const QUERY_INTERVAL: Duration = Duration::from_millis(300);
/// Interval of later queries, in case the link was only broken.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct SiteCheck {
    /// `None` until the first tick has read this node's row from before a restart.
    unanswered: Option<u32>,
    next_query: Duration,
}

impl SiteCheck {
    /// Returns whether to send a query now. `is_on_link` says that this node has held the address or heard its holder.
    pub(super) fn poll(&mut self, now: Duration, is_on_link: bool, peers: &Peers) -> bool {
        // A result from before a restart stands until the holder answers.
        let initial_count = if peers.was_elsewhere {
            MAX_UNANSWERED_QUERIES + 1
        } else {
            0
        };
        let unanswered = self.unanswered.get_or_insert(initial_count);
        if is_on_link || !peers.is_link_known {
            *unanswered = 0;
            return false;
        }
        if peers.holders.is_empty() || now < self.next_query {
            return false;
        }

        *unanswered = unanswered.saturating_add(1);
        let interval = if self.is_on_another_link() {
            RECHECK_INTERVAL
        } else {
            QUERY_INTERVAL
        };
        self.next_query = now + interval;
        true
    }

    fn is_on_another_link(&self) -> bool {
        self.unanswered.is_some_and(|count| count > MAX_UNANSWERED_QUERIES)
    }

    /// Returns the reason for the user if this node is on another link.
    pub(super) fn fault(&self) -> Option<String> {
        self.is_on_another_link().then(|| ON_ANOTHER_LINK.to_owned())
    }
}
