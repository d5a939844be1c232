//! Keeps a node's certificate, trusted roots and gossip keys current.
//!
//! The *intent*, the cluster state that the managers replicate, states what the node must hold. So a missed
//! update is noticed at the next check. A certificate with the wrong root or role is renewed at once.
//! Otherwise renewal happens at a random point of its life, to spread the load. A node whose certificate is
//! rejected exchanges it, which is called a *trade-in*.
//!
//! `state_machine` decides what is due, and [`keep_credentials`] does the I/O.

mod state_machine;
mod trade_in;

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use model::{
    ids::NodeId,
    intent::{Intent, Role},
};
use netd_gossip::seal::GossipKey;
use netd_identity::{Credentials, Csr, Holding, IdentityError, Issued, NodeKey, Tls, Vault, fingerprints};
use netd_rpc::{LocalDispatcher, LocalManager};
use netd_support::{problems::Reporter, sync::watch};
use netd_util::clock::since_epoch;
use state_machine::{RenewalAction, RenewalEvent, RenewalMachine, RenewalNow, WantedCertificate};

use crate::{dispatcher_client::DispatcherClient, gossip::GossipError};

pub use trade_in::{replace_expired, trade_in};

/// The state and the channels that [`keep_credentials`] works with.
pub struct CredentialRenewer {
    /// The credentials in use.
    pub credentials: Credentials,
    pub me: NodeId,
    pub to_manager: DispatcherClient,
    pub vault: Arc<Vault>,
    pub key: Arc<NodeKey>,
    pub tls: Arc<Tls>,
    pub intent: watch::Receiver<Arc<Intent>>,
    /// The local manager, if any. It can certify itself from its own log when all others are down or expired.
    pub local_manager: watch::Receiver<Option<LocalManager>>,
    /// Publishes the current credentials for the node's report.
    pub holding: watch::Sender<Holding>,
    /// The role in the current certificate.
    pub certified_role: watch::Sender<Role>,
    /// Reports why renewal is failing.
    pub failure: Arc<Reporter>,
    /// A certificate obtained with a token.
    pub token_certificate: watch::Receiver<Option<Issued>>,
}

/// Summarises credentials for the node's report.
pub(crate) fn holding(credentials: &Credentials, tls: &Tls) -> Holding {
    Holding {
        roots: fingerprints(&credentials.ca).collect(),
        issuer: credentials.issuer.clone(),
        until: since_epoch(tls.not_after()).as_secs(),
        gossip: credentials.gossip.iter().map(|key| key.id).collect(),
    }
}

/// Runs until it is dropped or one of its inputs closes. `use_keys` hands new keys to gossip.
pub async fn keep_credentials(
    mut renewer: CredentialRenewer,
    use_keys: impl Fn(&[GossipKey]) -> Result<(), GossipError> + Send,
) {
    let mut keys = renewer.to_manager.keys();
    let mut connected = renewer.to_manager.connected();
    let mut machine = RenewalMachine::new(&renewer.now(), rand::random());
    loop {
        if let Some(issued) = renewer.take_token_certificate() {
            if let Err(e) = renewer.install(issued, "the node presented a join token") {
                renewer.report_problem(e.to_string());
            }
            machine.handle(&renewer.now(), RenewalEvent::Rejoined);
        }

        let intent = renewer.intent.borrow_and_update().clone();
        let gossip_keys = keys.borrow_and_update().clone();
        // An intent that was loaded from disk may be older than the credentials.
        let is_current = *connected.borrow_and_update() || renewer.local_dispatcher().is_some();
        let current_intent = is_current.then_some(&*intent);
        if let Err(e) = renewer.adopt_roots_and_keys(current_intent, gossip_keys, &use_keys) {
            tracing::warn!("cannot store the new gossip keys or CA roots: {e}");
        }

        let wanted = current_intent.map(|intent| renewer.wanted_certificate(intent));
        let mut next = Some(RenewalEvent::Check(wanted.unwrap_or_default()));
        while let Some(event) = next.take() {
            for action in machine.handle(&renewer.now(), event) {
                match action {
                    RenewalAction::TradeIn => next = Some(renewer.trade_in(&intent).await),
                    RenewalAction::Renew(reason) => next = Some(renewer.renew(&intent, reason).await),
                    RenewalAction::ReportProblem(problem) => renewer.report_problem(problem),
                    RenewalAction::Wait(timeout) => {
                        let Ok(event) = renewer.wait_for_input(timeout, &mut keys, &mut connected).await else {
                            return;
                        };
                        next = event;
                    }
                }
            }
        }
    }
}

impl CredentialRenewer {
    /// Waits for a refusal, a changed input or the timeout. Only a refusal is an event. Fails if an input closes.
    async fn wait_for_input(
        &mut self,
        timeout: Duration,
        keys: &mut watch::Receiver<Vec<GossipKey>>,
        connected: &mut watch::Receiver<bool>,
    ) -> Result<Option<RenewalEvent>, watch::error::RecvError> {
        tokio::select! {
            () = tokio::time::sleep(timeout) => {}
            () = self.tls.wait_for_rejection() => return Ok(Some(RenewalEvent::Refused)),
            changed = self.intent.changed() => changed?,
            changed = keys.changed() => changed?,
            changed = connected.changed() => changed?,
            changed = self.token_certificate.changed() => {
                // The next cycle takes the certificate.
                self.token_certificate.mark_changed();
                changed?;
            }
        }
        Ok(None)
    }

