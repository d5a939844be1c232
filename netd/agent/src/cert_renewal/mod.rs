//! Keeps a node's certificate, trusted roots and gossip keys current.
//!
//! The intent states what the node must hold, so a missed update is noticed at the next check. A certificate with the
//! wrong root or role is renewed at once. Otherwise renewal happens at a random point of its life, to spread the load.
//! A node whose certificate is rejected exchanges it.

mod state_machine;
mod trade_in;

use std::{
    sync::Arc,
    time::{Instant, SystemTime},
};

use cluster::seal::GossipKey;
use model::{
    ids::NodeId,
    intent::{Intent, Role},
};
use netd_identity::{Credentials, Csr, Holding, IdentityError, Issued, NodeKey, Tls, Vault, fingerprint};
use netd_rpc::{LocalDispatcher, LocalManager};
use netd_sync::watch;
use netd_util::clock::since_epoch;
use state_machine::{RenewalAction, RenewalEvent, RenewalMachine, RenewalNow, WantedCertificate};

use crate::dispatcher_client::DispatcherClient;

pub use trade_in::{replace_expired, trade_in};

pub struct CredentialKeeper {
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
    /// Why renewal is failing, for the status.
    pub problem: watch::Sender<Option<String>>,
    /// A certificate obtained with a token.
    pub token_certificate: watch::Receiver<Option<Issued>>,
}

/// Summarises credentials for the node's report.
pub(crate) fn holding(c: &Credentials, tls: &Tls) -> Holding {
    Holding {
        roots: split_pem(&c.ca).map(|p| fingerprint(&p)).collect(),
        issuer: c.issuer.clone(),
        until: since_epoch(tls.not_after()).as_secs(),
        gossip: c.gossip.iter().map(|k| k.id).collect(),
    }
}

/// The certificates of a PEM one by one.
fn split_pem(all: &str) -> impl Iterator<Item = String> + '_ {
    const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
    all.split(BEGIN).skip(1).map(|p| format!("{BEGIN}{p}"))
}

/// Runs until it is dropped or one of its inputs closes. `use_keys` hands new keys to gossip.
pub async fn keep_credentials(mut c: CredentialKeeper, use_keys: impl Fn(&[GossipKey]) -> Result<(), String> + Send) {
    let (mut keys, mut connected) = (c.to_manager.keys(), c.to_manager.connected());
    let mut machine = RenewalMachine::new(&c.now(), rand::random());
    loop {
        if let Some(issued) = c.issued_for_token() {
            if let Err(e) = c.install(issued, "the node presented a join token") {
                c.report_problem(e.to_string());
            }
            machine.handle(&c.now(), RenewalEvent::Rejoined);
        }
        let intent = c.intent.borrow_and_update().clone();
        let gossip_keys = keys.borrow_and_update().clone();
        // An intent that was loaded from disk may be older than the credentials.
        let is_connected = *connected.borrow_and_update();
        let current = (is_connected || c.local_dispatcher().is_some()).then_some(&*intent);
        if let Err(e) = c.adopt(current, gossip_keys, &use_keys) {
            tracing::warn!("cannot store the new gossip keys or CA roots: {e}");
        }
        let mut next = Some(RenewalEvent::Check(WantedCertificate {
            role: current.and_then(|i| i.nodes.get(&c.me)).map(|n| n.role),
            issuer: current.map(|i| i.trust.issuer.clone()).filter(|i| !i.is_empty()),
        }));
        while let Some(event) = next.take() {
            for action in machine.handle(&c.now(), event) {
                match action {
                    RenewalAction::TradeIn => next = Some(c.trade_in(&intent).await),
                    RenewalAction::Renew(reason) => next = Some(c.renew(&intent, reason).await),
                    RenewalAction::ReportProblem(problem) => c.report_problem(problem),
                    RenewalAction::Wait(longest) => {
                        let woken = tokio::select! {
                            () = tokio::time::sleep(longest) => Ok(None),
                            () = c.tls.refused() => Ok(Some(RenewalEvent::Refused)),
                            r = c.intent.changed() => r.map(|()| None),
                            r = keys.changed() => r.map(|()| None),
                            r = connected.changed() => r.map(|()| None),
                            r = c.token_certificate.changed() => {
                                // The next cycle takes the certificate.
                                c.token_certificate.mark_changed();
                                r.map(|()| None)
                            }
                        };
                        let Ok(event) = woken else { return };
                        next = event;
                    }
                }
            }
        }
    }
}

impl CredentialKeeper {
    fn now(&self) -> RenewalNow {
        let (from, until) = self.tls.life();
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
        self.local_manager.borrow().as_ref().map(|l| l.dispatcher.clone())
    }

    fn issued_for_token(&mut self) -> Option<Issued> {
        let changed = self.token_certificate.has_changed().unwrap_or(false);
        changed.then(|| self.token_certificate.borrow_and_update().clone())?
    }

    fn report_problem(&self, problem: String) {
        tracing::warn!("{problem}");
        self.problem.send_replace(Some(problem));
    }

    /// Stores and uses new roots and gossip keys, which need no request.
    fn adopt(
        &mut self,
        intent: Option<&Intent>,
        keys: Vec<GossipKey>,
        use_keys: &impl Fn(&[GossipKey]) -> Result<(), String>,
    ) -> Result<(), IdentityError> {
        let mut new = self.credentials.clone();
        if let Some(intent) = intent.filter(|i| !i.trust.roots.is_empty()) {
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
                tracing::info!(roots = split_pem(&new.ca).count(), "the trusted roots have changed");
            }
            self.credentials = new;
        }
        let now = holding(&self.credentials, &self.tls);
        self.holding
            .send_if_modified(|h| std::mem::replace(h, now.clone()) != now);
        Ok(())
    }

    fn install(&mut self, issued: Issued, reason: &str) -> anyhow::Result<()> {
        let mut new = self.credentials.clone();
        new.take(issued);
        let in_use = new.save(&self.vault).and_then(|()| self.tls.replace(&new, &self.key));
        in_use.map_err(|e| anyhow::anyhow!("the new certificate cannot be used: {e}"))?;
        tracing::info!(role = ?new.role, "the certificate was renewed: {reason}");
        self.certified_role.send_replace(new.role);
        self.credentials = new;
        self.problem.send_replace(None);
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
            () = self.tls.refused() => return RenewalEvent::RenewalRefused,
        };
        match result.and_then(|issued| self.install(issued, reason)) {
            Ok(()) => RenewalEvent::Renewed,
            Err(e) => RenewalEvent::RenewalFailed(format!("{e:#}")),
        }
    }

    async fn request_certificate(&self, intent: &Intent) -> anyhow::Result<Issued> {
        let csr = self.key.csr("netd")?;
        let certify = async |local: Arc<dyn LocalDispatcher>| -> anyhow::Result<Issued> {
            let role = intent.nodes.get(&self.me).map_or(Role::Worker, |n| n.role);
            Ok(local.certify(Csr::parse(&csr)?, self.me, role).await?)
        };
        // No peer admits an expired manager, and all managers may have expired. Its own log is enough.
        if let Some(local) = self.local_dispatcher()
            && self.tls.not_after() <= SystemTime::now()
        {
            return certify(local).await;
        }
        match (self.to_manager.renew(csr.clone()).await, self.local_dispatcher()) {
            (Err(e), Some(local)) => certify(local).await.map_err(|_| e.into()),
            (result, _) => Ok(result?),
        }
    }
}
