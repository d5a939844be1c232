//! `cluster join`: this node enters an existing cluster.

use std::{net::SocketAddr, sync::Arc};

use cluster::{nat, view};
use futures_util::StreamExt;
use model::{
    ApiError, Code, Intent,
    api::{ClusterJoin, ClusterJoinAnswer, ClusterJoined},
};
use netd_agent::{
    address::AddressFlags,
    join_client::{self, JoinError, JoinOffer, Joined},
};
use netd_identity::{Credentials, JoinToken, NodeKey};
use netd_rpc::NodeAddresses;

use crate::{Daemon, discover, reachability, resolve};

/// Refuses a node address inside an overlay network. Members would treat it as a task's address and never reach the
/// node. Also refuses a floating address.
pub(crate) fn ensure_outside_networks(intent: &Intent, now: &NodeAddresses) -> Result<(), ApiError> {
    let floats = |address: &std::net::IpAddr| intent.fields.cluster.addresses.contains_key(address);
    if let Some(address) = [now.advertise, now.data_path].into_iter().find(floats) {
        let message = format!("{address} is an address of the cluster, which moves between nodes");
        let error = ApiError::new(
            Code::Conflict,
            message,
            "use an address that belongs to this host alone",
        );
        return Err(error.because("in_use").about("address", address));
    }
    let all = [now.advertise, now.data_path, now.source];
    let Some((address, (name, subnet))) = all.into_iter().find_map(|a| Some((a, view::inside(intent, a)?))) else {
        return Ok(());
    };
    Err(ApiError::new(
        Code::Conflict,
        format!(
            "this host's address {address} lies inside the cluster's network {name} ({subnet}), whose addresses are reserved for tasks: members would not reach this host"
        ),
        "--advertise-addr with an address outside of the cluster's networks (on a member: netctl network ls)",
    ).because("in_use").about("address", address))
}

pub(crate) fn ensure_not_loopback(now: &NodeAddresses) -> Result<(), ApiError> {
    let Some(loopback) = now.loopback() else {
        return Ok(());
    };
    Err(ApiError::new(
        Code::Invalid,
        format!("other nodes cannot reach this one at {loopback}, which suits only a cluster of one node"),
        "give an address or a device that the other nodes reach",
    ))
}

/// Users paste the command that a manager on a loopback address prints.
fn explain_failure(to: SocketAddr, error: JoinError) -> ApiError {
    match error {
        JoinError::Connect { .. } if to.ip().is_loopback() => ApiError::new(
            Code::Unavailable,
            format!(
                "no manager at {to}, which is this host itself: a cluster that advertises a loopback address has one node"
            ),
            "on the manager, with an address that this host reaches: netctl cluster advertise ADDR",
        ),
        error => error.into(),
    }
}

impl Daemon {
    /// Joins through the given manager, or through the first discovered one that admits this node.
    pub async fn join(self: &Arc<Self>, req: ClusterJoin, behind_nat: bool) -> Result<ClusterJoined, ApiError> {
        let _guard = self.membership_lock.lock().await;
        self.ensure_no_cluster()?;
        self.ensure_host_usable().await?;
        let behind_nat = behind_nat || self.config.cluster.behind_nat;
        let token = req.token.parse()?;
        let port = self.config.cluster.listen.port();
        let named = match (&req.discover, req.addr.as_str()) {
            (None, addr) if !addr.is_empty() => vec![addr.to_owned()],
            (Some(url), "") => discover::find(url, &self.discover_context()).await?,
            _ => {
                return Err(ApiError::new(
                    Code::Invalid,
                    "a manager's address or a URL to discover one is needed, not both",
                    "netctl cluster join TOKEN 192.0.2.1:2377\nnetctl cluster join TOKEN --discover URL",
                ));
            }
        };
        let all = resolve::resolve(&named, port).await?;
        if let [one] = all.as_slice() {
            return self.join_at(&req, &token, *one, behind_nat).await;
        }
        let mut probes = resolve::probe(all);
        let mut why = Vec::new();
        while let Some((addr, reached)) = probes.next().await {
            let tried = match reached {
                Ok(()) => self
                    .join_at(&req, &token, addr, behind_nat)
                    .await
                    .map_err(|e| e.message),
                Err(e) => Err(e),
            };
            match tried {
                Ok(joined) => return Ok(joined),
                Err(e) => why.push(format!("{addr}: {e}")),
            }
        }
        Err(resolve::not_admitted_error(&why))
    }

    async fn join_at(
        self: &Arc<Self>,
        req: &ClusterJoin,
        token: &JoinToken,
        to: SocketAddr,
        behind_nat: bool,
    ) -> Result<ClusterJoined, ApiError> {
        let flags = AddressFlags {
            advertise: req.advertise_addr.as_deref(),
            listen: req.listen_addr.as_deref(),
            data_path: req.data_path_addr.as_deref(),
            gossip_port: req.gossip_port,
            announce: req.announce.as_deref(),
            discover: req.discover.as_deref(),
            toward: Some(to.ip()),
        };
        let (mut addressing, now) = self.choose_addresses(flags).await?;
        ensure_not_loopback(&now)?;
        let config = addressing.effective(&self.config);
        self.ensure_ports_free(None, &config, None).await?;
        let key = NodeKey::load_or_create(&self.vault)?;
        let offer = JoinOffer {
            hostname: &self.hostname,
            rpc: now.rpc,
            availability: req.availability,
            behind_nat,
        };
        let Joined {
            credentials,
            intent,
            gossip,
            seen,
        } = join_client::join(token, to, &key, &offer)
            .await
            .map_err(|e| explain_failure(to, e))?;
        addressing.seeds = gossip;
        let port = intent.settings.data_path_port;
        let entered = async {
            if behind_nat {
                nat::check_join(&intent.fields, &self.hostname, credentials.role)?;
            }
            self.ensure_ports_free(None, &config, Some(port)).await?;
            ensure_outside_networks(&intent, &now)?;
            if intent.fields.cluster.encryption_phase.receives_encrypted() {
                netd_agent::encryption::check_host(&self.hostname).await?;
            }
            addressing.save(&self.config)?;
            let c = self.start_member(credentials.clone(), None, Some(intent)).await?;
            self.save_credentials(&credentials)?;
            if behind_nat {
                reachability::wait_for_tunnel(&c, to.ip()).await?;
            }
            Ok::<_, ApiError>(c)
        };
        let c = match entered.await {
            Ok(c) => c,
            Err(e) => {
                self.deregister(&credentials, &key).await;
                self.roll_back_entry().await;
                return Err(e);
            }
        };
        c.wait_for_first_intent().await?;
        let warning = if behind_nat {
            None
        } else {
            reachability::undeclared_nat(&c, seen).await
        };
        if let Some(warning) = &warning {
            tracing::warn!("{warning}");
        }
        let member = ClusterJoinAnswer {
            cluster: credentials.cluster,
            node: credentials.node,
            role: credentials.role,
        };
        Ok(ClusterJoined { member, warning })
    }

    /// Asks the managers to remove this node again after a failed join.
    async fn deregister(&self, credentials: &Credentials, key: &NodeKey) {
        if let Some(c) = self.cluster_now() {
            if let Err(e) = c.announce_leave().await {
                tracing::warn!("cannot undo the join: {e}; hint: on a manager: netctl node rm {}", c.me);
            }
            return;
        }
        if let Err(e) = join_client::leave(credentials, key).await {
            tracing::warn!(
                "cannot undo the join: {}; hint: on a manager: netctl node rm {}",
                e.message,
                credentials.node
            );
        }
    }
}
