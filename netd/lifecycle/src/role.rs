//! Starts this node's manager on promotion and stops it on demotion, while the other subsystems keep running.
//!
//! The role comes from the intent, the configuration that the Raft log replicates. A promoted node waits for a
//! manager's certificate, and then joins Raft with an empty log. A demoted one deletes its log.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use model::{ApiError, Code, NodeId, intent::Role, problem::Problem};
use netd_agent::{
    address::{self, bind_rpc},
    dispatcher_client::DispatcherClient,
};
use netd_manager::{Leader, Manager, ManagerParts};
use netd_rpc::LocalManager;
use netd_support::sync::watch;
use tokio::net::TcpListener;

use crate::{
    log_dir::{self, OpenLog},
    member::ClusterMember,
};

/// Retry interval for a failed role change.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Longest wait for a certificate with a new role.
const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(10);

impl ClusterMember {
    /// The local manager, if one is running.
    pub fn manager_now(&self) -> Option<Arc<Manager>> {
        self.manager.borrow().clone()
    }

    /// The local manager, or an error that names the managers.
    pub fn manager(&self) -> Result<Arc<Manager>, ApiError> {
        self.manager_now().ok_or_else(|| {
            let intent = self.intent();
            let managers = intent.nodes.iter().filter(|(_, node)| node.role == Role::Manager);
            let names: Vec<String> = managers
                .map(|(id, node)| match &node.rpc {
                    Some(rpc) => format!("{} ({id}, {rpc})", node.hostname),
                    None => format!("{} ({id})", node.hostname),
                })
                .collect();
            let message = match self.role_problem() {
                Some(problem) => problem.message,
                None => "this node is a worker: changes are made on a manager".to_owned(),
            };
            ApiError::new(
                Code::NotManager,
                message,
                format!("the same command on {}", names.join(" or ")),
            )
        })
    }

    /// This manager, if it leads.
    pub fn leading(&self) -> Option<Arc<Manager>> {
        self.manager_now().filter(|manager| manager.leads())
    }

    /// Role of this node in the log.
    pub fn role(&self) -> Role {
        self.intent().nodes.get(&self.me).map_or(Role::Worker, |node| node.role)
    }

    /// Waits until this node has assumed `role`. Returns `false` if `limit` passes first.
    pub(crate) async fn wait_for_role(&self, role: Role, limit: Duration) -> bool {
        let mut manager = self.manager.subscribe();
        let done = manager.wait_for(|manager| manager.is_some() == (role == Role::Manager));
        matches!(tokio::time::timeout(limit, done).await, Ok(Ok(_)))
    }

    /// Why this node cannot assume its role.
    pub fn role_problem(&self) -> Option<Problem> {
        self.role_failure.get()
    }

    /// The current leader, as far as this node knows.
    pub fn leader(&self) -> Option<NodeId> {
        match self.manager_now() {
            Some(manager) => match manager.leader().borrow().clone() {
                Leader::Me => Some(self.me),
                Leader::Other { node, .. } => Some(node),
                Leader::Nobody => None,
            },
            None => self.to_manager.leader(),
        }
    }

    /// Starts the local manager on an open log.
    pub(crate) fn start_manager(self: &Arc<Self>, log: OpenLog, listener: TcpListener) {
        let parts = ManagerParts {
            store: log.store,
            transport: log.transport,
            listener,
            addresses: self.address_changes(),
            tls: self.credentials().tls().clone(),
            known: self.intent_source().clone(),
            reachable_intent: self.reachable_intent.subscribe(),
        };
        let manager = Manager::start(parts, self.node.clone());
        tracing::info!(raft = manager.own_raft_id(), "this node is a manager");

        self.spawn_leadership_watch(&manager);
        self.spawn(follow_leader_with_stream(manager.leader(), self.to_manager.clone()));
        self.spawn_recovery_watch(&manager);
        self.spawn_log_failure_watch(&manager);
        self.manager.send_replace(Some(manager));
    }

    /// Keeps the agent informed of the local manager, and of whether it leads.
    fn spawn_leadership_watch(&self, manager: &Manager) {
        let local = self.local_manager().clone();
        let mut leader = manager.leader();
        let started = LocalManager {
            dispatcher: Arc::new(manager.dispatcher.clone()),
            leads: *leader.borrow_and_update() == Leader::Me,
        };
        local.send_replace(Some(started.clone()));

        self.spawn(async move {
            while leader.changed().await.is_ok() {
                let leads = *leader.borrow_and_update() == Leader::Me;
                // Stopping the manager changes the leader too, and must not publish the manager again.
                local.send_if_modified(|published| match published {
                    Some(published) if Arc::ptr_eq(&published.dispatcher, &started.dispatcher) => {
                        published.leads = leads;
                        true
                    }
                    _ => false,
                });
            }
        });
    }

    /// Redirects this node if the cluster turns out to have been re-created without this manager.
    fn spawn_recovery_watch(&self, manager: &Manager) {
        let to_manager = self.to_manager.clone();
        let mut superseded = manager.peers.superseded();
        self.spawn(async move {
            while superseded.changed().await.is_ok() {
                let new_manager = *superseded.borrow_and_update();
                if let Some(addr) = new_manager {
                    tracing::warn!(%addr, "the cluster was re-created without this manager: contacting its new manager");
                    to_manager.prefer(addr);
                }
            }
        });
    }

