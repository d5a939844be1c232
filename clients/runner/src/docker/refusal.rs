//! Classifies the errors that dockerd tells apart only by their text.
//!
//! Callers decide by the results of these functions, so a reworded message of Docker needs a change only here.

use model::reasons::program_output;
use serde_json::Value;

use super::DockerError;

/// The file name under which containerd looks for netd-runc.
pub(crate) const SHIM_PROGRAM: &str = "containerd-shim-netd-v2";

/// A known cause of a [`DockerError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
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
    /// The host lacks the path of a bind.
    NoBindSource,
}

impl Refusal {
    /// Whether `error` has this cause. Each layer below dockerd adds its words, so several causes may fit.
    pub(crate) fn is_cause_of(self, error: &DockerError) -> bool {
        let message = error.message();
        match self {
            Refusal::AlreadyConnected => message.contains("already"),
            Refusal::NotATask => program_output::is_not_a_task(message),
            Refusal::NoWrapper => lacks_wrapper(message),
            Refusal::NoGpuDriver => lacks_gpu_driver(message),
            Refusal::NoContainerd => lacks_containerd(message),
            Refusal::NoBindSource => message.contains("bind source path does not exist"),
        }
    }
}

/// Whether the output of an exec that did not start is the runtime's refusal of the command, rather than a
/// failure of Docker.
pub(crate) fn is_runtime_refusal(output: &str) -> bool {
    output.contains("container process")
}

/// Whether the output of an exec that did not start says that its program is missing.
pub(crate) fn is_missing_program(output: &str) -> bool {
    // A missing working directory is "no such file" too.
    output.contains("executable file not found") || (output.contains("no such file") && !output.contains("chdir"))
}

/// Returns the error in a line of the response to `POST /images/load`, if it has one.
pub(crate) fn image_load_error(line: &Value) -> Option<&str> {
    // A failure to unpack the image comes as ordinary output.
    let unpack_error = line["stream"].as_str().filter(|text| text.starts_with("Error"));
    line["errorDetail"]["message"].as_str().or(unpack_error)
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
