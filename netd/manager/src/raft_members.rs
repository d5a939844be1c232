//! Promotes and demotes managers, and makes the changes that [`netd_raft::membership`] decides.

use std::{
    collections::BTreeSet,
    sync::{MutexGuard, Weak},
    time::{Duration, Instant},
};

use cluster::{
    state::{Applied, Command},
    upgrade,
};
use model::{ApiError, Code, Intent, NodeId, api::NodeHealth, intent::Role};
use netd_gossip::facts::node_row;
use netd_raft::membership::{Demotion, DemotionStep, ManagersView, Members, RETRY_PAUSE};
use netd_rpc::{
    IntentWatch,
    message::{NodeAnswer, NodeQuery},
};
use netd_util::IgnorePoison;

use crate::{Manager, node_queries::QUERY_TIMEOUT, store::ProposeError};

/// The longest time between two checks of the membership.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Brings Raft's membership in line with the nodes' roles, one step at a time, while this manager leads.
pub(crate) async fn run(manager: Weak<Manager>, known: IntentWatch) {
    let Some((mut status, mut peers)) = manager
        .upgrade()
        .map(|manager| (manager.store.watch_status(), manager.peers.changed()))
    else {
        return;
    };
    let mut intent = known.watch();
    let mut tick = tokio::time::interval(CHECK_INTERVAL);

    loop {
        tokio::select! {
            changed = status.changed() => if changed.is_err() { return },
            changed = intent.changed() => if changed.is_err() { return },
            changed = peers.changed() => if changed.is_err() { return },
            _ = tick.tick() => {}
        }
        let Some(manager) = manager.upgrade() else { return };
        if !manager.leads() {
            continue;
        }

        // Read the log directly: the node's copy of the intent may lag.
        let wanted = manager.store.intent().borrow().clone();
        let view = ManagersView {
            intent: &wanted,
            status: &manager.store.status(),
            reached: &manager.reached(),
        };
        let Some(change) = manager.members().next_change(view) else {
            continue;
        };

        match manager.store.change(change.clone(), false).await {
            Ok(conf) => {
                tracing::info!(?change, voters = ?conf.voters, learners = ?conf.learners, "the managers changed")
            }
            Err(e) => {
                tracing::debug!(?change, "the managers cannot change yet: {e}");
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
    }
}

impl Manager {
    /// Returns the Raft ids of the managers that answer on the transport.
    fn reached(&self) -> BTreeSet<u64> {
        let views = self.peers.views();
        views
            .into_iter()
            .filter(|(_, view)| view.reached)
            .map(|(id, _)| id)
            .collect()
    }

    fn members(&self) -> MutexGuard<'_, Members> {
        self.members.lock().ignore_poison()
    }

    /// Promotes a node in the log, which assigns its Raft id. Membership follows in the background. Returns the
    /// revision.
    pub async fn promote(&self, node: NodeId) -> Result<u64, ApiError> {
        let intent = self.node.intent();
        let member = known_node(&intent, node)?;
        if member.role == Role::Manager {
            return Ok(intent.revision);
        }

        cluster::nat::check_promotion(&intent, node)?;
        if self.node.facts().health.get(&node) != Some(&NodeHealth::Ready) {
            return Err(ApiError::new(
                Code::Conflict,
                format!(
                    "{node} ({}) is not ready: an absent manager makes a quorum harder to reach",
                    member.hostname
                ),
                "netctl node ls",
            )
            .because("wrong_state")
            .about("node", node));
        }
        if let Some(row) = node_row(&self.node.facts(), node) {
            upgrade::admit(&intent, &member.hostname, Some(&row.version))?;
        }

        let rpc = match self
            .dispatcher
            .ask(node, NodeQuery::ManagerAddress, QUERY_TIMEOUT)
            .await
        {
            Ok(NodeAnswer::Address { addr }) => addr.to_string(),
            Ok(NodeAnswer::Failed { why }) => {
                return Err(ApiError::new(
                    Code::Conflict,
                    format!("{node} ({}) cannot be a manager: {why}", member.hostname),
                    "ss -ltnp",
                )
                .because("wrong_state")
                .about("node", node));
            }
            Ok(_) => {
                return Err(ApiError::internal(
                    "promoting",
                    format!("{node} sent an unexpected answer"),
                ));
            }
            Err(e) => return Err(ApiError::new(Code::Unavailable, e.to_string(), "netctl node ls")),
        };

        let command = Command::SetRole {
            node,
            role: Role::Manager,
            rpc: Some(rpc),
        };
        Ok(self.propose(command).await?.0)
    }

    /// Demotes another manager: removes it from Raft first, then changes its role.
    pub async fn demote(&self, intent: &Intent, node: NodeId, force: bool) -> Result<u64, ApiError> {
        known_node(intent, node)?;
        let _only_demotion = self.demotion_lock.lock().await;
        let view = ManagersView {
            intent,
            status: &self.store.status(),
            reached: &self.reached(),
        };
        let started = Instant::now();
        let Some(demotion) = self.members().begin_demotion(Duration::ZERO, view, node, force)? else {
            return Ok(intent.revision);
        };
        let guard = DemotionGuard {
            manager: self,
            demotion,
        };
        let demotion = &guard.demotion;

        loop {
            let view = ManagersView {
                intent,
                status: &self.store.status(),
                reached: &self.reached(),
            };
            let change = match demotion.next_step(view)? {
                DemotionStep::Change(change) => change,
                DemotionStep::Propose(command) => return Ok(self.propose(*command).await?.0),
            };
            match self.store.change(change, force).await {
                Ok(conf) => tracing::info!(%node, voters = ?conf.voters, "removed a manager from Raft"),
                Err(_) if demotion.may_retry(started.elapsed(), &self.store.status()) => {
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                Err(ProposeError::Refused(refusal)) => return Err(demotion.refusal(&refusal.message, &refusal.hint)),
                Err(e) => return Err(e.into()),
            }
        }
    }

    /// Gives a manager without a log a Raft id that has never voted.
    pub(crate) async fn raft_id(&self, node: NodeId, old: u64) -> Result<u64, ApiError> {
        // The checks below need the latest committed membership.
        self.store.settle().await?;
        if !self.leads() {
            return Err(ApiError::new(
                Code::Unavailable,
                "this manager does not lead",
                "netctl cluster members",
            ));
        }

        let assigned = self
            .store
            .intent()
            .borrow()
            .nodes
            .get(&node)
            .and_then(|member| member.raft);
        let unused = self.store.with(|state| state.is_raft_id_unused(old));
        if assigned == Some(old) && unused && !self.store.status().conf.contains(old) {
            return Ok(old);
        }

        match self.propose(Command::RenewRaft { node, old }).await? {
            (_, Applied::Raft(id)) => Ok(id),
            (_, other) => Err(ApiError::internal(
                "an id in Raft",
                format!("the log answered {other:?}"),
            )),
        }
    }
}

/// Ends a demotion also when its request is cancelled.
struct DemotionGuard<'a> {
    manager: &'a Manager,
    demotion: Demotion,
}

impl Drop for DemotionGuard<'_> {
    fn drop(&mut self) {
        self.manager.members().end_demotion(&self.demotion);
    }
}

fn known_node(intent: &Intent, node: NodeId) -> Result<&model::intent::Node, ApiError> {
    let found = intent.nodes.get(&node);
    found.ok_or_else(|| ApiError::new(Code::NotFound, format!("there is no node {node}"), "netctl node ls"))
}
