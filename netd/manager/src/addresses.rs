//! The leader frees the addresses that a command needs, by the steps of [`cluster::addresses`].

use std::time::{Duration, Instant};

use cluster::{
    addresses::{AddressChange, AddressRequest, Observed, Step},
    state::Command,
};
use model::{ApiError, NodeId, Vni};
use netd_util::clock::unix_secs;
use tokio::sync::MutexGuard;

use crate::{AGAIN, Manager};

/// Covers the default stop grace of removed tasks, and stays below the clients' timeout.
pub(crate) const CLIENT_PATIENCE: Duration = Duration::from_secs(15);
/// Stays below the timeout of a node's request.
const NODE_PATIENCE: Duration = Duration::from_secs(6);
/// The row of an endpoint that was just removed may take this long to go.
const ROW_DELAY: Duration = Duration::from_secs(1);

impl Manager {
    /// Hold the result until the command is applied, or another one may take the freed address.
    pub(crate) async fn make_room(
        &self,
        command: &Command,
        patience: Duration,
    ) -> Result<Option<MutexGuard<'_, ()>>, ApiError> {
        if !self.store.with(|state| state.competes_for_addresses(command)) {
            return Ok(None);
        }
        let began = Instant::now();
        let mut turn = self.address_turn.lock().await;
        while let Some((vni, step)) = self.room_step(command) {
            if began.elapsed() > patience {
                // Log time passes only with commands, and a node that lags leaves quarantines to run out.
                self.change_addresses(vni, AddressChange::Open).await?;
                break;
            }
            match step {
                Step::Proceed => break,
                Step::Propose(change) => self.change_addresses(vni, change).await?,
                Step::Held(refusal) if began.elapsed() > ROW_DELAY => return Err(refusal),
                Step::Held(_) | Step::Wait => {
                    drop(turn);
                    tokio::time::sleep(AGAIN).await;
                    turn = self.address_turn.lock().await;
                }
            }
        }
        Ok(Some(turn))
    }

    /// Returns the revision that has the result.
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
        let _room = self.make_room(&command, NODE_PATIENCE).await?;
        match self.store.with(|state| state.address_refusal(&command)) {
            Some(refusal) => Err(refusal),
            None => Ok(self.propose(command).await?.0),
        }
    }

    fn room_step(&self, command: &Command) -> Option<(Vni, Step)> {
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
                .vip_in_the_way(command, unix_ms)
                .or_else(|| state.address_step(command, &observed))
        })
    }

    async fn change_addresses(&self, vni: Vni, change: AddressChange) -> Result<(), ApiError> {
        // Under an id of its own, so that a repeat of a client's request finds its commands under theirs.
        self.propose_as(None, Command::Addresses { vni, change })
            .await
            .map(drop)
    }
}
