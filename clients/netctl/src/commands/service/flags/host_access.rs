//! Flags of `service create` and `update` that give containers devices, namespaces or privileges of their
//! host.

use clap::Args;
use model::{ApiError, Code, spec::HostAccess};

#[derive(Debug, Args)]
#[command(next_help_heading = "Devices and privileges of containers")]
pub(super) struct HostAccessFlags {
    /// Device of the host, e.g. /dev/sdb:/dev/xvda:r, or a CDI name; may be repeated; replaces the former ones; ""
    /// removes all.
    ///
    /// The form is SOURCE[:TARGET][:rwm], where the source is a device below /dev, a link to one, or a directory of
    /// them. A name of the Container Device Interface (CDI) has the form VENDOR/CLASS=NAME.
    #[arg(long, value_name = "DEVICE")]
    device: Vec<String>,
    /// A number reserves GPUs for each task; all and device=0,1 share them; 0: none.
    ///
    /// With a number, each task gets that many GPUs that no other task has reserved. all gives it every GPU of its
    /// node. device= names GPUs by index, by UUID, or by the start of a UUID.
    #[arg(long, value_name = "REQUEST")]
    gpus: Vec<String>,
    /// Give the containers all capabilities and devices: they are root on their hosts.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    privileged: Option<bool>,
    /// Size of /dev/shm, e.g. 1G; 0 restores the engine's.
    ///
    /// As in Docker, --ipc host and --ipc none override it.
    #[arg(long, value_name = "SIZE")]
    shm_size: Option<String>,
    /// PID namespace: host or private.
    #[arg(long, value_name = "MODE")]
    pid: Option<String>,
    /// IPC namespace: host, private, shareable or none; "" restores the engine's.
    #[arg(long, value_name = "MODE")]
    ipc: Option<String>,
    /// Runtime from the engine's daemon.json, e.g. nvidia; "" restores its default.
    #[arg(long, value_name = "NAME")]
    runtime: Option<String>,
}

impl HostAccessFlags {
    /// Writes the given flags into `access`, whose setters parse the values.
    pub(super) fn apply(&self, access: &mut HostAccess) -> Result<(), ApiError> {
        access.privileged = self.privileged.unwrap_or(access.privileged);

        if !self.device.is_empty() {
            access
                .set_devices(self.device.join(",").trim())
                .map_err(flag_error("--device", "/dev/fuse"))?;
        }
        if !self.gpus.is_empty() {
            access
                .set_gpus(self.gpus.join(";").trim())
                .map_err(flag_error("--gpus", "1"))?;
        }
        if let Some(size) = &self.shm_size {
            access
                .set_shm_size(size.trim())
                .map_err(flag_error("--shm-size", "1G"))?;
        }
        if let Some(mode) = &self.pid {
            access.set_pid(mode.trim()).map_err(flag_error("--pid", "host"))?;
        }
        if let Some(mode) = &self.ipc {
            access.set_ipc(mode.trim()).map_err(flag_error("--ipc", "host"))?;
        }
        if let Some(name) = &self.runtime {
            access
                .set_runtime(name.trim())
                .map_err(flag_error("--runtime", "nvidia"))?;
        }
        Ok(())
    }
}

/// Turns a setter's message into an error that names the flag, and suggests a valid value.
fn flag_error(flag: &str, example: &str) -> impl FnOnce(model::spec::AccessError) -> ApiError {
    move |why| ApiError::new(Code::Invalid, format!("{flag}: {why}"), format!("{flag} {example}"))
}
