//! Reports the state of the WireGuard encryption between nodes, and holds back endpoints that need it.
//!
//! A *switch* turns encryption on or off. The leader moves the cluster through its phases, and waits for the nodes in
//! each. The tunnels themselves are the reconciler's work. See `netd/cluster/src/encryption/mod.rs`.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use kernel::{
    rtnl::Rtnl,
    wireguard::{self, WireguardError},
};
use model::{
    ApiError, Code, Name, TunnelAbilities,
    api::{EncryptedPeer, EncryptionProgress, EncryptionView},
    problem::{Cause, Explain, Problem},
    reasons::problem_lines,
};
use netd_rpc::NodeAddresses;
use netd_util::clock::unix_secs;

use crate::{Agent, host};

/// Interval between questions to the leader during a switch.
const LEADER_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long a new endpoint waits for a switch. It covers two lost handshakes, and is below the clients' timeouts.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(15);

/// Observes how this host can protect its tunnel when it has `addresses`. Loads WireGuard's module if the host allows that.
pub async fn observe_abilities(addresses: &NodeAddresses) -> Result<TunnelAbilities, ApiError> {
    let is_on_loopback = addresses.loopback().is_some();
    let named_device = addresses.named_device.clone();
    let observe = move || {
        let has_wireguard = match wireguard::check_available() {
            Ok(()) => true,
            Err(WireguardError::Missing) => false,
            // This must not keep a host out of a cluster that needs no WireGuard.
            Err(e) => {
                tracing::warn!("cannot look for WireGuard: {}", e.explain());
                false
            }
        };
        let is_on_named_vpn = Rtnl::open()
            .and_then(|mut rtnl| host::is_named_vpn(&mut rtnl, named_device.as_ref()))
            .map_err(|e| ApiError::internal("devices of this host", e.explain()))?;
        Ok(TunnelAbilities {
            has_wireguard,
            is_on_named_vpn,
            is_on_loopback,
        })
    };
    netd_support::sync::spawn_blocking(observe)
        .await
        .map_err(|e| ApiError::internal("looking for WireGuard", e))?
}

/// During a switch, polls the leader for what the switch is waiting for. The node's status and its waiting
/// tasks show that reason.
pub(crate) async fn follow_switch(agent: Arc<Agent>) {
    let mut intent = agent.intent_changes();
    while intent
        .wait_for(|intent| intent.fields.next_encryption_phase().is_some())
        .await
        .is_ok()
    {
        let switch_ends = intent.wait_for(|intent| intent.fields.next_encryption_phase().is_none());
        let still_switching = tokio::time::timeout(LEADER_POLL_INTERVAL, switch_ends).await.is_err();
        let reason = if still_switching {
            fetch_wait_reason(&agent).await
        } else {
            None
        };
        agent
            .tasks
            .encryption_wait
            .send_if_modified(|known| std::mem::replace(known, reason.clone()) != reason);
    }
}

/// Tells gossip which peers answer probes through WireGuard, so that load balancing and DNS avoid the others.
pub(crate) async fn follow_probes(agent: Arc<Agent>) {
    let mut passes = agent.reconcile_changes();
    let mut reported = BTreeMap::new();
    loop {
        let mut reachability = BTreeMap::new();
        let previous = passes.borrow_and_update().encryption.clone();
        if let Some(status) = &previous {
            reachability.extend(status.reached.iter().map(|id| (*id, true)));
            reachability.extend(status.silent.iter().map(|id| (*id, false)));
        }
        if reachability != reported {
            agent.gossip.set_probed(&reachability);
            reported = reachability;
        }

        let is_new = |pass: &Arc<crate::datapath::Reconciled>| match (&pass.encryption, &previous) {
            (Some(current), Some(previous)) => !current.same(previous),
            (current, previous) => current != previous,
        };
        if passes.wait_for(is_new).await.is_err() {
            return;
        }
    }
}

async fn fetch_wait_reason(agent: &Agent) -> Option<String> {
    let (_, body) = agent.to_manager.query("/v1/cluster/encryption").await.ok()?;
    let progress: EncryptionProgress = serde_json::from_str(&body).ok()?;
    progress.waits_for.into_iter().next().map(|wait| wait.reason)
}

impl Agent {
    /// Describes this node's encryption for the API. Returns `None` while encryption is off.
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

    /// Returns why a switch is waiting for a node, or `None` if none is.
    pub fn encryption_switch_problem(&self) -> Option<Problem> {
        self.intent().fields.next_encryption_phase()?;
        let reason = self.tasks.encryption_wait.borrow().clone()?;
        Some(
            problem_lines::decode_line(&reason)
                .context("the switch of encryption waits")
                .caused_by(Cause::Encryption),
        )
    }

    /// Waits until `network` has the encryption that it requires. Fails after [`ATTACH_TIMEOUT`].
    pub(crate) async fn wait_for_encryption(&self, network: &Name) -> Result<(), ApiError> {
        let mut intent = self.intent_changes();
        let ready = intent.wait_for(|intent| !intent.fields.awaits_encryption(network));
        if tokio::time::timeout(ATTACH_TIMEOUT, ready).await.is_ok() {
            return Ok(());
        }

        let message = format!("network {network} {}", self.tasks.describe_encryption_wait().message);
        Err(ApiError::new(Code::Conflict, message, "netctl status")
            .because("wrong_state")
            .about("network", network))
    }
}
