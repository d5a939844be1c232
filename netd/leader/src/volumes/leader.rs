//! Gives the volume controller and the API's volume handlers access to the Raft log and to the nodes.
//!
//! The log holds the *register*, which lists each node's copies of volumes. The volumes themselves are managed by
//! netd-run, the task runner on each node.

use std::{collections::BTreeSet, io, sync::Arc, time::Duration};

use cluster::{
    state::{Command, State},
    volumes::{VolumeChange, is_bind, refuse_gone_files},
};
use model::{
    ApiError, Code, Intent, NodeId,
    api::{CallerRole, DataSearch, NodeData, RunnerRequest, VolumeAction, archive_frame::SILENCE},
};
use netd_lifecycle::{ClusterMember, Daemon};
use netd_manager::Manager;
use netd_peer::{Caller, NodeCall, NodeStream, StreamRequest};
use netd_rpc::node_stream::LocalSocket;
use netd_util::shell::Word;
use serde::de::DeserializeOwned;
use tokio::{
    io::{AsyncBufRead, AsyncBufReadExt, AsyncWriteExt},
    time::timeout,
};

/// How long to wait for a node. It exceeds the node's own wait for netd-run, so that the node can report that
/// netd-run is silent.
pub const NODE_TIMEOUT: Duration = Duration::from_secs(12);
/// How long a node may take to delete a volume.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(3600);
/// The most volumes and paths in one search. A node compares each with each of its mounts.
pub const MAX_SOURCES: usize = 4096;

/// A handle to this node's manager, for work on volumes. Holding it does not prove that the node still leads.
#[derive(Clone)]
pub struct Leader {
    daemon: Arc<Daemon>,
    pub member: Arc<ClusterMember>,
    pub manager: Arc<Manager>,
}

/// Builds a search for `sources`, which may mix names of volumes and host paths.
pub fn search_for(sources: &BTreeSet<String>) -> DataSearch {
    let (paths, volumes) = sources.iter().cloned().partition(|source| is_bind(source));
    DataSearch {
        volumes,
        paths,
        ..DataSearch::default()
    }
}

/// Returns whether the node's volume `name` belongs to Docker rather than to process tasks, or `None` if the node
/// has no such volume.
///
/// If both kinds exist, the one with files counts. Fails if both have files.
pub(super) fn is_docker_volume(data: &NodeData, name: &str) -> Result<Option<bool>, ApiError> {
    match (data.volumes.get(name), data.process_volumes.get(name)) {
        (None, None) => Ok(None),
        (Some(docker), Some(process)) if !docker.empty && !process.empty => {
            let message = format!("Docker and process tasks each have a volume {name} with files on that node");
            Err(ApiError::new(
                Code::Ambiguous,
                message,
                format!(
                    "rename or remove one of them there: netctl volume inspect {}",
                    Word(&name)
                ),
            ))
        }
        (docker, process) => Ok(Some(docker.is_some() && process.is_none_or(|store| store.empty))),
    }
}

impl Leader {
    /// Creates a handle. Fails on a worker, and in a cluster whose format has no register.
    pub fn of(daemon: &Arc<Daemon>) -> Result<Leader, ApiError> {
        let member = daemon.cluster()?;
        Ok(Leader {
            daemon: daemon.clone(),
            manager: member.manager()?,
            member,
        })
    }

    /// Like [`Leader::of`], but first waits until this manager has every acknowledged write. Use it for decisions
    /// that must not rest on outdated state.
    pub async fn settled(daemon: &Arc<Daemon>) -> Result<Leader, ApiError> {
        daemon.cluster()?.manager()?.settle().await?;
        Leader::of(daemon)
    }

    pub(crate) fn daemon(&self) -> &Arc<Daemon> {
        &self.daemon
    }

    /// Returns the cluster's desired state, as this manager's log has it.
    pub fn intent(&self) -> Arc<Intent> {
        self.manager.store.with(State::intent)
    }

    /// Returns the host name of `node`, or its id if it is not a member.
    pub fn hostname(&self, node: NodeId) -> String {
        self.intent()
            .nodes
            .get(&node)
            .map_or_else(|| node.to_string(), |node| node.hostname.clone())
    }

    /// Commits `change` to the log, and returns the new revision.
    pub async fn record(&self, change: VolumeChange) -> Result<u64, ApiError> {
        let (revision, _) = self.manager.propose(Command::Volumes(change)).await?;
        Ok(revision)
    }

