//! The devices, GPUs and runtime that a node must have for a service.
//!
//! Placement derives [`Need`]s from a service's `host_access`, and checks them against the description of each
//! node's Docker engine. That description comes from netd-run, the default runner of tasks.

use std::fmt;

use model::{
    ServiceSpec,
    api::EngineDescription,
    spec::{HostDevice, IpcMode},
};

/// One requirement of a service on a node's Docker engine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Need {
    Device(HostDevice),
    /// At least this many GPUs, whether or not other tasks reserve them.
    Gpus(u64),
    /// A specific GPU, by index or UUID.
    Gpu(String),
    Runtime(String),
    /// An engine without `userns-remap`. With it, Docker gives neither privileges nor the host's namespaces.
    NoRemap,
    /// Any described engine. A runner that describes none would ignore the settings.
    Engine,
}

impl Need {
    /// Lists a service's needs, in the order in which they are checked.
    ///
    /// A service with a custom runner has none: such runners describe no engine, so their users rely on constraints.
    pub(crate) fn all_of(spec: &ServiceSpec) -> Vec<Need> {
        let access = &spec.host_access;
        if access.is_empty() || spec.runner.is_some() {
            return Vec::new();
        }

        let mut needs: Vec<_> = access.devices.iter().cloned().map(Need::Device).collect();
        if !access.gpus.is_empty() {
            needs.push(Need::Gpus(access.counted_gpus().max(1)));
        }
        needs.extend(access.gpus.iter().flat_map(|gpus| &gpus.ids).cloned().map(Need::Gpu));
        needs.extend(access.runtime.clone().map(Need::Runtime));
        needs.push(Need::Engine);

        let shares_host = access.privileged || access.host_pid || access.ipc == Some(IpcMode::Host);
        if shares_host {
            needs.push(Need::NoRemap);
        }
        needs
    }

    pub(crate) fn is_met(&self, engine: &EngineDescription) -> bool {
        match self {
            Need::Device(HostDevice::Cdi(name)) => engine.cdi_devices.contains(name),
            Need::Device(path) => engine.devices.contains(path.source()),
            Need::Gpus(count) => engine
                .resources
                .get(engine.gpu_kind())
                .is_some_and(|gpus| gpus.count >= *count),
            Need::Gpu(id) => may_have_gpu(engine, id),
            Need::Runtime(name) => engine.runtimes.contains(name),
            Need::NoRemap => !engine.remaps_users,
            Need::Engine => true,
        }
    }

    /// Tells the user how to make a node meet this need.
    pub(crate) fn hint(&self) -> &'static str {
        match self {
            Need::Device(HostDevice::Cdi(_)) => {
                "put its file into /etc/cdi on a node whose docker info lists CDI spec directories"
            }
            Need::Device(_) => "plug it in or load its driver; to list a node's devices: netctl node inspect NODE",
            Need::Gpus(_) | Need::Gpu(_) => {
                "load NVIDIA's driver on a node, or list its GPUs in daemon.json: \"node-generic-resources\": [\"gpu=2\"]"
            }
            Need::Runtime(_) => {
                "add it to \"runtimes\" in daemon.json with a path, not a runtimeType, and reload dockerd"
            }
            Need::NoRemap => "leave out --privileged, --pid host and --ipc host, or add a node without userns-remap",
            Need::Engine => "start Docker and the current netd-run on more nodes",
        }
    }
}

/// Returns `false` if the engine certainly lacks the GPU `id`.
///
/// Ids that a node cannot list, such as those of MIG instances, are accepted and left to the driver.
fn may_have_gpu(engine: &EngineDescription, id: &str) -> bool {
    let Some(gpus) = engine.resources.get(engine.gpu_kind()) else {
        return false;
    };
    if gpus.names.iter().any(|name| name == id) {
        return true;
    }

    // In `GPU:INSTANCE`, only the GPU can be checked.
    let gpu = id.split_once(':').map_or(id, |(gpu, _)| gpu);
    let uuids = &engine.gpu_uuids;
    match gpu.parse::<u64>() {
        Ok(index) => index < gpus.count.max(uuids.len() as u64),
        Err(_) => !id.starts_with("GPU-") || uuids.is_empty() || uuids.iter().any(|uuid| uuid.starts_with(gpu)),
    }
}

impl fmt::Display for Need {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Need::Device(device) => write!(f, "the device {}", device.source()),
            Need::Gpus(1) => f.write_str("a GPU"),
            Need::Gpus(count) => write!(f, "{count} GPUs"),
            Need::Gpu(id) => write!(f, "the GPU {id:.80}"),
            Need::Runtime(name) => write!(f, "the runtime {name:.80}"),
            Need::NoRemap => f.write_str("Docker without userns-remap"),
            Need::Engine => f.write_str("Docker"),
        }
    }
}
