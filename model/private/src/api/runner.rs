//! Requests on the socket of a runner.

use std::collections::{BTreeMap, BTreeSet};

use released_model::{
    EndpointId,
    api::{Exec, TaskCheck},
};
use serde::{Deserialize, Serialize};

use super::{DataSearch, ImageQuestion};

/// The first line of a connection. The released enum is frozen at the first two requests.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub enum RunnerRequest {
    /// Runs a command in a task. The answer is [`super::Done`]; then both sides send [`super::ExecFrame`]s.
    Exec { task: EndpointId, exec: Exec },
    /// Asks whether this node could start such a task. The answer is a [`super::CheckAnswer`].
    Check(Box<TaskCheck>),
    /// Asks netd-run for the node's data. The answer is a [`super::NodeData`].
    Data { search: DataSearch },
    /// The answer is a [`super::DeclaredVolumes`].
    DeclaredVolumes { question: ImageQuestion },
    /// Acts on a volume of Docker, or of process tasks.
    Volume {
        name: String,
        of_docker: bool,
        action: VolumeAction,
    },
    /// Makes the unnamed volumes of these tasks outlive them. The answer is a [`KeptVolumes`].
    KeepUnnamedVolumes { tasks: BTreeSet<EndpointId> },
    /// The answer is a [`super::NodeImages`].
    Images,
    /// The answer is [`super::Done`]. Then the runner is the sender of a transfer of `netd-images`.
    SendImage { name: String },
    /// The answer is [`super::Done`]. Then the runner is the receiver.
    ReceiveImage { name: String },
    /// Gives a secret of a task new content, also for its restarts. The runner answers [`super::Done`], reads so many
    /// bytes, and answers again.
    RewriteSecret {
        task: EndpointId,
        path: String,
        bytes: usize,
    },
}

/// The names of unnamed volumes, by task and then by target. A task without such volumes has no entry.
pub type KeptVolumes = BTreeMap<EndpointId, BTreeMap<String, String>>;

/// Empty lines before an answer show that the runner is at work.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum VolumeAction {
    /// Fails if this node cannot take part in the volume's move. The answer is a [`VolumeFacts`].
    Examine,
    /// The answer is [`super::Done`], or the reason `in_use`. Then the runner sends [frames](archive_frame).
    Send,
    /// The answer is [`super::Done`]. Then the runner reads frames, and answers again when the copy is on its disk.
    Receive { labels: BTreeMap<String, String> },
    /// The answer is [`super::Done`].
    Remove,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct VolumeFacts {
    /// Room on the disk for such volumes.
    pub free_bytes: u64,
    /// Docker's labels, if the volume exists.
    pub labels: BTreeMap<String, String>,
    /// The host's ids of root in a container, if Docker has `userns-remap`.
    pub remapped_root: Option<String>,
}

/// A frame is a length of four bytes, and so many bytes of an archive. An empty one shows that the sender lives.
pub mod archive_frame {
    use std::time::Duration;

    pub const MAX: usize = 256 << 10;
    /// In place of a length. A [`released_model::api::RunnerAnswer`] with the digest of the files follows, as one line.
    pub const END: u32 = u32::MAX;
    /// A sender that is silent for so long has failed.
    pub const SILENCE: Duration = Duration::from_secs(30);
}

/// When a leader last confirmed each task with `stop_when_cut_off_ms`, in ms since the host's boot.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Leases(pub BTreeMap<EndpointId, u64>);

impl Leases {
    /// netd writes it beside its socket, and netd-run reads it. A reboot removes it.
    pub const FILE: &str = "leases.json";
}
