//! Docker's driver options of a container on one network.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

const IFNAME: &str = "com.docker.network.endpoint.ifname";
const SYSCTLS: &str = "com.docker.network.endpoint.sysctls";

/// Docker's driver options of a container on one network. A local driver gets them all. As in Swarm, an overlay follows
/// `com.docker.network.endpoint.ifname` and `com.docker.network.endpoint.sysctls`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct DriverOptions(pub BTreeMap<String, String>);

impl DriverOptions {
    /// The chosen name of the interface.
    pub fn interface(&self) -> Option<&str> {
        self.0
            .get(IFNAME)
            .map(|name| name.trim())
            .filter(|name| !name.is_empty())
    }

    /// The paths below `/proc/sys` for `interface`, with their values. The error is an entry of another form.
    pub fn sysctls(&self, interface: &str) -> Result<Vec<(String, &str)>, &str> {
        let entries = self.0.get(SYSCTLS).into_iter().flat_map(|text| text.split(','));
        let entries = entries.map(str::trim).filter(|entry| !entry.is_empty());
        entries.map(|entry| sysctl(entry, interface).ok_or(entry)).collect()
    }
}

fn sysctl<'a>(entry: &'a str, interface: &str) -> Option<(String, &'a str)> {
    let (key, value) = entry.split_once('=')?;
    let words: Vec<&str> = key.trim().split('.').collect();
    let ["net", family @ ("ipv4" | "ipv6" | "mpls"), group, device, name] = words[..] else {
        return None;
    };
    let is_word = |word: &str| !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    // Docker's client lowers the case of `--network`.
    let is_valid = device.eq_ignore_ascii_case("IFNAME") && is_word(group) && is_word(name) && !value.is_empty();
    is_valid.then(|| (format!("net/{family}/{group}/{interface}/{name}"), value.trim()))
}
