//! Brings a request to the node that must handle it.
//!
//! `leader_route` chooses the way. A manager forwards to the leader over HTTP. A worker uses its stream to a manager,
//! for a whole request (`relay`) or for a read (`stream_query`). On the leader, `change` makes a write safe to repeat.
//!
//! A node never passes on a request that came from another node. `status`, `node ls` and `service ls` must work without
//! managers, so they fetch only the leader's part, with `query_leader`.
//!
//! # The four encodings
//!
//! A request travels to another node in one of these forms, which all end in the same router:
//!
//! - A *forwarded request* goes from a manager to the leader, as HTTP on the managers' port (`leader_route`).
//! - A *relayed request* goes from a worker to the leader, as a whole HTTP exchange on the worker's stream
//!   (`relay_wire`).
//! - A *stream query* goes from any node to a manager, as the bare path of a GET on that stream (`stream_query`).
//! - A *node call* goes from any node to any node, on a connection of its own (`NodeCall` in `netd-peer`).
//!
//! They stay separate, because a common encoding would be a fifth one for as long as the previous release can be a peer.

pub(crate) mod change;
pub(crate) mod leader_route;
pub(crate) mod named_node;
pub(crate) mod not_leader;
mod passed_headers;
mod relay;
pub(crate) mod relay_wire;
pub(crate) mod role_change;
pub(crate) mod stream_query;
pub(crate) mod worker_access;
