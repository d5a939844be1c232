//! Requests and answers on `/run/netd/netd.sock`: HTTP/1.1 with JSON below `/v1`. Each type names its path.

mod addresses;
mod attachments;
mod cluster;
mod data_writer;
mod datapath;
mod device_list;
mod docker_network;
mod doctor;
mod encryption;
mod endpoints;
mod engine;
mod exec;
mod files;
mod flows;
mod identity;
mod logs;
mod names;
mod network_addresses;
mod nodes;
mod runner;
mod services;
mod task_check;
mod task_history;
mod task_runs;
mod tasks;
mod trace;
mod upgrade;
mod version;
mod watch;
pub mod worker_access;

pub use crate::caller_role::CallerRole;
pub use addresses::*;
pub use attachments::*;
pub use cluster::*;
pub use data_writer::{DataWriter, Handover};
pub use datapath::*;
pub use device_list::DeviceList;
pub use docker_network::*;
pub use doctor::*;
pub use encryption::*;
pub use endpoints::*;
pub use engine::*;
pub use exec::*;
pub use files::*;
pub use flows::*;
pub use identity::*;
pub use logs::*;
pub use names::*;
pub use network_addresses::*;
pub use nodes::*;
pub use runner::*;
pub use services::*;
pub use task_check::*;
pub use task_history::*;
pub use task_runs::*;
pub use tasks::*;
pub use trace::*;
pub use upgrade::*;
pub use version::*;
pub use watch::*;

/// The answer to a request that has nothing to return.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Done {}

/// Request header: a hexadecimal number that the client chooses. A repeated request with the same number is applied
/// once.
pub const REQUEST_HEADER: &str = "netd-request";

/// Answer header: present when the answer may be stale. The value is the reason.
pub const STALE_HEADER: &str = "netd-stale";
