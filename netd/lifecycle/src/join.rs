//! Implements `netctl cluster join`, which enters an existing cluster with a token.
//!
//! A manager registers the node and issues its certificate first, since some checks need the cluster's settings. If a
//! later step fails, the node asks the managers to remove it again and wipes its state.

use std::{net::SocketAddr, path::PathBuf, sync::Arc};

use cluster::{encryption, nat, outside_peers, view};
use futures_util::StreamExt;
use model::{
    ApiError, Code, Intent,
    api::{ClusterJoin, ClusterJoinAnswer, ClusterJoined},
    problem::Problem,
};
use netd_agent::{
    address::AddressFlags,
    join_client::{self, JoinError, JoinOffer, Joined},
};
use netd_identity::{Credentials, JoinToken, NodeKey};
use netd_rpc::NodeAddresses;
use netd_util::shell::Word;

use crate::{Daemon, discover, entry::ExtraPorts, member::MemberStart, reachability, resolve};

/// The most addresses that the warning of a join names.
const MAX_NAMED_PEERS: usize = 4;

/// Refuses a node address inside an overlay network. Members would treat it as a task's address and never reach the
/// node. Also refuses a floating address.
pub(crate) fn ensure_outside_networks(intent: &Intent, addresses: &NodeAddresses) -> Result<(), ApiError> {
    let is_floating = |address: &std::net::IpAddr| intent.fields.cluster.addresses.contains_key(address);
    if let Some(address) = [addresses.advertise, addresses.data_path].into_iter().find(is_floating) {
        let message = format!("{address} is an address of the cluster, which moves between nodes");
        let error = ApiError::new(
            Code::Conflict,
            message,
            "use an address that belongs to this host alone",
        );
        return Err(error.because("in_use").about("address", address));
    }

    let all = [addresses.advertise, addresses.data_path, addresses.source];
    let Some((address, (name, subnet))) = all
        .into_iter()
        .find_map(|address| Some((address, view::overlay_containing(intent, address)?)))
    else {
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

/// Refuses a join that would cut this host off from a machine on which it relies, such as its administrator's.
///
/// Returns a warning if such a machine lies in a network, at an address that is not given out yet.
async fn check_peers(intent: &Intent, resolv_conf: PathBuf) -> Result<Option<Problem>, ApiError> {
    let peers = netd_support::sync::spawn_blocking(move || netd_agent::host_peers::current_peers(&resolv_conf))
        .await
        .map_err(|e| ApiError::internal("peers of this host", e))?;

    let mut at_risk = Vec::new();
    let mut first_remedy = None;
    for (peer, role) in peers {
        let Some((name, subnet)) = view::overlay_containing(intent, peer) else {
            continue;
        };
        let remedy = outside_peers::collision_remedy(name);
        if outside_peers::is_given_out(intent, peer) {
            let message = format!(
                "this host would lose {peer}, {role}: the cluster has given that address out in its network {name} ({subnet})"
            );
            let hint = format!("stop using {peer} on this host, or {remedy}");
            return Err(ApiError::new(Code::Conflict, message, hint)
                .because("in_use")
                .about("address", peer));
        }
        at_risk.push(format!("{peer} ({role}, in the network {name})"));
        first_remedy.get_or_insert(remedy);
    }

    Ok(first_remedy.map(|remedy| {
        let peers = netd_util::text::list_at_most(at_risk, MAX_NAMED_PEERS);
        let message = format!(
            "this host talks to {peers}, and will lose it if a user asks for that address, or no other one is free"
        );
        Problem::new(message, remedy)
    }))
}

/// Refuses a loopback address, which other nodes cannot reach.
pub(crate) fn ensure_not_loopback(addresses: &NodeAddresses) -> Result<(), ApiError> {
    let Some(loopback) = addresses.loopback() else {
        return Ok(());
    };
    Err(ApiError::new(
        Code::Invalid,
        format!("other nodes cannot reach this one at {loopback}, which suits only a cluster of one node"),
        "give an address or a device that the other nodes reach",
    ))
}

/// Converts the error of a join. A loopback address gets its own advice, because users paste the join command that a
/// manager on such an address prints.
fn explain_failure(manager: SocketAddr, error: JoinError) -> ApiError {
    match error {
        JoinError::Connect { .. } if manager.ip().is_loopback() => ApiError::new(
            Code::Unavailable,
            format!(
                "no manager at {manager}, which is this host itself: a cluster that advertises a loopback address has one node"
            ),
            "on the manager, with an address that this host reaches: netctl cluster advertise ADDR",
        ),
        error => error.into(),
    }
}

impl Daemon {
    /// Joins through the given manager, or through the first discovered one that admits this node.
    pub async fn join(self: &Arc<Self>, request: ClusterJoin, behind_nat: bool) -> Result<ClusterJoined, ApiError> {
        let _guard = self.membership_lock.lock().await;
        self.ensure_no_cluster()?;
        self.ensure_host_usable().await?;

        let behind_nat = behind_nat || self.config.cluster.behind_nat;
        let token = request.token.parse()?;
        let port = self.config.cluster.listen.port();
        let named = match (&request.discover, request.addr.as_str()) {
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

        let managers = resolve::resolve(&named, port).await?;
        // With a single manager, its error keeps its code and hint. Those of several are merged into one message.
        if let [only] = managers.as_slice() {
            return self.join_at(&request, &token, *only, behind_nat).await;
        }

        let mut probes = resolve::probe(managers);
        let mut failures = Vec::new();
        while let Some((addr, reached)) = probes.next().await {
            let result = match reached {
                Ok(()) => self
                    .join_at(&request, &token, addr, behind_nat)
                    .await
                    .map_err(|e| e.message),
                Err(e) => Err(e.to_string()),
            };
            match result {
                Ok(joined) => return Ok(joined),
                Err(e) => failures.push(format!("{addr}: {e}")),
            }
        }
        Err(resolve::not_admitted_error(&failures))
    }

    /// Joins through one manager.
    async fn join_at(
        self: &Arc<Self>,
        request: &ClusterJoin,
        token: &JoinToken,
        manager: SocketAddr,
        behind_nat: bool,
    ) -> Result<ClusterJoined, ApiError> {
        let flags = AddressFlags {
            advertise: request.advertise_addr.as_deref(),
            listen: request.listen_addr.as_deref(),
            data_path: request.data_path_addr.as_deref(),
            gossip_port: request.gossip_port,
            announce: request.announce.as_deref(),
            discover: request.discover.as_deref(),
            toward: Some(manager.ip()),
        };
        let (mut addressing, addresses) = self.choose_addresses(flags).await?;
        ensure_not_loopback(&addresses)?;
        let config = addressing.effective(&self.config);
        // The tunnel's port is a setting of the cluster, so it can be checked only after the join.
        self.ensure_ports_free(&config, ExtraPorts { rpc: None, vxlan: None })
            .await?;

        let key = NodeKey::load_or_create(&self.vault)?;
        let offer = JoinOffer {
            hostname: &self.hostname,
            rpc: addresses.rpc,
            availability: request.availability,
            behind_nat,
        };
        let Joined {
            credentials,
            intent,
            gossip,
            seen,
        } = join_client::join(token, manager, &key, &offer)
            .await
            .map_err(|e| explain_failure(manager, e))?;
        addressing.seeds = gossip;

        // The managers already list this node, so a failure of the following block must deregister it.
        let vxlan = Some(intent.settings.data_path_port);
        let entered = async {
            if behind_nat {
                nat::check_join(&intent.fields, &self.hostname, credentials.role)?;
            }
            self.ensure_ports_free(&config, ExtraPorts { rpc: None, vxlan }).await?;
            ensure_outside_networks(&intent, &addresses)?;
            let peer_warning = check_peers(&intent, config.dns.resolv_conf.clone()).await?;
            let abilities = netd_agent::encryption::observe_abilities(&addresses).await?;
            encryption::check_join(&intent, &self.hostname, abilities)?;

            addressing.save(&self.config)?;
            let member = self
                .start_member(credentials.clone(), MemberStart::Joined(intent))
                .await?;
            self.save_credentials(&credentials)?;
            if behind_nat {
                reachability::wait_for_tunnel(&member, manager.ip()).await?;
            }
            Ok::<_, ApiError>((member, peer_warning))
        };
        let (member, peer_warning) = match entered.await {
            Ok(entered) => entered,
            Err(e) => {
                self.deregister(&credentials, &key).await;
                self.roll_back_entry().await;
                return Err(e);
            }
        };

        member.wait_for_first_intent().await?;
        let nat_warning = if behind_nat {
            None
        } else {
            reachability::undeclared_nat_warning(&member, seen).await
        };
        let hold = model::format::refuse_if_held(&member.intent()).err();
        let warning = hold.map(|hold| Problem::new(hold.message, hold.hint)).or(nat_warning);
        for warning in warning.iter().chain(&peer_warning) {
            tracing::warn!("{warning}");
        }

        let answer = ClusterJoinAnswer {
            cluster: credentials.cluster,
            node: credentials.node,
            role: credentials.role,
        };
        Ok(ClusterJoined {
            member: answer,
            warning,
            peer_warning,
        })
    }

    /// Asks the managers to remove this node again after a failed join.
    async fn deregister(&self, credentials: &Credentials, key: &NodeKey) {
        if let Some(member) = self.cluster_now() {
            if let Err(e) = member.announce_leave().await {
                tracing::warn!(
                    "cannot undo the join: {}; hint: on a manager: netctl node rm {}",
                    e.message,
                    member.me
                );
            }
            return;
        }
        if let Err(e) = join_client::leave(credentials, key).await {
            tracing::warn!(
                "cannot undo the join: {}; hint: on a manager: netctl node rm {}",
                e.message,
                Word(&credentials.node)
            );
        }
    }
}
