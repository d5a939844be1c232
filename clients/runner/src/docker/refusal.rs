//! Classifies the errors that dockerd tells apart only by their text.

use super::DockerError;

/// The file name under which containerd looks for netd-runc.
pub(crate) const SHIM_PROGRAM: &str = "containerd-shim-netd-v2";

/// A known cause of a [`DockerError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// The engine no longer serves the requested version of its API.
    ApiTooOld,
    /// The container is on the network already. Meaningful only for a request to connect it.
    AlreadyConnected,
    /// netd-runc ran, and refused a container that is no task. dockerd passes on only the runtime's text.
    NotATask,
    /// netd-runc is not installed.
    NoWrapper,
    /// No GPU vendor's toolkit is installed.
    NoGpuDriver,
    /// The engine has lost containerd.
    NoContainerd,
}

impl DockerError {
    /// Whether the error has this cause. Each layer below dockerd adds its words, so several causes may fit.
    pub(crate) fn is_caused_by(&self, refusal: Refusal) -> bool {
        let (DockerError::Away(message) | DockerError::Refused { message, .. }) = self;
        match refusal {
            Refusal::ApiTooOld => message.contains("is too old"),
            Refusal::AlreadyConnected => message.contains("already"),
            Refusal::NotATask => message.contains("only for netd's tasks"),
            Refusal::NoWrapper => lacks_wrapper(message),
            Refusal::NoGpuDriver => lacks_gpu_driver(message),
            Refusal::NoContainerd => lacks_containerd(message),
        }
    }
}

fn lacks_wrapper(message: &str) -> bool {
    let signs = [
        SHIM_PROGRAM,
        "Unknown runtime",
        "invalid runtime name",
        "netd-runc: no such file",
    ];
    signs.iter().any(|sign| message.contains(sign))
}

fn lacks_gpu_driver(message: &str) -> bool {
    (message.contains("could not select device driver") && message.contains("gpu"))
        || message.contains("no known GPU vendor")
}

fn lacks_containerd(message: &str) -> bool {
    let signs = ["containerd.sock", "transport is closing", "error reading from server"];
    message.ends_with(": unavailable") || signs.iter().any(|sign| message.contains(sign))
}
