//! Devices and privileges, as the labels that netd reads.

use serde_json::Value;

use super::dialect::Dialect;
use crate::error::{Result, refuse};
use crate::tree::{entries, integer, items, printed, text, text_or};

/// Removes the requests with `count: 0`. Returns whether there was one.
pub(super) fn remove_empty_requests(service: &mut Value, dialect: Dialect) -> bool {
    let is_for_none = |request: &mut Value| {
        items(&request["device_ids"]).is_empty()
            && integer(&request["count"]).map_or(!dialect.has_all_gpus, |count| count == 0)
    };
    let mut removed = 0;
    for pointer in ["/gpus", "/deploy/resources/reservations/devices"] {
        if let Some(Value::Array(requests)) = service.pointer_mut(pointer) {
            removed += requests.extract_if(.., is_for_none).count();
        }
    }
    removed > 0
}

pub(super) fn rewrite(service: &mut Value) -> Result<()> {
    let mut devices: Vec<String> = items(&service["devices"]).iter().map(device).collect();
    let mut gpus: Vec<String> = items(&service["gpus"]).iter().map(gpu_request).collect();
    for request in items(&service["deploy"]["resources"]["reservations"]["devices"]) {
        let capabilities = &request["capabilities"];
        if request["driver"] == "cdi" {
            devices.push(joined(&request["device_ids"]));
        } else if request["driver"] == "nvidia" || items(capabilities).iter().any(|name| name == "gpu") {
            gpus.push(gpu_request(request));
        } else {
            refuse!("netd cannot reserve a device with the capabilities {capabilities}; name it under devices");
        }
    }
    let plain = ["privileged", "shm_size", "pid", "ipc", "runtime"].map(|key| (key, printed(&service[key])));
    for (key, value) in plain
        .into_iter()
        .chain([("devices", devices.join(",")), ("gpus", gpus.join(";"))])
    {
        if !value.is_empty() {
            service["deploy"]["labels"][format!("netd.{}", key.replace('_', "-"))] = value.into();
        }
    }
    Ok(())
}

/// The value of `--device`.
fn device(device: &Value) -> String {
    let source = text_or(device, text(&device["source"]));
    if device.is_string() || !source.starts_with('/') {
        return source.to_owned();
    }
    let target = text_or(&device["target"], source);
    format!("{source}:{target}:{}", text_or(&device["permissions"], "rwm"))
}

/// The value of `--gpus`.
fn gpu_request(request: &Value) -> String {
    let ids = joined(&request["device_ids"]);
    let count = match integer(&request["count"]) {
        _ if !ids.is_empty() => String::new(),
        None | Some(-1) => "all".to_owned(),
        Some(count) => count.to_string(),
    };
    let options = entries(&request["options"]).map(|(name, value)| format!("{name}={}", text(value)));
    let fields = [
        ("count", count),
        ("device", ids),
        ("driver", printed(&request["driver"])),
        ("capabilities", joined(&request["capabilities"])),
        ("options", Vec::from_iter(options).join(",")),
    ];
    let field = |(name, value): (&str, String)| match value.contains(',') {
        true => format!("\"{name}={value}\""),
        false => format!("{name}={value}"),
    };
    Vec::from_iter(fields.into_iter().filter(|(_, value)| !value.is_empty()).map(field)).join(",")
}

fn joined(list: &Value) -> String {
    Vec::from_iter(items(list).iter().map(text)).join(",")
}
