//! Errors of BPF operations.

use std::{io, path::PathBuf};

use model::problem::Explain;

/// A failure to load, pin, attach or access a BPF object.
#[derive(Debug, thiserror::Error)]
pub enum BpfError {
    /// The kernel lacks a feature that the data path needs.
    #[error("the kernel has no {feature} ({source})")]
    Missing {
        /// Human-readable name.
        feature: &'static str,
        /// The kernel configuration options that enable it.
        config: &'static str,
        source: io::Error,
    },
    /// Not privileged.
    #[error("not allowed to {what} ({source})")]
    Denied { what: &'static str, source: io::Error },
    /// A file operation in the bpffs failed.
    #[error("cannot {what} {path}: {source}", path = path.display())]
    Path {
        what: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// A pinned map has another type or other keys, so its entries cannot be copied.
    #[error(
        "the pinned map {path} has {found}, this netd needs {wanted}: it was left by another version",
        path = path.display()
    )]
    Shape {
        path: PathBuf,
        found: String,
        wanted: String,
    },
    /// The pinned maps have another ABI version.
    #[error("the maps below {path} have layout {found}, but this netd needs {wanted}", path = path.display())]
    Abi { path: PathBuf, found: u32, wanted: u32 },
    /// The embedded object cannot be read or created in the kernel.
    #[error("loading the eBPF object failed: {0}")]
    Object(String),
    /// The verifier refused a program.
    #[error("the kernel refused the program {program}: {reason}")]
    Program {
        program: &'static str,
        /// The end of the verifier's log.
        reason: String,
    },
    /// An operation on a map failed.
    #[error("cannot {what} in map {map}: {source}{meaning}", meaning = describe_map_errno(source))]
    Map {
        map: &'static str,
        what: &'static str,
        source: io::Error,
    },
    /// A program could not be attached to or taken from a device.
    #[error("cannot {what} {program} on interface {ifindex}: {source}")]
    Attach {
        what: &'static str,
        program: &'static str,
        ifindex: u32,
        source: io::Error,
    },
    /// A row lies outside the lookup table.
    #[error("cells {off}..{end} lie outside the lookup table of {cells} cells")]
    Row {
        /// First cell.
        off: u32,
        /// One past the last cell.
        end: u64,
        /// Cells of the table.
        cells: u32,
    },
}

impl BpfError {
    /// The name of the map, if a write has failed because that has no room.
    pub fn full_map(&self) -> Option<&'static str> {
        match self {
            Self::Map { map, source, .. } if is_map_full(source) => Some(map),
            _ => None,
        }
    }
}

impl Explain for BpfError {
    fn remedy(&self) -> Option<String> {
        match self {
            Self::Missing { config, .. } => Some(format!("use a kernel with {config}")),
            Self::Denied { .. } => Some("run netd as root (CAP_BPF, CAP_NET_ADMIN and CAP_SYS_ADMIN)".to_owned()),
            Self::Shape { path, .. } => Some(format!(
                "use that version, or remove the folder {}, which interrupts this node's connections",
                path.parent().unwrap_or(path).display()
            )),
            Self::Abi { .. } => Some("use the version of netd that made them, or reboot the host".to_owned()),
            Self::Program { .. } => Some("report this with `uname -r`".to_owned()),
            Self::Map { source, .. } => {
                is_map_full(source).then(|| "use fewer services, networks or endpoints on this node".to_owned())
            }
            Self::Path { .. } | Self::Object(_) | Self::Attach { .. } | Self::Row { .. } => None,
        }
    }
}

/// Returns a function for `map_err` that names the map and the operation that failed, such as "read".
pub(super) fn map_error(map: &'static str, what: &'static str) -> impl Fn(io::Error) -> BpfError {
    move |source| BpfError::Map { map, what, source }
}

/// Explains the errnos whose standard text is misleading for a map.
fn describe_map_errno(e: &io::Error) -> &'static str {
    match e.raw_os_error() {
        _ if is_map_full(e) => " (the map is full)",
        Some(libc::ENOMEM) => " (out of memory)",
        _ => "",
    }
}

fn is_map_full(e: &io::Error) -> bool {
    matches!(e.raw_os_error(), Some(libc::E2BIG | libc::ENOSPC))
}