    fn wanted_certificate(&self, intent: &Intent) -> WantedCertificate {
        WantedCertificate {
            role: intent.nodes.get(&self.me).map(|node| node.role),
            issuer: Some(intent.trust.issuer.clone()).filter(|issuer| !issuer.is_empty()),
        }
    }

    fn now(&self) -> RenewalNow {
        let (from, until) = self.tls.validity();
        RenewalNow {
            time: Instant::now(),
            wall: SystemTime::now(),
            life: from..until,
            role: self.credentials.role,
            issuer: self.credentials.issuer.clone(),
            runs_manager: self.local_dispatcher().is_some(),
        }
    }

    fn local_dispatcher(&self) -> Option<Arc<dyn LocalDispatcher>> {
        self.local_manager
            .borrow()
            .as_ref()
            .map(|manager| manager.dispatcher.clone())
    }

    /// Returns the certificate that a join token has obtained, if it is new since the last call.
    fn take_token_certificate(&mut self) -> Option<Issued> {
        if !self.token_certificate.has_changed().unwrap_or(false) {
            return None;
        }
        self.token_certificate.borrow_and_update().clone()
    }

    fn report_problem(&self, message: String) {
        self.failure.set(Some(message.into()));
    }

    /// Stores and uses new roots and gossip keys, which need no request.
    fn adopt_roots_and_keys(
        &mut self,
        intent: Option<&Intent>,
        keys: Vec<GossipKey>,
        use_keys: &impl Fn(&[GossipKey]) -> Result<(), GossipError>,
    ) -> Result<(), IdentityError> {
        let mut new = self.credentials.clone();
        if let Some(intent) = intent.filter(|intent| !intent.trust.roots.is_empty()) {
            new.ca = intent.trust.roots.concat();
        }
        if !keys.is_empty() && keys != new.gossip {
            match use_keys(&keys) {
                Ok(()) => new.gossip = keys,
                Err(e) => tracing::error!("the new gossip keys cannot be used: {e}"),
            }
        }

        if new != self.credentials {
            // Save first: everything that the node reports must survive a crash.
            new.save(&self.vault)?;
            if new.ca != self.credentials.ca {
                self.tls.replace(&new, &self.key)?;
                tracing::info!(roots = fingerprints(&new.ca).count(), "the trusted roots have changed");
            }
            self.credentials = new;
        }

        let summary = holding(&self.credentials, &self.tls);
        self.holding
            .send_if_modified(|published| std::mem::replace(published, summary.clone()) != summary);
        Ok(())
    }

    /// Saves a new certificate, and starts to use it.
    fn install(&mut self, issued: Issued, reason: &str) -> anyhow::Result<()> {
        let mut new = self.credentials.clone();
        new.install(issued);
        let in_use = new.save(&self.vault).and_then(|()| self.tls.replace(&new, &self.key));
        in_use.map_err(|e| anyhow::anyhow!("the new certificate cannot be used: {e}"))?;

        tracing::info!(role = ?new.role, "the certificate was renewed: {reason}");
        self.certified_role.send_replace(new.role);
        self.credentials = new;
        self.failure.clear();
        Ok(())
    }

    async fn trade_in(&mut self, intent: &Intent) -> RenewalEvent {
        match trade_in::at_any_manager(&self.tls, &self.key, &self.credentials, intent).await {
            Ok(issued) => {
                if let Err(e) = self.install(issued, "exchanged for a new one") {
                    self.report_problem(e.to_string());
                }
                RenewalEvent::TradedIn
            }
            Err(e) => RenewalEvent::TradeInFailed(format!("{e:#}")),
        }
    }

    async fn renew(&mut self, intent: &Intent, reason: &str) -> RenewalEvent {
        let result = tokio::select! {
            result = self.request_certificate(intent) => result,
            () = self.tls.wait_for_rejection() => return RenewalEvent::RenewalRefused,
        };
        match result.and_then(|issued| self.install(issued, reason)) {
            Ok(()) => RenewalEvent::Renewed,
            Err(e) => RenewalEvent::RenewalFailed(format!("{e:#}")),
        }
    }

    /// Requests a certificate through the stream to the managers, and falls back to the local manager.
    async fn request_certificate(&self, intent: &Intent) -> anyhow::Result<Issued> {
        let csr = self.key.csr("netd")?;
        let certify = async |local: Arc<dyn LocalDispatcher>| -> anyhow::Result<Issued> {
            let role = intent.nodes.get(&self.me).map_or(Role::Worker, |node| node.role);
            Ok(local.certify(Csr::parse(&csr)?, self.me, role).await?)
        };

        // No peer admits an expired manager, and all managers may have expired. So it certifies itself.
        if let Some(local) = self.local_dispatcher()
            && self.tls.not_after() <= SystemTime::now()
        {
            return certify(local).await;
        }

        match (self.to_manager.renew(csr.clone()).await, self.local_dispatcher()) {
            // If the local manager fails too, the first error is the one to report.
            (Err(e), Some(local)) => certify(local).await.map_err(|_| e.into()),
            (result, _) => Ok(result?),
        }
    }
}
