//! Puts commands into the Raft log, through whichever manager leads.

use std::time::{Duration, Instant};

use cluster::state::{Applied, Command};
use futures_util::future::join_all;
use http_body_util::Full;
use model::{ApiError, Code, NodeId};

use crate::{Leader, Manager, leader_client, request_id, store::ProposeError};

/// Longest wait for a leader to carry a command out.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Retry delay, unless an event prompts a retry.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The most commands that [`Manager::propose_some`] proposes at once. More would delay the handling of a dead node.
const MAX_BATCH: usize = 256;

impl From<ProposeError> for ApiError {
    fn from(e: ProposeError) -> ApiError {
        match e {
            ProposeError::Refused(refusal) => refusal.into(),
            other => ApiError::new(Code::Unavailable, other.to_string(), "netctl cluster members"),
        }
    }
}

impl Manager {
    /// Puts a command into the log, through whatever manager leads, and waits until it is applied here.
    pub async fn propose(&self, command: Command) -> Result<(u64, Applied), ApiError> {
        self.propose_as(request_id::next(), command).await
    }

    /// Proposes the first [`MAX_BATCH`] of these independent commands at once. The caller's next round repeats the
    /// others.
    pub(crate) async fn propose_some(&self, mut commands: Vec<Command>) -> Result<(), ApiError> {
        commands.truncate(MAX_BATCH);
        let outcomes = join_all(commands.into_iter().map(|command| self.propose(command))).await;
        outcomes.into_iter().try_for_each(|outcome| outcome.map(drop))
    }

    /// Like [`Manager::propose`], under this id or a random one.
    ///
    /// The log applies each id only once, so an attempt with an unknown outcome is safely repeated.
    pub(crate) async fn propose_as(&self, request: Option<u128>, command: Command) -> Result<(u64, Applied), ApiError> {
        let request = match request {
            Some(id) => id,
            None => u128::from_le_bytes(netd_identity::random()?),
        };

        let deadline = Instant::now() + PROPOSE_TIMEOUT;
        let mut leader = self.leader();
        loop {
            let current_leader = leader.borrow_and_update().clone();
            let outcome = match current_leader {
                Leader::Other { node, addr } => self.forward_to_leader(node, &addr, request, &command).await,
                // This manager may have just been elected without knowing it yet.
                Leader::Me | Leader::Nobody => self.propose_here(request, command.clone()).await,
            };
            let e = match outcome {
                Ok((revision, applied)) => {
                    self.wait_until_applied(revision).await;
                    return Ok((revision, applied));
                }
                Err(e @ (ProposeError::NotLeader | ProposeError::Unknown(_))) => e,
                Err(e) => return Err(e.into()),
            };

            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(self.no_leader(&e.to_string()));
            }
            let _ = tokio::time::timeout(remaining.min(RETRY_DELAY), leader.changed()).await;
        }
    }

    /// Sends a command to the leader `node`. Every failure but a final refusal counts as
    /// [`ProposeError::Unknown`], which makes the caller retry.
    async fn forward_to_leader(
        &self,
        node: NodeId,
        addr: &str,
        request: u128,
        command: &Command,
    ) -> Result<(u64, Applied), ProposeError> {
        let unknown = |e: String| ProposeError::Unknown(e);
        let to = addr.parse().map_err(|_| unknown(format!("{addr} is not an address")))?;
        let body = leader_client::encode_command(request, command).map_err(|e| unknown(e.message))?;
        let http = hyper::Request::post(leader_client::COMMAND_PATH)
            .header(hyper::header::HOST, "netd")
            .body(Full::new(body.into()))
            .map_err(|e| unknown(e.to_string()))?;

        let answer = self
            .leader_client
            .send(node, to, http)
            .await
            .map_err(|e| unknown(e.to_string()))?;
        if answer.status().is_success() {
            return serde_json::from_slice(answer.body()).map_err(|e| unknown(e.to_string()));
        }

        let not_leader = answer.headers().contains_key(leader_client::NOT_LEADER);
        match serde_json::from_slice::<ApiError>(answer.body()) {
            Ok(e) if !e.retryable && !not_leader => Err(ProposeError::Refused(e.into())),
            _ => Err(unknown(format!("{node} is no longer the leader"))),
        }
    }

    /// Waits until this manager has applied `revision`, so that clients read their own writes.
    pub(crate) async fn wait_until_applied(&self, revision: u64) {
        // The command is committed, so a timeout here must not turn it into a failure.
        let _ = tokio::time::timeout(PROPOSE_TIMEOUT, self.store.reached(revision)).await;
        self.catch_up();
    }

    /// Makes the log's newest intent visible on this node. [`crate::intent_notices`] tells the subscribers later.
    pub(crate) fn catch_up(&self) {
        let newest = self.store.intent().borrow().clone();
        self.known.store_without_notice(&newest);
    }
}
