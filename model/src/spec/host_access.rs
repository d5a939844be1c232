//! Devices and privileges of containers, in the syntax of `docker run`.

use std::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use super::AccessError;
use super::GpuRequest;
use crate::{defaults::is_default, units};

/// The parts of its host that each container gets. Any change replaces the tasks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields, default)]
#[non_exhaustive]
pub struct HostAccess {
    /// Each is `SOURCE[:TARGET][:PERMISSIONS]` or a CDI name. Tasks run only on nodes that have all.
    #[serde(skip_serializing_if = "is_default")]
    #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
    pub devices: Vec<HostDevice>,
    /// Requests for GPUs.
    #[serde(skip_serializing_if = "is_default")]
    pub gpus: Vec<GpuRequest>,
    /// Gives all capabilities and devices, without seccomp, AppArmor and SELinux.
    #[serde(skip_serializing_if = "is_default")]
    pub privileged: bool,
    /// Size of `/dev/shm`, bytes. Default: the engine's.
    #[serde(skip_serializing_if = "is_default")]
    pub shm_size: u64,
    /// Uses the host's PID namespace.
    #[serde(skip_serializing_if = "is_default")]
    pub host_pid: bool,
    /// IPC namespace. Default: the engine's.
    #[serde(skip_serializing_if = "is_default")]
    pub ipc: Option<IpcMode>,
    /// One of the engine's `runtimes`. Default: its `default-runtime`.
    #[serde(skip_serializing_if = "is_default")]
    pub runtime: Option<String>,
}

/// The IPC namespace of a container, as in Docker. `none` is a private one without `/dev/shm`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum IpcMode {
    Host,
    Private,
    Shareable,
    None,
}

/// Each setter takes the text of a flag or label. The empty text restores the default.
impl HostAccess {
    /// Commas or white space separate the devices.
    pub fn set_devices(&mut self, text: &str) -> Result<(), AccessError> {
        self.devices.clear();
        let entries = text.split(',').flat_map(str::split_whitespace);
        for entry in entries {
            self.add_device(entry.parse()?);
        }
        Ok(())
    }

    /// Semicolons separate the requests.
    pub fn set_gpus(&mut self, text: &str) -> Result<(), AccessError> {
        let requests = text.split(';').filter(|request| !request.trim().is_empty());
        self.gpus = requests.map(str::parse).collect::<Result<_, _>>()?;
        self.gpus.retain(|request| request.count != Some(0));
        Ok(())
    }

    pub fn set_privileged(&mut self, text: &str) -> Result<(), AccessError> {
        self.privileged = match text.to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" | "1" => true,
            "false" | "no" | "off" | "0" | "" => false,
            _ => return Err(AccessError::unexpected(text, "true or false")),
        };
        Ok(())
    }

    pub fn set_shm_size(&mut self, text: &str) -> Result<(), AccessError> {
        self.shm_size = match text {
            "" => 0,
            _ => units::parse_size(&text.replace(' ', "")).ok_or_else(|| AccessError::NotASize(text.to_owned()))?,
        };
        Ok(())
    }

    pub fn set_pid(&mut self, text: &str) -> Result<(), AccessError> {
        self.host_pid = match text.to_ascii_lowercase().as_str() {
            "host" => true,
            "" | "private" => false,
            _ => return Err(no_namespace(text, "host or private")),
        };
        Ok(())
    }

    pub fn set_ipc(&mut self, text: &str) -> Result<(), AccessError> {
        self.ipc = match text.to_ascii_lowercase().as_str() {
            "" => None,
            "host" => Some(IpcMode::Host),
            "private" => Some(IpcMode::Private),
            "shareable" => Some(IpcMode::Shareable),
            "none" => Some(IpcMode::None),
            _ => return Err(no_namespace(text, "host, private, shareable or none")),
        };
        Ok(())
    }

    pub fn set_runtime(&mut self, text: &str) -> Result<(), AccessError> {
        if !text.is_empty() && !is_word(text, "._-") {
            return Err(AccessError::unexpected(text, "the name of a runtime in daemon.json"));
        }
        self.runtime = (!text.is_empty()).then(|| text.to_owned());
        Ok(())
    }
}

impl HostAccess {
    pub fn is_empty(&self) -> bool {
        is_default(self)
    }

    /// Replaces a device with the same target.
    pub fn add_device(&mut self, device: HostDevice) {
        match self.devices.iter_mut().find(|had| had.target() == device.target()) {
            Some(had) => *had = device,
            None => self.devices.push(device),
        }
    }

    /// The number of GPUs that each task reserves.
    pub fn counted_gpus(&self) -> u64 {
        self.gpus
            .iter()
            .filter_map(|request| request.count)
            .map(u64::from)
            .sum()
    }

    /// The first flag in use that `privileged-tasks=deny` forbids.
    pub fn privilege(&self) -> Option<&'static str> {
        let flags = [
            (self.privileged, "--privileged"),
            (!self.devices.is_empty(), "--device"),
            (!self.gpus.is_empty(), "--gpus"),
            (self.host_pid, "--pid host"),
            (self.ipc == Some(IpcMode::Host), "--ipc host"),
            (self.runtime.is_some(), "--runtime"),
        ];
        flags.into_iter().find_map(|(used, flag)| used.then_some(flag))
    }
}

