//! Releases of Compose leave different values out of their output.

use serde_json::{Value, json};

use crate::tree::{entries, items};

/// The meaning of a key that Compose has not printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dialect {
    /// Compose 2 prints `create_host_path` only if it is true, Compose 5 only if it is false.
    pub(super) creates_host_path: bool,
    /// No release prints `count: 0`. One that prints no default either makes the two look alike.
    pub(super) has_all_gpus: bool,
}

impl Dialect {
    /// A file that relies on both defaults.
    pub fn probe() -> String {
        let deploy = json!({"resources": {"reservations": {"devices": [{"capabilities": ["gpu"]}]}}});
        json!({"services": {"probe": {"image": "none", "volumes": ["/a:/a"], "deploy": deploy}}}).to_string()
    }

    pub(super) fn of_probe(printed: &Value) -> Dialect {
        let request = &printed["services"]["probe"]["deploy"]["resources"]["reservations"]["devices"][0];
        Dialect {
            has_all_gpus: request["count"].is_null(),
            ..Dialect::guess(printed)
        }
    }

    /// For a project that another host has resolved.
    pub(super) fn guess(document: &Value) -> Dialect {
        let mut mounts = entries(&document["services"]).flat_map(|(_, service)| items(&service["volumes"]));
        Dialect {
            creates_host_path: mounts.all(|mount| mount["bind"]["create_host_path"] != true),
            has_all_gpus: false,
        }
    }
}
