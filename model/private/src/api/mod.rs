//! Requests and answers on the sockets of netd and of runners.

mod recovery;
mod runner;
mod volume_changes;
mod volumes;

pub use recovery::*;
pub use released_model::api::*;
pub use runner::{Leases, RunnerRequest, VolumeAction, VolumeFacts, archive_frame};
pub use volume_changes::*;
pub use volumes::*;