fn is_word(text: &str, signs: &str) -> bool {
    (1..256).contains(&text.len()) && text.chars().all(|c| c.is_ascii_alphanumeric() || signs.contains(c))
}

/// A value of `--device`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum HostDevice {
    /// A device node, or a folder of them.
    Path {
        source: String,
        target: String,
        /// Some of `r`, `w` and `m` (mknod).
        permissions: String,
    },
    /// A name of the Container Device Interface: `VENDOR/CLASS=NAME`.
    Cdi(String),
}

const ALL_PERMISSIONS: &str = "rwm";

impl HostDevice {
    /// The path on the host, or the CDI name.
    pub fn source(&self) -> &str {
        let (HostDevice::Path { source, .. } | HostDevice::Cdi(source)) = self;
        source
    }

    /// The path in the container, or the CDI name.
    pub fn target(&self) -> &str {
        let (HostDevice::Path { target, .. } | HostDevice::Cdi(target)) = self;
        target
    }
}

fn is_cdi_name(text: &str) -> bool {
    let parts = text
        .split_once('=')
        .and_then(|(kind, name)| Some((kind.split_once('/')?, name)));
    parts
        .is_some_and(|((vendor, class), name)| is_word(vendor, "._-") && is_word(class, "._-") && is_word(name, "._-:"))
}

/// An absolute path without needless slashes.
fn clean_path(text: &str) -> Option<String> {
    let parts: Vec<_> = text
        .strip_prefix('/')?
        .split('/')
        .filter(|part| !["", "."].contains(part))
        .collect();
    let is_valid = !parts.is_empty() && !parts.contains(&"..") && text.len() < 1024 && !text.contains(char::is_control);
    is_valid.then(|| format!("/{}", parts.join("/")))
}

fn no_namespace(text: &str, expected: &'static str) -> AccessError {
    match text.split_once(':') {
        Some(("container" | "service", _)) => AccessError::JoinsNamespace {
            text: text.to_owned(),
            expected,
        },
        _ => AccessError::unexpected(text, expected),
    }
}

impl FromStr for HostDevice {
    type Err = AccessError;

    fn from_str(text: &str) -> Result<HostDevice, AccessError> {
        if is_cdi_name(text) {
            return Ok(HostDevice::Cdi(text.to_owned()));
        }
        let malformed = || AccessError::NotADevice(text.to_owned());
        let (source, target, permissions) = match Vec::from_iter(text.split(':'))[..] {
            [source] => (source, source, ALL_PERMISSIONS),
            [source, target] if target.starts_with('/') => (source, target, ALL_PERMISSIONS),
            [source, permissions] => (source, source, permissions),
            [source, target, permissions] => (source, target, permissions),
            _ => return Err(malformed()),
        };
        let known: String = ALL_PERMISSIONS.chars().filter(|c| permissions.contains(*c)).collect();
        if known.is_empty() || known.len() != permissions.len() {
            return Err(malformed());
        }
        let (source, target) = clean_path(source).zip(clean_path(target)).ok_or_else(malformed)?;
        if source.split('/').nth(1) != Some("dev") {
            return Err(AccessError::OutsideDev(source));
        }
        Ok(HostDevice::Path {
            source,
            target,
            permissions: known,
        })
    }
}

impl fmt::Display for HostDevice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.source())?;
        if self.target() != self.source() {
            write!(f, ":{}", self.target())?;
        }
        match self {
            HostDevice::Path { permissions, .. } if permissions != ALL_PERMISSIONS => write!(f, ":{permissions}"),
            _ => Ok(()),
        }
    }
}

impl TryFrom<String> for HostDevice {
    type Error = AccessError;

    fn try_from(text: String) -> Result<HostDevice, AccessError> {
        text.parse()
    }
}

impl From<HostDevice> for String {
    fn from(device: HostDevice) -> String {
        device.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_has_one_stored_form() {
        for (text, stored) in [
            ("/dev/fuse:/dev/fuse:mrw", "/dev/fuse"),
            ("/dev//dri/:/dev/dri", "/dev/dri"),
            ("/dev/sdb:r", "/dev/sdb:r"),
            ("/dev/sdb:/disk:wr", "/dev/sdb:/disk:rw"),
            ("nvidia.com/gpu=0:1", "nvidia.com/gpu=0:1"),
        ] {
            let device: HostDevice = text.parse().unwrap();
            assert_eq!((device.to_string().as_str(), stored.parse()), (stored, Ok(device)));
        }
        for text in [
            "",
            "fuse",
            "/devil",
            "/dev/../etc",
            "/dev/a:",
            "/dev/a:ro",
            "/dev/a:b:r",
            "/dev/a:/",
            "a/b=",
        ] {
            assert!(text.parse::<HostDevice>().is_err(), "{text}");
        }
    }
}
