//! Requests and answers on `/run/netd/netd.sock`: HTTP/1.1 with JSON below `/v1`. Each type names its path.

mod addresses;
mod attachments;
mod cluster;
mod container_health;
mod convergence;
mod data_writer;
mod datapath;
mod deployments;
mod device_list;
mod diagnosis;
mod docker_network;
mod doctor;
mod encryption;
mod endpoints;
mod engine;
mod exec;
mod files;
mod flows;
mod guards;
mod https;
mod https_traffic;
mod identity;
mod images;
mod logs;
mod names;
mod network_addresses;
mod nodes;
mod policy;
mod recovery;
mod runner;
mod service_view;
mod services;
mod stack_preview;
mod stacks;
mod status;
mod task_check;
mod task_runs;
mod task_status;
mod tasks;
mod trace;
mod upgrade;
mod version;
mod volume_changes;
mod volumes;
mod watch;
mod way_out;
pub mod worker_access;

pub use crate::caller_role::CallerRole;
pub use addresses::*;
pub use attachments::*;
pub use cluster::*;
pub use container_health::*;
pub use convergence::*;
pub use data_writer::*;
pub use datapath::*;
pub use deployments::*;
pub use device_list::*;
pub use diagnosis::*;
pub use docker_network::*;
pub use doctor::*;
pub use encryption::*;
pub use endpoints::*;
pub use engine::*;
pub use exec::*;
pub use files::*;
pub use flows::*;
pub use guards::*;
pub use https::*;
pub use https_traffic::*;
pub use identity::*;
pub use images::*;
pub use logs::*;
pub use names::*;
pub use network_addresses::*;
pub use nodes::*;
pub use policy::*;
pub use recovery::*;
pub use runner::*;
pub use service_view::*;
pub use services::*;
pub use stack_preview::*;
pub use stacks::*;
pub use status::*;
pub use task_check::*;
pub use task_runs::*;
pub use task_status::*;
pub use tasks::*;
pub use trace::*;
pub use upgrade::*;
pub use version::*;
pub use volume_changes::*;
pub use volumes::*;
pub use watch::*;
pub use way_out::*;

/// The answer to a request that has nothing to return.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Done {}

/// Request header: a hexadecimal number that the client chooses. A repeated request with the same number is applied
/// once.
pub const REQUEST_HEADER: &str = "netd-request";

/// Answer header: present when the answer may be stale. The value is the reason.
pub const STALE_HEADER: &str = "netd-stale";
