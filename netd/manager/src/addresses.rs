//! Frees the IP addresses that a command needs before the leader proposes it.
//!
//! An address may be in another node's block, in quarantine after its last use, or held by a task that is stopping.
//! [`cluster::addresses`] decides each step towards reclaiming it. This module proposes the steps and waits.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use cluster::{
    addresses::{AddressChange, AddressRequest, Observed, Step},
    state::Command,
};
use model::{ApiError, NodeId, Vni};
use netd_util::clock::unix_secs;
use tokio::sync::MutexGuard;

use crate::{Manager, proposals::RETRY_DELAY};

/// How long a client's change waits for addresses. It covers the default stop grace of removed tasks, and stays below
/// the clients' timeout.
pub(crate) const CLIENT_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a node's request waits for addresses. It stays below the timeout of that request.
const NODE_TIMEOUT: Duration = Duration::from_secs(6);
/// How long gossip may still show an endpoint that was just removed.
const ROW_DELAY: Duration = Duration::from_secs(1);

impl Manager {
    /// Reclaims addresses until `command` can succeed, or `timeout` passes.
    ///
    /// Hold the returned guard until the command is applied, or another command may take the freed address. Returns
    /// `None` if the command competes for no address.
    pub(crate) async fn make_room(
        &self,
        command: &Command,
        timeout: Duration,
    ) -> Result<Option<MutexGuard<'_, ()>>, ApiError> {
        self.record_peers_for(command).await?;
        if !self.store.with(|state| state.competes_for_addresses(command)) {
            return Ok(None);
        }

        let began = Instant::now();
        let mut guard = self.address_lock.lock().await;
        while let Some((vni, step)) = self.next_reclaim_step(command) {
            if began.elapsed() > timeout {
                // If a node lags, quarantines must expire by time. The log's clock advances only with a command.
                self.change_addresses(vni, AddressChange::Open).await?;
                break;
            }
            match step {
                Step::Proceed => break,
                Step::Propose(change) => {
                    // The step may rest on a verdict that is newer than the monitor's last round.
                    self.record_pauses(&BTreeSet::new()).await?;
                    self.change_addresses(vni, change).await?;
                }
                Step::Held(refusal) if began.elapsed() > ROW_DELAY => return Err(refusal),
                Step::Held(_) | Step::Wait => {
                    drop(guard);
                    tokio::time::sleep(RETRY_DELAY).await;
                    guard = self.address_lock.lock().await;
                }
            }
        }
        Ok(Some(guard))
    }

    /// Takes or returns single addresses for a node. Returns the revision that has the result.
    pub(crate) async fn request_addresses(
        &self,
        node: NodeId,
        vni: Vni,
        request: AddressRequest,
    ) -> Result<u64, ApiError> {
        if matches!(request, AddressRequest::Take(_)) {
            self.await_survivors().await?;
            self.check_encrypted(vni)?;
        }

        let change = AddressChange::Request(node, request);
        let command = Command::Addresses { vni, change };
        let _room = self.make_room(&command, NODE_TIMEOUT).await?;
        match self.store.with(|state| state.address_refusal(&command)) {
            Some(refusal) => Err(refusal),
            None => Ok(self.propose(command).await?.0),
        }
    }

    fn next_reclaim_step(&self, command: &Command) -> Option<(Vni, Step)> {
        let facts = self.node.facts();
        let nodes = self.progress(0, &self.node.intent(), &facts, self.node.me).nodes;
        let observed = Observed {
            facts: &facts,
            applied: nodes
                .iter()
                .filter(|node| node.living)
                .map(|node| (node.id, node.applied))
                .collect(),
        };
        let unix_ms = unix_secs() * 1000;
        self.store.with(|state| {
            state
                .vip_relocation_step(command, unix_ms)
                .or_else(|| state.address_step(command, &observed))
        })
    }

    async fn change_addresses(&self, vni: Vni, change: AddressChange) -> Result<(), ApiError> {
        // Use a random id. Taking one from the client's request would shift the ids of its commands on a retry.
        self.propose_as(None, Command::Addresses { vni, change })
            .await
            .map(drop)
    }
}
