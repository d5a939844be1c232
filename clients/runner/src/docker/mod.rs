//! netd-run's access to dockerd: the shared client, and what its errors mean for a task.

mod refusal;

pub(crate) use netd_docker_client::{
    Docker, DockerError, Hijacked, Method, Stream, escape, read_frame, split_frame, with_timeout,
};
pub(crate) use refusal::{Refusal, SHIM_PROGRAM, image_load_error, is_missing_program, is_runtime_refusal};
