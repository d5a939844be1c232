//! `--mode` and `--max-concurrent` of `service create` and `update`.
//!
//! Swarm's four modes are two independent fields in netd: whether the service is replicated or global (one
//! task on each node), and whether it is a *job*, whose tasks run until they have succeeded.

use std::num::NonZeroU32;

use clap::{Args, ValueEnum};
use model::{ApiError, Code, ServiceSpec, spec::Mode};

#[derive(Debug, Args)]
#[command(next_help_heading = "Jobs")]
pub(super) struct JobFlags {
    /// Kind of service; each task of a job runs until it has succeeded once; default: replicated.
    #[arg(long, value_enum, value_name = "MODE")]
    mode: Option<ModeArg>,
    /// Most tasks of a replicated job that run at a time; default: 0 (all).
    #[arg(long, value_name = "N")]
    max_concurrent: Option<u32>,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum ModeArg {
    Replicated,
    Global,
    ReplicatedJob,
    GlobalJob,
}

impl JobFlags {
    pub(super) fn is_global(&self) -> bool {
        matches!(self.mode, Some(ModeArg::Global))
    }

    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        // A service that is a job already keeps its job settings.
        let job = Some(spec.job.unwrap_or_default());
        match self.mode {
            Some(ModeArg::Replicated) => (spec.mode, spec.job) = (Mode::Replicated, None),
            Some(ModeArg::Global) => (spec.mode, spec.job) = (Mode::Global, None),
            Some(ModeArg::ReplicatedJob) => (spec.mode, spec.job) = (Mode::Replicated, job),
            Some(ModeArg::GlobalJob) => (spec.mode, spec.job) = (Mode::Global, job),
            None => {}
        }

        if let Some(limit) = self.max_concurrent {
            let not_a_job = || {
                ApiError::new(
                    Code::Invalid,
                    "--max-concurrent applies to jobs only",
                    "--mode replicated-job",
                )
            };
            spec.job.as_mut().ok_or_else(not_a_job)?.max_concurrent = NonZeroU32::new(limit);
        }
        Ok(())
    }
}
