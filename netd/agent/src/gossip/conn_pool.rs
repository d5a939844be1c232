//! Pools gossip's TCP connections, which spares idle nodes constant TLS handshakes.
//!
//! A node regularly compares its gossip state with a peer's, and keeps the connection here in between. Every
//! take and put checks the peers against the cluster's membership again. A connection is closed once its peer
//! is no longer admitted, it is too old, or this node has a new certificate.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use model::{ids::NodeId, intent::Intent};
use netd_gossip::node::POOL_SIZE;
use netd_identity::{PeerId, admit_node};

/// Idle timeout. The accepting side waits longer, so that this side closes first.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Closing old connections rotates the partners in a cluster of more than [`POOL_SIZE`] nodes.
const MAX_AGE: Duration = Duration::from_secs(300);

/// A connection to a node.
#[derive(Debug)]
pub(super) struct Conn<S> {
    pub(super) stream: S,
    pub(super) peer: PeerId,
    pub(super) addr: SocketAddr,
    /// On the same monotonic clock as [`PoolContext::time`].
    pub(super) opened_at: Duration,
    /// The generation of this node's certificate at the handshake (`Tls::watch_replacements`).
    pub(super) cert_generation: u64,
}

/// The current state against which pooled connections are validated.
#[derive(Debug, Clone, Copy)]
pub(super) struct PoolContext<'a> {
    pub(super) time: Duration,
    pub(super) intent: &'a Intent,
    /// The generation of this node's certificate.
    pub(super) cert_generation: u64,
}

impl PoolContext<'_> {
    fn is_valid<S>(&self, conn: &Conn<S>) -> bool {
        conn.cert_generation == self.cert_generation
            && self.time.saturating_sub(conn.opened_at) < MAX_AGE
            && admit_node(self.intent, &conn.peer).is_ok()
    }
}

/// Idle connections with the time of their last use, at most one per node.
#[derive(Debug)]
pub(super) struct ConnPool<S>(BTreeMap<NodeId, (Duration, Conn<S>)>);

impl<S> Default for ConnPool<S> {
    fn default() -> Self {
        ConnPool(BTreeMap::new())
    }
}

impl<S> ConnPool<S> {
    /// Takes the connection to `node` at `addr`, if it is still valid.
    pub(super) fn take(&mut self, context: PoolContext<'_>, node: NodeId, addr: SocketAddr) -> Option<Conn<S>> {
        self.sweep(context);
        let (_, conn) = self.0.remove(&node)?;
        (conn.addr == addr).then_some(conn)
    }

    /// Pools a connection if it is valid and there is room.
    pub(super) fn put(&mut self, context: PoolContext<'_>, conn: Conn<S>) {
        self.sweep(context);
        let has_room = self.0.len() < POOL_SIZE || self.0.contains_key(&conn.peer.node);
        if has_room && context.is_valid(&conn) {
            self.0.insert(conn.peer.node, (context.time, conn));
        }
    }

    /// Closes invalid connections.
    pub(super) fn sweep(&mut self, context: PoolContext<'_>) {
        self.0.retain(|_, (last_used, conn)| {
            context.time.saturating_sub(*last_used) < IDLE_TIMEOUT && context.is_valid(conn)
        });
    }

    /// The nodes with a pooled connection.
    pub(super) fn nodes(&self) -> Vec<NodeId> {
        self.0.keys().copied().collect()
    }

    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use std::{
        rc::Rc,
        time::{SystemTime, UNIX_EPOCH},
    };

    use model::intent::{Availability, Node, Role};

    use super::*;

    const S: Duration = Duration::from_secs(1);

    fn intent(ids: std::ops::RangeInclusive<u64>) -> Intent {
        let node = |i: u64| Node {
            hostname: format!("h{i}"),
            role: Role::Worker,
            availability: Availability::Active,
            key: key(i),
            down: false,
            rpc: None,
            raft: None,
            labels: Default::default(),
            max_tasks: None,
            machine: Default::default(),
        };
        Intent {
            revision: 1,
            cluster: "c1".into(),
            nodes: ids.map(|i| (NodeId(i), node(i))).collect(),
            ..Intent::default()
        }
    }

    fn key(i: u64) -> Vec<u8> {
        vec![u8::try_from(i).unwrap(); 32]
    }

    fn addr(i: u64) -> SocketAddr {
        format!("198.18.0.{i}:7946").parse().unwrap()
    }

    /// A fake connection. The stream's reference count shows whether it is open.
    fn conn(i: u64, opened_at: Duration, stream: &Rc<()>) -> Conn<Rc<()>> {
        Conn {
            stream: stream.clone(),
            peer: PeerId {
                cluster: "c1".into(),
                node: NodeId(i),
                role: Role::Worker,
                key: key(i),
                until: SystemTime::now() + S * 3600,
            },
            addr: addr(i),
            opened_at,
            cert_generation: 0,
        }
    }

