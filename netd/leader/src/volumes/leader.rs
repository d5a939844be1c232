//! What the leader's work on volumes needs: the log, and each node's netd-run.

use std::{collections::BTreeSet, io, sync::Arc, time::Duration};

use cluster::{
    state::{Command, State},
    upgrade,
    volumes::{VolumeChange, is_bind},
};
use model::{
    ApiError, Code, Intent, NodeId, Release,
    api::{CallerRole, DataSearch, NodeData, RunnerRequest, VolumeAction, archive_frame::SILENCE},
};
use netd_lifecycle::{ClusterMember, Daemon};
use netd_manager::Manager;
use netd_peer::{Caller, NodeCall, NodeStream, StreamRequest};
use netd_rpc::node_stream::LocalSocket;
use serde::de::DeserializeOwned;
use tokio::{
    io::{AsyncBufRead, AsyncWriteExt},
    time::timeout,
};

/// Longer than a node waits for its runner, so that the node can say that its runner is silent.
pub const NODE_TIMEOUT: Duration = Duration::from_secs(12);
/// Most names and paths of one search. A node compares each with each of its mounts.
pub const MAX_SOURCES: usize = 4096;

#[derive(Clone)]
pub struct Leader {
    d: Arc<Daemon>,
    pub c: Arc<ClusterMember>,
    pub m: Arc<Manager>,
}

/// Asks for volumes and binds.
pub fn search_for(sources: &BTreeSet<String>) -> DataSearch {
    let (paths, volumes) = sources.iter().cloned().partition(|source| is_bind(source));
    DataSearch {
        volumes,
        paths,
        ..DataSearch::default()
    }
}

/// Whether the node's volume of this name is Docker's. `None`: it has none.
pub fn is_of_docker(data: &NodeData, name: &str) -> Result<Option<bool>, ApiError> {
    match (data.volumes.get(name), data.process_volumes.get(name)) {
        (None, None) => Ok(None),
        (Some(docker), Some(process)) if !docker.empty && !process.empty => {
            let message = format!("Docker and process tasks each have a volume {name} with files on that node");
            Err(ApiError::new(
                Code::Ambiguous,
                message,
                format!("rename or remove one of them there: netctl volume inspect {name}"),
            ))
        }
        (docker, process) => Ok(Some(docker.is_some() && process.is_none_or(|store| store.empty))),
    }
}

impl Leader {
    /// Fails in a cluster whose format has no register.
    pub fn of(d: &Arc<Daemon>) -> Result<Leader, ApiError> {
        let c = d.cluster()?;
        let leader = Leader {
            d: d.clone(),
            m: c.manager()?,
            c,
        };
        upgrade::require(&leader.intent(), Release(0, 4), "a change of volumes")?;
        Ok(leader)
    }

    /// For a decision that an outdated view must not make.
    pub async fn settled(d: &Arc<Daemon>) -> Result<Leader, ApiError> {
        d.cluster()?.manager()?.settle().await?;
        Leader::of(d)
    }

    pub fn intent(&self) -> Arc<Intent> {
        self.m.store.with(State::intent)
    }

    pub fn hostname(&self, node: NodeId) -> String {
        self.intent()
            .nodes
            .get(&node)
            .map_or_else(|| node.to_string(), |node| node.hostname.clone())
    }

    /// Returns the revision.
    pub async fn record(&self, change: VolumeChange) -> Result<u64, ApiError> {
        Ok(self.m.propose(Command::Volumes(change)).await?.0)
    }

    /// Refuses a change after which a task could not run on its volume.
    pub async fn rehearse(&self, change: &VolumeChange) -> Result<(), ApiError> {
        let (store, change) = (self.m.store.clone(), change.clone());
        let tried = tokio::task::spawn_blocking(move || store.with(State::clone).try_volume_change(&change));
        Ok(tried.await.map_err(|e| ApiError::internal("trying the change", e))??)
    }

    pub fn search(&self, search: &DataSearch) -> NodeCall {
        NodeCall::post(&self.d, &Caller::leader(), "/v1/volumes/search/local", search)
            .role(CallerRole::Operate)
            .timeout(NODE_TIMEOUT)
    }

    pub async fn data_on(&self, node: NodeId, search: &DataSearch) -> Result<NodeData, ApiError> {
        self.search(search).on(node).await.map_err(|e| self.on_node(node, e))
    }

    /// Asks the node for the volume, and returns whether it is Docker's.
    pub async fn require_copy(&self, node: NodeId, name: &str) -> Result<bool, ApiError> {
        let data = self.data_on(node, &search_for(&[name.to_owned()].into())).await?;
        let none = || {
            ApiError::new(
                Code::NotFound,
                format!("{} has no volume {name}", self.hostname(node)),
                "netctl volume ls",
            )
        };
        is_of_docker(&data, name)?.ok_or_else(none)
    }

    pub fn on_node(&self, node: NodeId, mut error: ApiError) -> ApiError {
        error.message = format!("on {}: {}", self.hostname(node), error.message);
        error
    }

    /// Returns the runner's first answer, and the stream for what follows.
    pub async fn ask<T: DeserializeOwned>(
        &self,
        node: NodeId,
        name: &str,
        of_docker: bool,
        action: VolumeAction,
    ) -> Result<(T, NodeStream), ApiError> {
        let (verb, limit) = match action {
            VolumeAction::Remove => ("remove", Duration::from_secs(3600)),
            _ => ("move", SILENCE),
        };
        let request = RunnerRequest::Volume {
            name: name.to_owned(),
            of_docker,
            action,
        };
        self.ask_runner(node, &format!("/v1/volumes/{name}/{verb}"), &request, limit)
            .await
    }

    /// Sends any request to a node's netd-run. `path` names it in that node's audit log.
    pub async fn ask_runner<T: DeserializeOwned>(
        &self,
        node: NodeId,
        path: &str,
        request: &RunnerRequest,
        limit: Duration,
    ) -> Result<(T, NodeStream), ApiError> {
        let opening = StreamRequest {
            from: self.c.me,
            to: node,
            socket: LocalSocket::Runner(None),
            caller: Caller::leader(),
            method: "POST".to_owned(),
            path: path.to_owned(),
        };
        let asked = Box::pin(async {
            let mut stream = NodeStream::open(&self.c, &opening).await?;
            let line = format!("{}\n", serde_json::json!(request));
            stream.io.write_all(line.as_bytes()).await.map_err(broken)?;
            stream.io.flush().await.map_err(broken)?;
            Ok((read_answer(&mut stream.io).await?, stream))
        });
        let answer = timeout(limit, asked).await.unwrap_or_else(|e| Err(broken(e.into())));
        answer.map_err(|e| self.on_node(node, e))
    }
}

pub fn broken(e: io::Error) -> ApiError {
    ApiError::new(
        Code::Unavailable,
        format!("the connection to netd-run broke off ({})", e.kind()),
        "netctl node ls",
    )
}

/// Waits as long as the runner shows that it is at work.
pub async fn read_answer<T: DeserializeOwned>(stream: &mut (impl AsyncBufRead + Unpin)) -> Result<T, ApiError> {
    netd_images::transfer::read_answer(stream).await.map_err(broken)?
}