    /// Stops the daemon if the log cannot be written.
    fn spawn_log_failure_watch(&self, manager: &Manager) {
        let fatal = self.fatal.clone();
        let mut failed = manager.store.fatal();
        self.spawn(async move {
            let why = failed
                .wait_for(Option::is_some)
                .await
                .map(|failure| failure.clone().unwrap_or_default());
            if let Ok(why) = why {
                // Without a receiver, the daemon is stopping already.
                let _ = fatal.send(format!("the log cannot be written: {why}")).await;
            }
        });
    }

    fn rpc_listen(&self) -> SocketAddr {
        address::rpc_listen(&self.config, &self.addresses())
    }

    /// Where the managers' RPC is, or would be, reached on this node.
    pub(crate) fn rpc_addr(&self) -> SocketAddr {
        self.addresses().rpc
    }

    /// Follows the role until the cluster is left.
    pub(crate) async fn follow_role(self: Arc<Self>) {
        let mut intent = self.intent_source().watch();
        loop {
            intent.mark_unchanged();
            let result = self.apply_role().await;
            let failure = result.as_ref().err();
            self.role_failure
                .set(failure.map(|e| format!("this node's role is not applied yet: {}", e.message).into()));

            if result.is_err() {
                tokio::time::sleep(RETRY_INTERVAL).await;
            } else if intent.changed().await.is_err() {
                return;
            }
        }
    }

    /// Starts, restarts or stops the local manager to match the intent.
    async fn apply_role(self: &Arc<Self>) -> Result<(), ApiError> {
        let intent = self.intent();
        // A removed or not yet known node has no role.
        let Some(node) = intent.nodes.get(&self.me) else {
            return Ok(());
        };
        let raft_id = if node.role == Role::Manager { node.raft } else { None };

        match (raft_id, self.manager_now()) {
            // The manager's Raft id may be newer than the one in the last intent, but never older.
            (Some(raft), Some(manager)) if manager.own_raft_id() >= raft => Ok(()),
            (Some(raft), Some(manager)) => {
                tracing::warn!(
                    had = manager.own_raft_id(),
                    has = raft,
                    "the log has given this manager another id in Raft"
                );
                self.stop_manager_and_wipe_log(&manager).await?;
                self.become_manager(raft).await
            }
            (Some(raft), None) => self.become_manager(raft).await,
            (None, Some(manager)) => {
                self.stop_manager_and_wipe_log(&manager).await?;
                self.wait_for_certificate(Role::Worker).await
            }
            (None, None) => self.wait_for_certificate(Role::Worker).await,
        }
    }

    /// Waits for a certificate with this role. Renewal starts by itself when the role in the log changes.
    async fn wait_for_certificate(&self, role: Role) -> Result<(), ApiError> {
        let mut certified = self.credentials().role_changes();
        let done = tokio::time::timeout(
            CERTIFICATE_TIMEOUT,
            certified.wait_for(|certified_role| *certified_role == role),
        )
        .await;
        if matches!(done, Ok(Ok(_))) {
            return Ok(());
        }

        let mut message = format!("no certificate as a {} yet", role_name(role));
        if let Some(problem) = self.credentials().renewal_problem() {
            message += &format!(": {problem}");
        }
        Err(ApiError::new(Code::Unavailable, message, "netctl cluster members"))
    }

    async fn become_manager(self: &Arc<Self>, raft: u64) -> Result<(), ApiError> {
        self.wait_for_certificate(Role::Manager).await?;
        let id = self.to_manager.raft_id(raft).await?;
        let listener = bind_rpc(self.rpc_listen()).await?;
        let log = log_dir::create_empty_log(&self.config, self.credentials().vault(), id).await?;
        self.start_manager(log, listener);
        Ok(())
    }

    /// Stops the manager and deletes its log, because a worker must not hold the managers' secrets.
    async fn stop_manager_and_wipe_log(&self, manager: &Arc<Manager>) -> Result<(), ApiError> {
        self.local_manager().send_replace(None);
        manager.stop().await;
        // The log must be closed first: `cluster leave` waits for this change, and then deletes the log.
        self.manager.send_replace(None);
        tracing::info!("this node is no manager any more");
        log_dir::wipe_log(&self.config, self.credentials().vault())?;
        self.unseal().await
    }

    /// Checks that this node could serve manager RPC, and returns the address at which it would.
    pub(crate) async fn check_rpc_listen(self: Arc<Self>) -> Result<SocketAddr, ApiError> {
        if self.manager_now().is_none() {
            // Bind and release the port, to check it before promising it.
            bind_rpc(self.rpc_listen()).await?;
        }
        Ok(self.rpc_addr())
    }
}

/// Moves this manager's own stream to each new leader.
///
/// A former leader normally names its successor on the stream. One that hangs cannot, and keeps the stream open.
async fn follow_leader_with_stream(mut leader: watch::Receiver<Leader>, to_manager: DispatcherClient) {
    while leader.changed().await.is_ok() {
        if let Leader::Other { addr, .. } = &*leader.borrow_and_update()
            && let Ok(addr) = addr.parse()
        {
            to_manager.prefer(addr);
        }
    }
}

fn role_name(role: Role) -> &'static str {
    match role {
        Role::Manager => "manager",
        Role::Worker => "worker",
    }
}