    fn at(time: Duration, intent: &Intent) -> PoolContext<'_> {
        PoolContext {
            time,
            intent,
            cert_generation: 0,
        }
    }

    /// Two kept connections, to nodes 1 and 2, and how many are open.
    fn two() -> (ConnPool<Rc<()>>, impl Fn() -> usize) {
        let open = Rc::new(());
        let (mut pool, all) = (ConnPool::default(), intent(1..=2));
        for i in 1..=2 {
            pool.put(at(S, &all), conn(i, S, &open));
        }
        let count = move || Rc::strong_count(&open) - 1;
        assert_eq!(count(), 2);
        (pool, count)
    }

    #[test]
    fn what_is_put_back_is_taken_again() {
        let (mut pool, open) = two();
        let all = intent(1..=2);
        let c = pool.take(at(S * 2, &all), NodeId(1), addr(1)).unwrap();
        assert!(pool.take(at(S * 2, &all), NodeId(1), addr(1)).is_none(), "it is in use");
        pool.put(at(S * 2, &all), c);
        assert_eq!((pool.nodes(), open()), (vec![NodeId(1), NodeId(2)], 2));
        // The node has moved, so the connection to its old address is closed.
        assert!(pool.take(at(S * 2, &all), NodeId(1), addr(9)).is_none());
        assert_eq!(open(), 1);
    }

    #[test]
    fn they_are_bounded() {
        let open = Rc::new(());
        let (mut pool, all) = (ConnPool::default(), intent(1..=100));
        for i in 1..=100 {
            pool.put(at(S, &all), conn(i, S, &open));
        }
        assert_eq!(
            (pool.nodes().len(), Rc::strong_count(&open) - 1),
            (POOL_SIZE, POOL_SIZE)
        );
        // A second one to the same node takes the place of the first.
        pool.put(at(S, &all), conn(1, S, &open));
        assert_eq!(
            (pool.nodes().len(), Rc::strong_count(&open) - 1),
            (POOL_SIZE, POOL_SIZE)
        );
    }

    #[test]
    fn the_log_closes_them() {
        // Node 2 was removed.
        let (mut pool, open) = two();
        pool.sweep(at(S * 2, &intent(1..=1)));
        assert_eq!((pool.nodes(), open()), (vec![NodeId(1)], 1));
        // Removed while it is in use: it is not put back.
        let (mut pool, open) = two();
        let c = pool.take(at(S * 2, &intent(1..=2)), NodeId(2), addr(2)).unwrap();
        pool.put(at(S * 2, &intent(1..=1)), c);
        assert_eq!((pool.nodes(), open()), (vec![NodeId(1)], 1));
        // `take` checks too, even without a sweep.
        let (mut pool, open) = two();
        assert!(pool.take(at(S * 2, &intent(1..=1)), NodeId(2), addr(2)).is_none());
        assert_eq!(open(), 1);
        // Another node under the same number, with another key.
        let (mut pool, open) = two();
        let mut other = intent(1..=2);
        other.nodes.get_mut(&NodeId(2)).unwrap().key = key(7);
        pool.sweep(at(S * 2, &other));
        assert_eq!((pool.nodes(), open()), (vec![NodeId(1)], 1));
    }

    #[test]
    fn certificates_close_them() {
        // This node has a new certificate.
        let (mut pool, open) = two();
        let all = intent(1..=2);
        pool.sweep(PoolContext {
            cert_generation: 1,
            ..at(S * 2, &all)
        });
        assert_eq!(open(), 0);
        // The peer's certificate has expired.
        let mut old = conn(1, S, &Rc::new(()));
        old.peer.until = UNIX_EPOCH;
        pool.put(at(S * 2, &all), old);
        assert_eq!(pool.nodes(), []);
    }

    #[test]
    fn time_closes_them() {
        let (mut pool, open) = two();
        let all = intent(1..=2);
        let mut now = S;
        // Even a connection in constant use expires.
        while now + IDLE_TIMEOUT / 2 < S + MAX_AGE {
            now += IDLE_TIMEOUT / 2;
            let c = pool.take(at(now, &all), NodeId(1), addr(1)).unwrap();
            pool.put(at(now, &all), c);
        }
        assert_eq!((pool.nodes(), open()), (vec![NodeId(1)], 1), "node 2's was not used");
        assert!(pool.take(at(S + MAX_AGE, &all), NodeId(1), addr(1)).is_none());
        assert_eq!(open(), 0);
    }
}
