//! Errors of BPF operations.

use std::{io, path::PathBuf};

/// A failure to load, pin, attach or access a BPF object. Where an operator can help, the message has a
/// hint.
#[derive(Debug, thiserror::Error)]
pub enum BpfError {
    /// The kernel lacks a feature that the data path needs.
    #[error("the kernel has no {feature} ({source}); hint: use a kernel with {config}")]
    Missing {
        /// Human-readable name.
        feature: &'static str,
        /// The kernel configuration options that enable it.
        config: &'static str,
        source: io::Error,
    },
    /// Not privileged.
    #[error("not allowed to {what} ({source}); hint: run netd as root (CAP_BPF, CAP_NET_ADMIN and CAP_SYS_ADMIN)")]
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
        "the pinned map {path} has {found}, this netd needs {wanted}: it was left by another version; hint: use that \
         version, or remove the folder {folder}, which interrupts this node's connections",
        path = path.display(), folder = path.parent().unwrap_or(path).display()
    )]
    Shape {
        path: PathBuf,
        found: String,
        wanted: String,
    },
    /// The pinned maps have another ABI version.
    #[error(
        "the maps below {path} have layout {found}, but this netd needs {wanted}; hint: use the version of netd that made \
         them, or reboot the host",
        path = path.display()
    )]
    Abi { path: PathBuf, found: u32, wanted: u32 },
    /// The embedded object cannot be read or created in the kernel.
    #[error("loading the eBPF object failed: {0}")]
    Object(String),
    /// The verifier refused a program.
    #[error("the kernel refused the program {program}: {reason}; hint: report this with `uname -r`")]
    Program {
        program: &'static str,
        /// The end of the verifier's log.
        reason: String,
    },
    /// An operation on a map failed.
    #[error("cannot {what} in map {map}: {source}{hint}", hint = map_hint(source))]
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

/// Returns a function for `map_err` that names the map and the operation that failed, such as "read".
pub(super) fn map_error(map: &'static str, what: &'static str) -> impl Fn(io::Error) -> BpfError {
    move |source| BpfError::Map { map, what, source }
}

/// Explains the errnos whose standard text is misleading for a map.
fn map_hint(e: &io::Error) -> &'static str {
    match e.raw_os_error() {
        Some(libc::E2BIG | libc::ENOSPC) => {
            " (the map is full); hint: use fewer services, networks or endpoints on this node"
        }
        Some(libc::ENOMEM) => " (out of memory)",
        _ => "",
    }
}
