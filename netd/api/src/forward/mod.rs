//! Brings a request to the node that must handle it.
//!
//! `leader_route` chooses the way. A manager forwards to the leader over HTTP. A worker uses its stream to a manager,
//! for a whole request (`relay`) or for a read (`stream_query`). On the leader, `change` makes a write safe to repeat.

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
