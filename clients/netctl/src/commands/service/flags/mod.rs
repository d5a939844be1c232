//! Flags of a service spec. `create` applies them to the defaults, `update` to the current spec.
//!
//! Most submodules declare a group of flags, with a method `apply` that writes them into a [`ServiceSpec`].
//! The others parse the values of such flags.

mod addresses;
pub(super) mod aliases;
pub(crate) mod env_file;
mod files;
mod health;
mod host_access;
mod image;
mod job;
mod placement;
mod policies;
mod publish;
mod rolling;
mod run;
pub(super) mod run_values;
mod task;
mod traffic;

pub(super) use files::FileListFlags;
pub(super) use placement::{parse_constraint, spread_key};
pub(super) use publish::{Ports, merge_ports};
pub(super) use run::{add_hosts, add_mounts};
pub(crate) use task::Pair;

use clap::Args;
use model::{ApiError, Code, ServiceSpec};

/// All flags of a service spec. An omitted flag leaves its value unchanged.
#[derive(Debug, Args)]
pub(super) struct SpecFlags {
    #[command(flatten)]
    task: task::TaskFlags,
    #[command(flatten)]
    policies: policies::PolicyFlags,
    #[command(flatten)]
    publish: publish::PublishFlags,
    #[command(flatten)]
    traffic: traffic::TrafficFlags,
    #[command(flatten)]
    addresses: addresses::AddressFlags,
    #[command(flatten)]
    run: run::RunFlags,
    #[command(flatten)]
    image: image::ImageFlags,
    #[command(flatten)]
    host_access: host_access::HostAccessFlags,
    #[command(flatten)]
    placement: placement::PlacementFlags,
    #[command(flatten)]
    files: files::FileFlags,
    #[command(flatten)]
    job: job::JobFlags,
    #[command(flatten)]
    rolling: rolling::RollingFlags,
}

impl SpecFlags {
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        self.image.apply(spec)?;
        self.host_access.apply(&mut spec.host_access)?;
        self.task.apply(spec)?;
        self.policies.apply(spec);
        self.publish.apply(spec)?;
        self.traffic.apply(spec)?;
        self.addresses.apply(spec)?;
        self.run.apply(spec);
        self.placement.apply(spec)?;
        self.files.apply(spec);
        self.job.apply(spec)?;
        self.rolling.apply(spec)
    }

    /// Warnings about values that are probably mistakes.
    pub(super) fn warnings(&self) -> Vec<String> {
        self.placement.warnings()
    }

    /// Whether the flags request a number of tasks.
    pub(super) fn asks_for_tasks(&self) -> bool {
        self.task.asks_for_tasks() || self.placement.is_global() || self.job.is_global()
    }
}

fn duplicate_flag_error(flag: &str, value: &str) -> ApiError {
    ApiError::new(
        Code::Invalid,
        format!("{flag} is given twice"),
        format!("{flag}={value}"),
    )
}
