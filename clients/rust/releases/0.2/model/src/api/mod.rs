//! Requests and answers of the socket.

mod endpoints;
mod files;
mod identity;
mod logs;
mod nodes;
mod runner;
mod services;
mod task_check;
mod task_runs;
mod tasks;
mod watch;

pub use current::api::*;
pub use endpoints::{EndpointInfo, EndpointView, EndpointsUpdate};
pub use files::TaskFiles;
pub use identity::CaRotate;
pub use logs::LogsRequest;
pub use nodes::Status;
pub use runner::RunnerRequest;
pub use services::{BackendView, NetworkView, Preview, Replace, ServiceView};
pub use task_check::TaskCheck;
pub use task_runs::{TaskHistory, TaskIds, TaskRun};
pub use tasks::{Assignment, Assignments, TaskStatus};
pub use watch::{NetworkInfo, ServiceInfo};
