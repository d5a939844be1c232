//! The requests that netd sends to a *runner*, the program that starts a node's tasks, such as netd-run.
//!
//! A connection to the runner's socket begins with one [`RunnerRequest`] as a line of JSON, and the runner answers
//! with a line. For some requests, the connection then carries binary data.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use super::{DataSearch, ImageQuestion};
use crate::{
    ApiError, EndpointId,
    api::{Assignment, Exec, TaskCheck},
};

/// The first line of a connection.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub enum RunnerRequest {
    /// Runs a command in a task. The answer is [`super::Done`]; then both sides send [`super::ExecFrame`]s.
    Exec { task: EndpointId, exec: Exec },
    /// Asks whether this node could start such a task. The answer is a [`super::CheckAnswer`].
    Check(Box<TaskCheck>),
    /// Asks netd-run for the node's data. The answer is a [`super::NodeData`].
    Data { search: DataSearch },
    /// Asks for which files this task would wait. The answer is a list of [`crate::data_rules::FilesWait`].
    FileWaits { task: Box<Assignment> },
    /// Asks which volumes an image declares. The answer is a [`super::DeclaredVolumes`].
    DeclaredVolumes { question: ImageQuestion },
    /// Asks for the settings of the node's Docker engine. The answer is an [`EngineSettings`].
    EngineSettings,
    /// Acts on a volume of Docker, or of process tasks.
    Volume {
        name: String,
        of_docker: bool,
        action: VolumeAction,
    },
    /// Makes the unnamed volumes of these tasks outlive them. The answer is a [`KeptVolumes`].
    KeepUnnamedVolumes { tasks: BTreeSet<EndpointId> },
    /// Lists the node's images. The answer is a [`super::NodeImages`].
    Images,
    /// The runner answers [`super::Done`], and then sends the image by the transfer protocol of `netd-images`.
    SendImage { name: String },
    /// The runner answers [`super::Done`], and then receives the image by that protocol.
    ReceiveImage { name: String },
    /// Replaces the content of a task's secret, also for its restarts. The runner answers [`super::Done`], reads
    /// `bytes` bytes, and answers again.
    RewriteSecret {
        task: EndpointId,
        path: String,
        bytes: usize,
    },
    /// Closes a task's listening sockets as soon as it has opened others for the same addresses, as in a reload. The
    /// runner answers [`super::Done`] once it knows the present ones, and gives up when the stream ends.
    HandOverListeners { task: EndpointId },
}

/// The settings of a Docker engine that decide whether its tasks survive a restart of dockerd.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineSettings {
    pub has_live_restore: bool,
    /// Swarm mode forbids live-restore.
    pub is_in_swarm: bool,
}

/// The names of unnamed volumes, by task and then by target. A task without such volumes has no entry.
pub type KeptVolumes = BTreeMap<EndpointId, BTreeMap<String, String>>;

/// An operation on one volume. While it lasts, the runner sends empty lines as keepalives.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeAction {
    /// Fails if this node cannot take part in the volume's move. The answer is a [`VolumeFacts`].
    Examine,
    /// The answer is [`super::Done`], or the reason `in_use`. Then the runner sends [frames](archive_frame).
    Send,
    /// The answer is [`super::Done`]. Then the runner reads frames, and answers again when the copy is on its disk.
    Receive { labels: BTreeMap<String, String> },
    /// Deletes the volume. The answer is [`super::Done`].
    Remove,
}

/// What the leader needs to know about a node before it moves a volume from or to it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct VolumeFacts {
    /// Room on the disk for such volumes.
    pub free_bytes: u64,
    /// Docker's labels, if the volume exists.
    pub labels: BTreeMap<String, String>,
    /// The host's ids of root in a container, if Docker has `userns-remap`.
    pub remapped_root: Option<String>,
}

/// The framing of a volume's archive: a four-byte length, then that many bytes. An empty frame is a keepalive.
pub mod archive_frame {
    use std::time::Duration;

    /// The largest payload of a frame, in bytes.
    pub const MAX: usize = 256 << 10;
    /// The length that marks the end. One line follows: a [`crate::api::RunnerAnswer`] with the files' digest.
    pub const END: u32 = u32::MAX;
    /// A sender that is silent for so long has failed.
    pub const SILENCE: Duration = Duration::from_secs(30);
}

/// When a leader last confirmed each task with `stop_when_cut_off_ms`, in ms since the host's boot.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Leases(pub BTreeMap<EndpointId, u64>);

impl Leases {
    /// The name of the file that netd writes beside its socket, for netd-run to read. A reboot removes it.
    pub const FILE: &str = "leases.json";
}

/// Longest request or answer on a runner's socket, in bytes.
pub const MAX_RUNNER_LINE: usize = 2 << 20;

/// The socket of a runner. `run_dir` is the folder of netd's own socket.
pub fn runner_socket(run_dir: &Path, runner: &str) -> PathBuf {
    run_dir.join(format!("runners/{runner}.sock"))
}

/// The runner's first line.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RunnerAnswer<T> {
    Ok(T),
    Error(ApiError),
}
