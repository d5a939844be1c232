//! The pure core of membership and gossip: which nodes are alive, and what each of them runs.
//!
//! netd keeps two kinds of state. The *intent* is what users want, and the managers agree on it through Raft (the
//! packages `cluster` and `netd-raft`). The *facts* are what is: each node signs *rows* about itself, such as its
//! endpoints, and gossips them. Facts need no leader and no majority, so traffic avoids a dead node even while the
//! managers are away. This package reads the intent, to know the members and what each may claim, and never changes it.
//!
//! It uses no clock, socket, thread or ambient randomness. Time, entropy and bytes come in as arguments; actions and
//! bytes go out. The module `gossip` of `netd-agent` drives it, and so does the simulator.
//!
//! # Modules
//!
//! Start at [`node::GossipNode`], which takes events and publishes [`facts::Facts`].
//!
//! | module | job |
//! |---|---|
//! | [`node`] | one node's side of the protocol, which joins `membership` and `rows` |
//! | [`membership`] | finds dead nodes by SWIM, and confirms each death by a ping |
//! | [`rows`] | signs, merges and compares rows, and checks them against the intent |
//! | [`facts`] | the result that the rest of netd reads: rows, health and verdicts |
//! | [`verdict`] | probes peers to find those that are only half alive |
//! | [`outage`] | recognises a host that is up while its netd or netd-run is not |
//! | [`seal`] | encrypts datagrams |
//! | [`nat`] | addresses nodes that only the encrypted tunnel reaches |
//! | [`testing`] | example facts for tests |

pub mod facts;
pub mod membership;
pub mod nat;
pub mod node;
pub mod outage;
pub mod rows;
pub mod seal;
pub mod testing;
pub mod verdict;
