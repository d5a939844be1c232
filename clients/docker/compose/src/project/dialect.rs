//! Detects which defaults the installed Compose leaves out of `docker compose config`.
//!
//! Releases differ in that, so an absent key is ambiguous. The caller runs Compose on a small probe file
//! whose meaning is known, and the output shows its *dialect*.

use serde_json::{Value, json};

use crate::tree::{entries, items};

/// The meaning of a key that Compose has not printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dialect {
    /// Whether an absent `create_host_path` means true. Compose 2 prints the key only if it is true, Compose 5
    /// only if it is false.
    pub(super) creates_host_path: bool,
    /// Whether a request without `count` means all GPUs. No release prints `count: 0`, so in one that omits the
    /// default too, the two look alike.
    pub(super) has_all_gpus: bool,
}

impl Dialect {
    /// Returns the probe: a Compose file that relies on both defaults.
    pub fn probe() -> String {
        let deploy = json!({"resources": {"reservations": {"devices": [{"capabilities": ["gpu"]}]}}});
        json!({"services": {"probe": {"image": "none", "volumes": ["/a:/a"], "deploy": deploy}}}).to_string()
    }

    /// Reads the dialect from Compose's output for the probe.
    pub(super) fn of_probe(output: &Value) -> Dialect {
        let request = &output["services"]["probe"]["deploy"]["resources"]["reservations"]["devices"][0];
        Dialect {
            has_all_gpus: request["count"].is_null(),
            ..Dialect::guess(output)
        }
    }

    /// Guesses the dialect from the project itself, for output from another host, whose Compose cannot be probed.
    pub(super) fn guess(document: &Value) -> Dialect {
        let mut mounts = entries(&document["services"]).flat_map(|(_, service)| items(&service["volumes"]));
        Dialect {
            creates_host_path: mounts.all(|mount| mount["bind"]["create_host_path"] != true),
            has_all_gpus: false,
        }
    }
}