    /// Applies `change` to a copy of the state, and fails if a task could then not run on its volume.
    pub async fn dry_run(&self, change: &VolumeChange) -> Result<(), ApiError> {
        let store = self.manager.store.clone();
        let change = change.clone();
        let trial = netd_support::sync::spawn_blocking(move || store.with(State::clone).try_volume_change(&change));
        Ok(trial.await.map_err(|e| ApiError::internal("trying the change", e))??)
    }

    /// Builds the call that runs `search` on a node.
    pub fn search(&self, search: &DataSearch) -> NodeCall {
        NodeCall::post(&self.daemon, &Caller::leader(), "/v1/volumes/search/local", search)
            .role(CallerRole::Operate)
            .timeout(NODE_TIMEOUT)
    }

    /// Runs `search` on `node`.
    pub async fn data_on(&self, node: NodeId, search: &DataSearch) -> Result<NodeData, ApiError> {
        self.search(search)
            .on(node)
            .await
            .map_err(|e| self.attribute_error(node, e))
    }

    /// Fails unless `node` has the volume `name`. Returns whether that volume is Docker's.
    pub async fn require_copy(&self, node: NodeId, name: &str) -> Result<bool, ApiError> {
        let data = self.data_on(node, &search_for(&[name.to_owned()].into())).await?;
        is_docker_volume(&data, name)?.ok_or_else(|| {
            let message = format!("{} has no volume {name}", self.hostname(node));
            ApiError::new(Code::NotFound, message, "netctl volume ls")
        })
    }

    /// Fails if a replica would wait for its files in the volume `name` on `node`, because they are gone.
    pub async fn require_files(&self, node: NodeId, name: &str) -> Result<(), ApiError> {
        let names = BTreeSet::from([name.to_owned()]);
        let data = self.data_on(node, &search_for(&names)).await?;
        refuse_gone_files(&self.intent(), node, &names, &data)
    }

    /// Prefixes the message of `error` with the node on which it happened.
    pub fn attribute_error(&self, node: NodeId, mut error: ApiError) -> ApiError {
        error.message = format!("on {}: {}", self.hostname(node), error.message);
        error
    }

    /// Asks a node's netd-run to act on a volume. Returns its first response, and the stream for any archive that
    /// follows.
    pub async fn request_action<T: DeserializeOwned>(
        &self,
        node: NodeId,
        name: &str,
        of_docker: bool,
        action: VolumeAction,
    ) -> Result<(T, NodeStream), ApiError> {
        let (verb, time_limit) = match action {
            VolumeAction::Remove => ("remove", REMOVE_TIMEOUT),
            _ => ("move", SILENCE),
        };
        let request = RunnerRequest::Volume {
            name: name.to_owned(),
            of_docker,
            action,
        };
        self.ask_runner(node, &format!("/v1/volumes/{name}/{verb}"), &request, time_limit)
            .await
    }

    /// Sends any request to a node's netd-run. `path` names it in that node's audit log.
    pub async fn ask_runner<T: DeserializeOwned>(
        &self,
        node: NodeId,
        path: &str,
        request: &RunnerRequest,
        time_limit: Duration,
    ) -> Result<(T, NodeStream), ApiError> {
        let opening = StreamRequest {
            from: self.member.me,
            to: node,
            socket: LocalSocket::Runner(None),
            caller: Caller::leader(),
            method: "POST".to_owned(),
            path: path.to_owned(),
        };

        let exchange = Box::pin(async {
            let mut stream = NodeStream::open(&self.member, &opening).await?;
            let line = format!("{}\n", serde_json::json!(request));
            stream.io.write_all(line.as_bytes()).await.map_err(connection_error)?;
            stream.io.flush().await.map_err(connection_error)?;

            // netd-run sends no keepalives during a pull, so only `time_limit` bounds the wait for that response.
            if matches!(request, RunnerRequest::DeclaredVolumes { .. }) {
                stream.io.fill_buf().await.map_err(connection_error)?;
            }
            Ok((read_answer(&mut stream.io).await?, stream))
        });
        let response = timeout(time_limit, exchange)
            .await
            .unwrap_or_else(|e| Err(connection_error(e.into())));
        response.map_err(|e| self.attribute_error(node, e))
    }
}

/// Converts the failure of a stream to netd-run into an API error.
pub(super) fn connection_error(e: io::Error) -> ApiError {
    ApiError::new(
        Code::Unavailable,
        format!("the connection to netd-run broke off ({})", e.kind()),
        "netctl node ls",
    )
}

/// Reads netd-run's next response. It waits for as long as netd-run sends keepalives.
pub(super) async fn read_answer<T: DeserializeOwned>(stream: &mut (impl AsyncBufRead + Unpin)) -> Result<T, ApiError> {
    netd_images::transfer::read_answer(stream)
        .await
        .map_err(connection_error)?
}
