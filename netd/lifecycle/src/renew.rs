//! Implements `netctl cluster renew`, which gets this node a new certificate with a join token.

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
    pub async fn renew(&self, request: ClusterRenew) -> Result<(), ApiError> {
        let _guard = self.membership_lock.lock().await;
        let member = self.cluster()?;
        let token = request.token.parse()?;
        let addresses = resolve::resolve(&[request.addr], self.config.cluster.listen.port()).await?;
        let manager = *addresses.first().ok_or_else(|| resolve::not_admitted_error(&[]))?;

        let offer = JoinOffer {
            hostname: &self.hostname,
            rpc: member.rpc_addr(),
            behind_nat: false,
            availability: Availability::default(),
        };
        let (new, ..) = join_client::request_certificate(&token, manager, member.credentials().key(), &offer).await?;
        member.install_credentials(new).await
    }
}

impl ClusterMember {
    /// Installs newly issued credentials, and waits until they are in use. Refuses those of another node or cluster.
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

        // The installation is asynchronous. The expiry time identifies the new certificate.
        let mut certificate_changes = self.credentials().holding_changes();
        let installed = timeout(
            INSTALL_TIMEOUT,
            certificate_changes.wait_for(|current| current.until == until),
        )
        .await;
        match installed {
            Ok(Ok(_)) => Ok(()),
            _ => Err(ApiError::internal(
                "the new certificate",
                "it was not accepted; the log says why",
            )),
        }
    }
}
