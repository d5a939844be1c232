//! Devices and privileges in a container's `HostConfig`, as the `docker` command writes them.

use model::spec::{GpuRequest, HostAccess, HostDevice};
use serde_json::{Value, json};

pub(super) fn tell_docker(access: &HostAccess, config: &mut Value) {
    if access.is_empty() {
        return;
    }
    let (mut paths, mut cdi_names) = (Vec::new(), Vec::new());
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
    let cdi = (!cdi_names.is_empty()).then(|| json!({"Driver": "cdi", "DeviceIDs": cdi_names}));
    let requests: Vec<_> = access.gpus.iter().map(gpu_request).chain(cdi).collect();
    config["Devices"] = paths.into();
    config["DeviceRequests"] = (!requests.is_empty()).then_some(requests).into();
    config["Privileged"] = access.privileged.into();
    config["ShmSize"] = access.shm_size.into();
    config["PidMode"] = access.host_pid.then_some("host").into();
    config["IpcMode"] = json!(access.ipc);
}

/// Never passes on a count, for which Docker gives every container the first GPUs. The run has chosen `ids` for it.
fn gpu_request(request: &GpuRequest) -> Value {
    let capabilities: Vec<_> = request.capabilities.iter().map(String::as_str).chain(["gpu"]).collect();
    let wants_all = request.count.is_none() && request.ids.is_empty();
    json!({
        "Driver": request.driver,
        "Count": if wants_all { -1 } else { 0 },
        "DeviceIDs": (!wants_all).then_some(&request.ids),
        "Capabilities": [capabilities],
        "Options": request.options,
    })
}
