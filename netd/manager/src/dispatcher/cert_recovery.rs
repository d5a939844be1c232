//! Reissues a certificate that has expired, or whose CA or role has changed.
//!
//! The node connects without a certificate, and verifies the manager against its own roots or their cross-certificates.
//! It presents its old certificate and signs the connection's TLS binding. The manager looks the key up in the log, so
//! a removed node is refused.

use std::{
    net::IpAddr,
    sync::Mutex,
    time::{Duration, Instant, SystemTime},
};

use model::{
    error::{ApiError, Code},
    intent::Role,
};
use netd_identity::{Csr, IdentityError, TokenLimiter, verify_ignoring_expiry};
use netd_rpc::message::{JoinAnswer, ReturnRequest};
use netd_util::IgnorePoison;
use ring::signature::{ED25519, UnparsedPublicKey};

use super::Dispatcher;

/// How long after expiry a certificate can still be exchanged.
const MAX_TIME_EXPIRED: Duration = Duration::from_secs(365 * 24 * 3600);

impl Dispatcher {
    /// Verifies an old certificate and issues its replacement.
    pub(super) async fn reissue_certificate(
        &self,
        request: ReturnRequest,
        tls_binding: &[u8],
        from: IpAddr,
        limiter: &Mutex<TokenLimiter>,
    ) -> Result<JoinAnswer, ApiError> {
        let limiter = || limiter.lock().ignore_poison();
        if !limiter().allows_attempt(Instant::now(), from) {
            return Err(ApiError::new(
                Code::Unavailable,
                "too many wrong tokens or certificates came from that address",
                "again in a minute",
            ));
        }

        let admitted = self.verify_request(&request, tls_binding);
        let (csr, node, role) = match admitted {
            Ok(verified) => verified,
            Err(e) => {
                limiter().record_failure(Instant::now(), from);
                let mut refusal = ApiError::from(e);
                refusal.code = Code::Forbidden;
                return Err(refusal);
            }
        };

        let issued = self.backend.certify(csr, node, role).await?;
        let intent = self.backend.intent().borrow().clone();
        let managers = intent.nodes.values().filter(|n| n.role == Role::Manager);
        tracing::info!(%node, %from, ?role, "a node returned with a certificate that was no longer valid");
        Ok(JoinAnswer {
            cluster: intent.cluster.clone(),
            node,
            issued,
            managers: managers.filter_map(|n| n.rpc.clone()).collect(),
            gossip: Vec::new(),
            seen: from,
        })
    }

    /// Checks that the client owns the key of a current member, and an old certificate of this cluster for that key.
    /// Returns the certificate request with the member's id and present role.
    fn verify_request(
        &self,
        request: &ReturnRequest,
        tls_binding: &[u8],
    ) -> Result<(Csr, model::ids::NodeId, Role), IdentityError> {
        let csr = Csr::parse(&request.csr)?;
        UnparsedPublicKey::new(&ED25519, csr.key())
            .verify(tls_binding, &request.proof)
            .map_err(|_| IdentityError::NotOurs("it does not prove that it has its key"))?;

        let secrets = self.backend.secrets().map_err(|_| IdentityError::Locked)?;
        let old = verify_ignoring_expiry(&request.certificate, secrets.ca.known())?;
        if old.key != csr.key() {
            return Err(IdentityError::NotOurs("its certificate is for another key"));
        }

        let intent = self.backend.intent().borrow().clone();
        if old.cluster != intent.cluster {
            return Err(IdentityError::NotOurs("its certificate names another cluster"));
        }
        let node = intent.nodes.get(&old.node).ok_or(IdentityError::NotMember(old.node))?;
        if node.key != csr.key() {
            return Err(IdentityError::NotOurs("its key is not the one it joined with"));
        }

        let expired_for = SystemTime::now().duration_since(old.until).unwrap_or_default();
        if expired_for > MAX_TIME_EXPIRED {
            return Err(IdentityError::TooOld(expired_for.as_secs() / 86_400));
        }
        Ok((csr, old.node, node.role))
    }
}
