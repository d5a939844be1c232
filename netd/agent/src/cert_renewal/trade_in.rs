//! Exchanges a certificate that peers refuse for a new one. The node proves its identity with its key.
//!
//! Ordinary renewal needs a valid certificate. For a *trade-in*, the node connects to a manager without one,
//! and sends the old certificate with a signature that is bound to this TLS session.

use std::{
    collections::BTreeSet,
    net::SocketAddr,
    time::{Duration, SystemTime},
};

use model::{
    ApiError,
    intent::{Intent, Role},
};
use netd_identity::{Credentials, IdentityError, Issued, NodeKey, Tls, Vault, channel_binding};
use netd_rpc::{
    HANDSHAKE_TIMEOUT, MAX_JOIN, frame,
    message::{JoinAnswer, Opening, ReturnRequest},
};
use rand::seq::SliceRandom;
use tokio::{net::TcpStream, time::timeout};

/// Longest wait for a manager while this node starts.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a manager may take; the external signer may be slow.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);

/// Exchanges an expired certificate first thing at startup, because peers will not sync with this node without one.
pub async fn replace_expired(credentials: &mut Credentials, intent: &Intent, key: &NodeKey, vault: &Vault, tls: &Tls) {
    if tls.not_after() > SystemTime::now() {
        return;
    }

    match timeout(STARTUP_TIMEOUT, at_any_manager(tls, key, credentials, intent)).await {
        Ok(Ok(issued)) => {
            credentials.install(issued);
            match credentials.save(vault).and_then(|()| tls.replace(credentials, key)) {
                Ok(()) => tracing::info!("the certificate had expired and was traded in for a new one"),
                Err(e) => tracing::warn!("the new certificate cannot be used: {e}"),
            }
        }
        Ok(Err(e)) => tracing::warn!("the certificate has expired, and no manager has replaced it yet: {e:#}"),
        Err(_) => tracing::warn!("the certificate has expired, and no manager answers yet"),
    }
}

/// Trades the certificate in at any manager that answers.
pub(super) async fn at_any_manager(
    tls: &Tls,
    key: &NodeKey,
    credentials: &Credentials,
    intent: &Intent,
) -> anyhow::Result<Issued> {
    let other_managers = intent
        .nodes
        .iter()
        .filter(|(id, node)| node.role == Role::Manager && **id != credentials.node);
    let from_intent = other_managers.filter_map(|(_, node)| node.rpc.as_ref()?.parse().ok());
    let from_join = credentials.managers.iter().filter_map(|address| address.parse().ok());
    let addresses: BTreeSet<SocketAddr> = from_intent.chain(from_join).collect();
    let mut addresses: Vec<SocketAddr> = addresses.into_iter().collect();
    addresses.shuffle(&mut rand::rng());

    let mut last_error = anyhow::anyhow!("no other manager's address is known");
    for addr in addresses {
        match trade_in(tls, addr, key, credentials).await {
            Ok(issued) => return Ok(issued),
            Err(e) => last_error = e.context(addr.to_string()),
        }
    }
    Err(last_error)
}

/// Trades the certificate in at one manager.
pub async fn trade_in(tls: &Tls, addr: SocketAddr, key: &NodeKey, old: &Credentials) -> anyhow::Result<Issued> {
    let connect = async {
        let tcp = TcpStream::connect(addr).await?;
        tcp.set_nodelay(true)?;
        tls.connect_anonymously(tcp).await
    };
    let (mut stream, manager) = timeout(HANDSHAKE_TIMEOUT, connect).await??;
    if manager.role != Role::Manager || manager.cluster != old.cluster {
        anyhow::bail!(IdentityError::NotOurs("it is not a manager of this cluster"));
    }

    let request = Opening::Return(ReturnRequest {
        certificate: old.certificate.clone(),
        csr: key.csr("netd")?,
        proof: key.sign(&channel_binding(stream.get_ref().1)?)?,
    });
    let exchange = async {
        frame::write(&mut stream, &request).await?;
        frame::read::<Result<JoinAnswer, ApiError>>(&mut stream, MAX_JOIN).await
    };
    let answer = timeout(ANSWER_TIMEOUT, exchange).await??;
    let answer = answer.map_err(|e| anyhow::anyhow!(model::hint::inline(&e.message, &e.hint)))?;

    if answer.cluster != old.cluster || answer.node != old.node {
        anyhow::bail!(IdentityError::NotOurs("its reply names another node or cluster"));
    }
    Ok(answer.issued)
}
