//! Calls and byte streams to other nodes.

mod caller;
mod node_call;
mod node_stream;

pub use caller::{CALLER_HEADER, Caller, user_name};
pub use node_call::NodeCall;
pub use node_stream::{
    Duplex, NodeStream, StreamRequest,
    api_call::{CalledByNode, MAX_BODY},
    check_role, is_live_member, read_available,
};
