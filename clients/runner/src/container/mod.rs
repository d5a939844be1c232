//! Runs tasks as containers of the host's Docker engine.
//!
//! Docker creates containers, stores their output and knows their exit status. netd-run watches and signals their first
//! process itself, so neither traffic nor a stop depends on dockerd.
//!
//! [`Engine`] is the entry point, and most modules add methods to it. A container's life runs through [`image`],
//! [`config`] and [`launch`], then [`log_copy`] and [`mod@probe`], and ends in [`exit`], [`history`] and [`sweep`].
//! [`runtime`], [`description`] and [`engine_setup`] concern Docker itself.

mod api_socket;
mod bind_options;
mod check;
mod config;
mod description;
mod docker_networks;
mod engine;
mod engine_dns;
mod engine_events;
mod engine_settings;
mod engine_setup;
mod etc_files;
mod exit;
mod forgotten;
pub(crate) mod fuzz;
mod gpus;
mod health_file;
mod history;
mod host_access;
mod host_devices;
mod host_gateway;
mod id_map;
mod image;
mod image_origin;
mod interface_sysctls;
mod kept_volumes;
mod launch;
mod log_copy;
mod log_options;
mod log_position;
mod log_rotations;
mod own_files;
mod partners;
mod probe;
mod runtime;
mod runtime_trial;
mod strays;
mod sweep;
mod userns;
mod volume_holder;
mod volume_mark;

pub(crate) use api_socket::api_mounts;
pub(crate) use check::ImageCheck;
pub(crate) use config::ContainerStart;
pub(crate) use engine::{Claim, Engine};
pub(crate) use engine_settings::read_settings;
pub(crate) use engine_setup::EngineSetup;
pub(crate) use image::declared_volumes;
pub(crate) use kept_volumes::VolumesInUse;
pub(crate) use launch::{ContainerRecord, Delay, FilesNotReady, Launched, PrepareFiles};
pub(crate) use partners::{Partners, TaskNetwork};
pub(crate) use probe::probe;
pub(crate) use volume_holder::HOLDER;
pub(crate) use volume_mark::mark_volume;
