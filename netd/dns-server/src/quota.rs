//! Limits the queries that wait for upstream servers, and remembers for the status when a limit was reached.
//!
//! Each such query holds a socket or memory. The limits are per namespace, so that one task cannot starve the others.
//! Answers from the name table or from the cache count towards none of them.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use model::problem::{Cause, Problem};
use netd_util::IgnorePoison;
use tokio::sync::{Semaphore, SemaphorePermit};

/// For how long after the last query above a limit the status reports it.
const REPORT_TIME: Duration = Duration::from_secs(60);

/// docs/reference/names.md states these limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Limit {
    /// Distinct queries of one namespace.
    Namespace,
    /// Distinct queries of all namespaces.
    Node,
    /// Queries of one namespace that wait for an identical one.
    Duplicates,
    /// Queries of one container that wait for Docker's resolver.
    Relayed,
}

impl Limit {
    pub(super) const fn size(self) -> usize {
        match self {
            // Docker's resolver forwards as many for a container.
            Limit::Namespace | Limit::Relayed => 1024,
            // A retried query holds two of the host's 28,000 ephemeral ports for each resolver.
            Limit::Node => 4096,
            Limit::Duplicates => 8192,
        }
    }

    fn counted_queries(self) -> &'static str {
        match self {
            Limit::Namespace => "distinct queries of one task that wait for resolvers",
            Limit::Node => "distinct queries of this node that wait for resolvers",
            Limit::Duplicates => "queries of one task that wait for an identical one",
            Limit::Relayed => "queries of one container that wait for Docker's resolver",
        }
    }
}

/// The queries that have exceeded one limit, without a pause of [`REPORT_TIME`] between them.
struct Overload {
    count: u64,
    last_at: Instant,
    last_client: Arc<str>,
}

impl Overload {
    fn is_recent(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.last_at) < REPORT_TIME
    }
}

/// What all namespaces of a node share.
pub(super) struct NodeQuota {
    queries: Semaphore,
    overloads: Mutex<BTreeMap<Limit, Overload>>,
}

impl NodeQuota {
    pub(super) fn new() -> Self {
        NodeQuota {
            queries: Semaphore::new(Limit::Node.size()),
            overloads: Mutex::default(),
        }
    }

    /// Returns a problem for each limit that a query has exceeded within [`REPORT_TIME`] before `now`.
    pub(super) fn problems(&self, now: Instant) -> Vec<Problem> {
        let overloads = self.overloads.lock().ignore_poison();
        let recent = overloads.iter().filter(|(_, overload)| overload.is_recent(now));
        recent.map(|(limit, overload)| describe(*limit, overload)).collect()
    }

    fn record_overload(&self, limit: Limit, client: &Arc<str>) {
        let now = Instant::now();
        let mut overloads = self.overloads.lock().ignore_poison();
        let earlier = overloads.get(&limit).filter(|overload| overload.is_recent(now));
        let overload = Overload {
            count: earlier.map_or(0, |overload| overload.count) + 1,
            last_at: now,
            last_client: client.clone(),
        };

        if overload.count == 1 {
            tracing::warn!("{}", describe(limit, &overload));
        }
        overloads.insert(limit, overload);
    }
}

fn describe(limit: Limit, overload: &Overload) -> Problem {
    let message = format!(
        "DNS has reached its limit of {} {}, and has turned away {}, the last from {}",
        limit.size(),
        limit.counted_queries(),
        overload.count,
        overload.last_client,
    );
    Problem::new(message, "look for a slow or dead resolver with netctl doctor").caused_by(Cause::Dns)
}

/// The limits of one namespace. A query counts for as long as it holds its permit.
pub(super) struct Quota {
    node: Arc<NodeQuota>,
    /// Names the namespace in messages.
    client: Arc<str>,
    queries: Semaphore,
    duplicates: Semaphore,
    relayed: Semaphore,
}

impl Quota {
    pub(super) fn new(node: Arc<NodeQuota>, client: &str) -> Self {
        Quota {
            node,
            client: client.into(),
            queries: Semaphore::new(Limit::Namespace.size()),
            duplicates: Semaphore::new(Limit::Duplicates.size()),
            relayed: Semaphore::new(Limit::Relayed.size()),
        }
    }

    /// Counts a query towards `limit`. If that is reached, records it for the status and returns `None`.
    pub(super) fn acquire(&self, limit: Limit) -> Option<SemaphorePermit<'_>> {
        let semaphore = match limit {
            Limit::Namespace => &self.queries,
            Limit::Node => &self.node.queries,
            Limit::Duplicates => &self.duplicates,
            Limit::Relayed => &self.relayed,
        };

        let permit = semaphore.try_acquire().ok();
        if permit.is_none() {
            self.node.record_overload(limit, &self.client);
        }
        permit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_is_reported_for_a_minute_and_only_the_nodes_is_shared() {
        for limit in [Limit::Namespace, Limit::Node, Limit::Duplicates, Limit::Relayed] {
            let node = Arc::new(NodeQuota::new());
            let [busy, other] = ["busy", "other"].map(|client| Quota::new(node.clone(), client));

            let mut permits: Vec<_> = (0..limit.size()).map(|_| busy.acquire(limit).unwrap()).collect();
            assert!(node.problems(Instant::now()).is_empty(), "{limit:?}");
            assert_eq!(other.acquire(limit).is_none(), limit == Limit::Node, "{limit:?}");

            assert!(busy.acquire(limit).is_none(), "{limit:?}");
            let problem = node.problems(Instant::now())[0].to_string();
            assert!(problem.contains(&format!("limit of {}", limit.size())), "{problem}");
            assert!(problem.contains("the last from busy"), "{problem}");
            assert!(node.problems(Instant::now() + REPORT_TIME).is_empty(), "{limit:?}");

            permits.pop();
            assert!(busy.acquire(limit).is_some(), "{limit:?}");
        }
    }
}
