//! Flags for devices and privileges of containers.

use clap::Args;
use model::{ApiError, Code, spec::HostAccess};

#[derive(Debug, Args)]
#[command(next_help_heading = "Devices and privileges of containers")]
pub(super) struct HostAccessFlags {
    /// Device of the host, e.g. /dev/sdb:/dev/xvda:r, or a CDI name; may be repeated; replaces the former ones; "" removes all.
    #[arg(long, value_name = "DEVICE")]
    device: Vec<String>,
    /// A number reserves GPUs for each task; all and device=0,1 share them; 0: none.
    #[arg(long, value_name = "REQUEST")]
    gpus: Vec<String>,
    /// Give the containers all capabilities and devices: they are root on their hosts.
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true", value_name = "BOOL")]
    privileged: Option<bool>,
    /// Size of /dev/shm, e.g. 1G; 0 restores the engine's.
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
    pub(super) fn apply(&self, access: &mut HostAccess) -> Result<(), ApiError> {
        access.privileged = self.privileged.unwrap_or(access.privileged);
        let joined = |values: &[String], separator: &str| (!values.is_empty()).then(|| values.join(separator));
        let mut set = |flag: &str,
                       example: &str,
                       text: &Option<String>,
                       setter: fn(&mut HostAccess, &str) -> Result<(), String>| {
            let result = text.as_ref().map_or(Ok(()), |text| setter(access, text.trim()));
            result.map_err(|why| ApiError::new(Code::Invalid, format!("{flag}: {why}"), format!("{flag} {example}")))
        };
        set(
            "--device",
            "/dev/fuse",
            &joined(&self.device, ","),
            HostAccess::set_devices,
        )?;
        set("--gpus", "1", &joined(&self.gpus, ";"), HostAccess::set_gpus)?;
        set("--shm-size", "1G", &self.shm_size, HostAccess::set_shm_size)?;
        set("--pid", "host", &self.pid, HostAccess::set_pid)?;
        set("--ipc", "host", &self.ipc, HostAccess::set_ipc)?;
        set("--runtime", "nvidia", &self.runtime, HostAccess::set_runtime)
    }
}
