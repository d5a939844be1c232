//! What this node tells users about encryption between nodes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use model::{
    ApiError, Code, Name,
    api::{EncryptedPeer, EncryptionProgress, EncryptionView},
};
use netd_util::clock::unix_secs;

use crate::Agent;

/// Interval between questions to the leader during a switch.
const ASK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a new endpoint waits for a switch. It covers two lost handshakes, and is below the clients' timeouts.
const ATTACH_WAIT: Duration = Duration::from_secs(15);

/// Refuses a host without WireGuard.
pub async fn check_host(hostname: &str) -> Result<(), ApiError> {
    let checked = tokio::task::spawn_blocking(kernel::wireguard::check_available).await;
    checked
        .map_err(|e| ApiError::internal("looking for WireGuard", e))?
        .map_err(|e| {
            let text = model::error::chain(&e);
            let (why, hint) = model::hint::split(&text);
            ApiError::new(
                Code::Unsupported,
                format!("{hostname} cannot be in an encrypted cluster: {why}"),
                hint,
            )
        })
}

/// Keeps the reason why a switch waits, for this node's tasks and its status. Only the leader knows it.
pub(crate) async fn follow_switch(agent: Arc<Agent>) {
    let mut intent = agent.intent_changes();
    while intent
        .wait_for(|i| i.fields.next_encryption_phase().is_some())
        .await
        .is_ok()
    {
        let ends = intent.wait_for(|i| i.fields.next_encryption_phase().is_none());
        let lasts = tokio::time::timeout(ASK_INTERVAL, ends).await.is_err();
        let reason = if lasts { ask_leader(&agent).await } else { None };
        agent
            .tasks
            .encryption_wait
            .send_if_modified(|known| std::mem::replace(known, reason.clone()) != reason);
    }
}

/// Tells gossip which peers answer through WireGuard. Balancing and names follow its facts.
pub(crate) async fn follow_probes(agent: Arc<Agent>) {
    let mut passes = agent.reconcile_changes();
    let mut told = BTreeMap::new();
    loop {
        let mut verdicts = BTreeMap::new();
        let seen = passes.borrow_and_update().encryption.clone();
        if let Some(status) = &seen {
            verdicts.extend(status.reached.iter().map(|id| (*id, true)));
            verdicts.extend(status.silent.iter().map(|id| (*id, false)));
        }
        if verdicts != told {
            agent.gossip.set_probed(&verdicts);
            told = verdicts;
        }
        let is_new = |pass: &Arc<crate::datapath::Reconciled>| match (&pass.encryption, &seen) {
            (Some(now), Some(seen)) => !now.same(seen),
            (now, seen) => now != seen,
        };
        if passes.wait_for(is_new).await.is_err() {
            return;
        }
    }
}

async fn ask_leader(agent: &Agent) -> Option<String> {
    let (_, body) = agent.to_manager.query("/v1/cluster/encryption").await.ok()?;
    let progress: EncryptionProgress = serde_json::from_str(&body).ok()?;
    progress.waits_for.into_iter().next().map(|wait| wait.reason)
}

impl Agent {
    /// `None` while encryption is off.
    pub fn encryption(&self) -> Option<EncryptionView> {
        let reconciled = self.reconciled();
        let status = reconciled.encryption.as_ref()?;
        let intent = self.intent();
        let facts = self.facts();
        let phase = status.report.phase;
        let now = unix_secs();
        let others = intent
            .nodes
            .iter()
            .filter(|(id, _)| **id != self.me && phase.receives_encrypted());
        let peers = others.map(|(id, node)| EncryptedPeer {
            node: *id,
            hostname: node.hostname.clone(),
            reached: status.reached.contains(id),
            behind_nat: intent.fields.is_behind_nat(*id),
            withheld: facts.unreached.contains(id),
            handshake_age_s: status.handshakes.get(id).map(|at| now.saturating_sub(*at)),
        });
        Some(EncryptionView {
            phase,
            port: status.report.port,
            mtu: reconciled.mtu,
            fragmented: status.fragmented,
            networks: intent.fields.encrypted_networks().cloned().collect(),
            behind_nat: intent.fields.is_behind_nat(self.me),
            peers: peers.collect(),
        })
    }

    /// Set while a switch waits for a node.
    pub fn encryption_switch_problem(&self) -> Option<String> {
        self.intent().fields.next_encryption_phase()?;
        let reason = self.tasks.encryption_wait.borrow().clone()?;
        Some(format!("the switch of encryption waits: {reason}"))
    }

    /// Returns the refusal of an endpoint if its network still lacks encryption after a while.
    pub(crate) async fn wait_for_encryption(&self, network: &Name) -> Result<(), ApiError> {
        let mut intent = self.intent_changes();
        let ready = intent.wait_for(|i| !i.fields.awaits_encryption(network));
        if tokio::time::timeout(ATTACH_WAIT, ready).await.is_ok() {
            return Ok(());
        }
        let text = self.tasks.encryption_message();
        let message = format!("network {network} {}", model::hint::split(&text).0);
        Err(ApiError::new(Code::Conflict, message, "netctl status")
            .because("wrong_state")
            .about("network", network))
    }
}
