//! Gives the daemon access to this node's key and certificate, and to the state of their renewal.
//!
//! The renewal itself runs in [`cert_renewal`], and publishes its results through the channels here.

use std::sync::Arc;

use model::{
    intent::Role,
    problem::{Cause, Problem},
};
use netd_identity::{Credentials, Holding, Issued, NodeKey, Tls, Vault};
use netd_rpc::LocalManager;
use netd_support::{problems::Reporter, sync::watch};

use crate::{
    cert_renewal::{self, CredentialRenewer},
    dispatcher_client::DispatcherClient,
    local_view::LocalView,
};

/// The readers' side of [`CredentialRenewer`], which alone changes the credentials.
pub struct NodeCredentials {
    tls: Arc<Tls>,
    key: Arc<NodeKey>,
    holding: watch::Sender<Holding>,
    certified_role: watch::Sender<Role>,
    renewal_failure: Arc<Reporter>,
    /// A certificate obtained with a token, waiting to be installed.
    token_certificate: watch::Sender<Option<Issued>>,
    vault: Arc<Vault>,
}

impl NodeCredentials {
    pub(crate) fn new(credentials: &Credentials, tls: Arc<Tls>, key: Arc<NodeKey>, vault: Arc<Vault>) -> Self {
        NodeCredentials {
            holding: watch::Sender::new(cert_renewal::holding(credentials, &tls)),
            certified_role: watch::Sender::new(credentials.role),
            renewal_failure: Arc::new(Reporter::new(Cause::Certificate)),
            token_certificate: watch::Sender::new(None),
            tls,
            key,
            vault,
        }
    }

    pub fn tls(&self) -> &Arc<Tls> {
        &self.tls
    }

    pub fn key(&self) -> &NodeKey {
        &self.key
    }

    /// The store that keeps the credentials on disk.
    pub fn vault(&self) -> &Arc<Vault> {
        &self.vault
    }

    /// Subscribes to a summary of the certificates and keys that this node holds.
    pub fn holding_changes(&self) -> watch::Receiver<Holding> {
        self.holding.subscribe()
    }

    /// Subscribes to the role in this node's certificate.
    pub fn role_changes(&self) -> watch::Receiver<Role> {
        self.certified_role.subscribe()
    }

    /// Why certificate renewal is failing, if it is.
    pub fn renewal_problem(&self) -> Option<Problem> {
        self.renewal_failure.get()
    }

    /// Withdraws that problem, once renewal has stopped.
    pub fn forget_renewal_problem(&self) {
        self.renewal_failure.clear();
    }

    /// Queues a certificate that was obtained with a token. [`Self::holding_changes`] shows when it is in use.
    pub fn install(&self, issued: Issued) {
        self.token_certificate.send_replace(Some(issued));
    }

    /// Creates the state of the renewal task, connected to these channels.
    pub(crate) fn renewer(
        &self,
        credentials: Credentials,
        view: &LocalView,
        to_manager: DispatcherClient,
        local_manager: watch::Receiver<Option<LocalManager>>,
    ) -> CredentialRenewer {
        CredentialRenewer {
            credentials,
            me: view.me(),
            to_manager,
            vault: self.vault.clone(),
            key: self.key.clone(),
            tls: self.tls.clone(),
            intent: view.intent_changes(),
            local_manager,
            holding: self.holding.clone(),
            certified_role: self.certified_role.clone(),
            failure: self.renewal_failure.clone(),
            token_certificate: self.token_certificate.subscribe(),
        }
    }
}
