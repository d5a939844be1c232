//! Turns a Compose service's devices, GPUs and privileges into `netd.*` labels.
//!
//! Swarm's API has no fields for them. The labels take the values of the matching flags of `docker run`.

use serde_json::Value;

use super::dialect::Dialect;
use crate::error::{Result, refuse};
use crate::tree::{entries, integer, items, scalar_to_string, text, text_or};

/// Whether a request for GPUs has `count: 0`.
fn requests_nothing(request: &Value, dialect: Dialect) -> bool {
    if !items(&request["device_ids"]).is_empty() {
        return false;
    }
    match integer(&request["count"]) {
        Some(count) => count == 0,
        // Compose omits a count of 0. Some releases also omit the default, all GPUs, which is then assumed.
        None => !dialect.has_all_gpus,
    }
}

/// Removes the requests with `count: 0`. Returns whether there was one.
pub(super) fn remove_empty_requests(service: &mut Value, dialect: Dialect) -> bool {
    let mut removed = 0;
    for pointer in ["/gpus", "/deploy/resources/reservations/devices"] {
        if let Some(Value::Array(requests)) = service.pointer_mut(pointer) {
            removed += requests
                .extract_if(.., |request| requests_nothing(request, dialect))
                .count();
        }
    }
    removed > 0
}

/// Adds the labels to `deploy.labels`. Fails for a reserved device that is neither a GPU nor a CDI device.
pub(super) fn rewrite(service: &mut Value) -> Result<()> {
    let mut devices: Vec<String> = items(&service["devices"]).iter().map(format_device).collect();
    let mut gpus: Vec<String> = items(&service["gpus"]).iter().map(format_gpu_request).collect();
    for request in items(&service["deploy"]["resources"]["reservations"]["devices"]) {
        let capabilities = &request["capabilities"];
        if request["driver"] == "cdi" {
            devices.push(join_with_commas(&request["device_ids"]));
        } else if request["driver"] == "nvidia" || items(capabilities).iter().any(|name| name == "gpu") {
            gpus.push(format_gpu_request(request));
        } else {
            refuse!("netd cannot reserve a device with the capabilities {capabilities}; name it under devices");
        }
    }

    for key in ["privileged", "shm_size", "pid", "ipc", "runtime"] {
        let value = scalar_to_string(&service[key]);
        set_label(service, key, value);
    }
    set_label(service, "devices", devices.join(","));
    set_label(service, "gpus", gpus.join(";"));
    Ok(())
}

/// Sets the label that stands for the Compose key `key`, unless `value` is empty.
fn set_label(service: &mut Value, key: &str, value: String) {
    if !value.is_empty() {
        service["deploy"]["labels"][format!("netd.{}", key.replace('_', "-"))] = value.into();
    }
}

/// The value of `--device`.
fn format_device(device: &Value) -> String {
    let source = text_or(device, text(&device["source"]));
    // A source that is no path names a CDI device, such as `nvidia.com/gpu=0`, which has no target.
    let is_cdi_name = !source.starts_with('/');
    if device.is_string() || is_cdi_name {
        return source.to_owned();
    }
    let target = text_or(&device["target"], source);
    format!("{source}:{target}:{}", text_or(&device["permissions"], "rwm"))
}

/// The value of `--gpus`.
fn format_gpu_request(request: &Value) -> String {
    let ids = join_with_commas(&request["device_ids"]);
    let count = match integer(&request["count"]) {
        _ if !ids.is_empty() => String::new(),
        None | Some(-1) => "all".to_owned(),
        Some(count) => count.to_string(),
    };
    let options = entries(&request["options"]).map(|(name, value)| format!("{name}={}", text(value)));
    let fields = [
        ("count", count),
        ("device", ids),
        ("driver", scalar_to_string(&request["driver"])),
        ("capabilities", join_with_commas(&request["capabilities"])),
        ("options", Vec::from_iter(options).join(",")),
    ];

    // The flag is a line of CSV, so a field with a comma needs quotes.
    let mut csv = Vec::new();
    for (name, value) in fields {
        if value.contains(',') {
            csv.push(format!("\"{name}={value}\""));
        } else if !value.is_empty() {
            csv.push(format!("{name}={value}"));
        }
    }
    csv.join(",")
}

fn join_with_commas(list: &Value) -> String {
    Vec::from_iter(items(list).iter().map(text)).join(",")
}
