//! `cluster renew`: this node gets a new certificate with a token.

use std::time::Duration;

use model::{ApiError, Code, api::ClusterRenew, intent::Availability};
use netd_agent::join_client::{self, JoinOffer};
use netd_identity::{Credentials, Issued, PeerId};
use netd_util::clock::since_epoch;
use tokio::time::timeout;

use crate::{Daemon, member::ClusterMember, resolve};

/// Longest wait for a new certificate to be installed.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(5);

impl Daemon {
    /// Gets a new certificate with a token, when the old certificate or its CA is too old for normal renewal. Keeps all
    /// other state.
    pub async fn renew(&self, req: ClusterRenew) -> Result<(), ApiError> {
        let _guard = self.membership_lock.lock().await;
        let c = self.cluster()?;
        let token = req.token.parse()?;
        let all = resolve::resolve(&[req.addr], self.config.cluster.listen.port()).await?;
        let to = *all.first().ok_or_else(|| resolve::not_admitted_error(&[]))?;
        let offer = JoinOffer {
            hostname: &self.hostname,
            rpc: c.rpc_addr(),
            behind_nat: false,
            availability: Availability::default(),
        };
        let (new, ..) = join_client::request_certificate(&token, to, c.credentials().key(), &offer).await?;
        c.install_credentials(new).await
    }
}

impl ClusterMember {
    /// Installs newly issued credentials for this node.
    async fn install_credentials(&self, new: Credentials) -> Result<(), ApiError> {
        let old = Credentials::load(self.credentials().vault())?
            .ok_or_else(|| ApiError::internal("this node's credentials", "they are missing"))?;
        if (&new.cluster, new.node) != (&old.cluster, old.node) {
            return Err(ApiError::new(
                Code::Conflict,
                format!(
                    "the manager knows this node's key as {} of cluster {}, here it is {} of {}",
                    new.node, new.cluster, old.node, old.cluster
                ),
                "a manager of this node's cluster; if the node was removed: netctl cluster leave --force, then join",
            )
            .because("wrong_state")
            .about("node", "self"));
        }
        let until = PeerId::of_pem(&new.certificate)?.until;
        let until = since_epoch(until).as_secs();
        self.credentials().install(Issued {
            certificate: new.certificate,
            ca: new.ca,
            issuer: new.issuer,
            role: new.role,
        });
        let mut holding = self.credentials().holding_changes();
        let installed = timeout(INSTALL_TIMEOUT, holding.wait_for(|h| h.until == until)).await;
        match installed {
            Ok(Ok(_)) => Ok(()),
            _ => Err(ApiError::internal(
                "the new certificate",
                "it was not accepted; the log says why",
            )),
        }
    }
}
