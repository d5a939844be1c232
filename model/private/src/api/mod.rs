//! Requests and answers on the sockets of netd and of runners.

mod datapath;
mod diagnosis;
mod https;
mod images;
mod policy;
mod recovery;
mod runner;
mod volume_changes;
mod volumes;

pub use datapath::*;
pub use diagnosis::*;
pub use https::*;
pub use images::*;
pub use policy::*;
pub use recovery::*;
pub use released_model::api::*;
pub use runner::{KeptVolumes, Leases, PORT_IN_USE, RunnerRequest, VolumeAction, VolumeFacts, archive_frame};
pub use volume_changes::*;
pub use volumes::*;
