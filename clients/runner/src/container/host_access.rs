//! Devices and privileges in a container's `HostConfig`, as the `docker` command writes them.

use model::spec::{GpuRequest, HostAccess, HostDevice};
use serde_json::{Value, json};

use super::{
    gpus::{self, HostGpus},
    host_devices::cdi_devices,
    runtime::EngineInfo,
};

/// Adds the devices, GPUs, privileges and host namespaces of `access` to the `HostConfig` in `config`.
pub(super) fn add_to_host_config(access: &HostAccess, info: &EngineInfo, config: &mut Value) {
    if access.is_empty() {
        return;
    }

    let mut paths = Vec::new();
    // Names of the Container Device Interface, such as `nvidia.com/gpu=0`.
    let mut cdi_names = Vec::new();
    for device in &access.devices {
        match device {
            HostDevice::Path {
                source,
                target,
                permissions,
            } => {
                paths.push(json!({"PathOnHost": source, "PathInContainer": target, "CgroupPermissions": permissions}));
            }
            HostDevice::Cdi(name) => cdi_names.push(name),
        }
    }

    let mut requests: Vec<_> = access.gpus.iter().map(|request| gpu_request(request, info)).collect();
    if !cdi_names.is_empty() {
        requests.push(json!({"Driver": "cdi", "DeviceIDs": cdi_names}));
    }

    config["Devices"] = paths.into();
    config["DeviceRequests"] = (!requests.is_empty()).then_some(requests).into();
    config["Privileged"] = access.privileged.into();
    config["ShmSize"] = access.shm_size.into();
    config["PidMode"] = access.host_pid.then_some("host").into();
    config["IpcMode"] = json!(access.ipc);
}

/// Builds Docker's `DeviceRequest`, for all GPUs (a `Count` of -1) or for those in `request.ids`.
///
/// A number of GPUs is never passed on, since Docker would give every container the first ones. The supervisor
/// has already turned it into the ids of free GPUs.
fn gpu_request(request: &GpuRequest, info: &EngineInfo) -> Value {
    let host = HostGpus::read(cdi_devices(info.cdi_folders.as_deref().unwrap_or_default()));
    if let Some(devices) = host.amd_devices(request) {
        return json!({"Driver": "cdi", "DeviceIDs": devices});
    }

    let ids: Vec<_> = request.ids.iter().map(|id| host.expand_id(id)).collect();
    let capabilities: Vec<_> = request.capabilities.iter().map(String::as_str).chain(["gpu"]).collect();
    let wants_all = gpus::wants_all(request);
    json!({
        "Driver": request.driver,
        "Count": if wants_all { -1 } else { 0 },
        "DeviceIDs": (!wants_all).then_some(ids),
        "Capabilities": [capabilities],
        "Options": request.options,
    })
}
