//! The JSON requests and responses on the sockets of netd and of its task runners.
//!
//! This re-exports the released API types, and adds those that only netd's own programs use. A type that is
//! re-exported by name below takes precedence over a released one of the same name.

mod addresses;
mod convergence;
mod datapath;
mod deployments;
mod diagnosis;
mod guards;
mod https;
mod https_traffic;
mod images;
mod join;
mod policy;
mod recovery;
mod runner;
mod service_view;
mod stack_preview;
mod status;
mod task_logs;
mod task_status;
mod trace;
mod volume_changes;
mod volumes;
mod way_out;

pub use addresses::{AddressMoveView, AddressRequest, AddressView};
pub use convergence::{Convergence, NodeProgress};
pub use datapath::*;
pub use deployments::{DeploymentRecord, HostCheck, RecordedChange};
pub use diagnosis::*;
pub use guards::{GuardOwner, MissingGuard, ServiceAnswer};
pub use https::*;
pub use https_traffic::*;
pub use images::*;
pub use join::ClusterJoined;
pub use policy::*;
pub use recovery::*;
pub use released_model::api::*;
pub use runner::{EngineSettings, KeptVolumes, Leases, RunnerRequest, VolumeAction, VolumeFacts, archive_frame};
pub use service_view::{AwaitedNodes, BackendView, ServiceView, SiteOrders, TaskView};
pub use stack_preview::*;
pub use status::{Status, StatusSummary};
pub use task_logs::Logs;
pub use task_status::{TaskHistory, TaskStatus};
pub use trace::{Hop, Trace};
pub use volume_changes::*;
pub use volumes::*;
pub use way_out::{AddressFamily, WayOutView};
