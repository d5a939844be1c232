//! The steps that init, join and restore share: the checks before entering a cluster, the commit and the rollback.

use std::net::SocketAddr;

use model::{ApiError, Code};
use netd_agent::address::{self, AddressFlags, NodeAddress, RequiredPorts};
use netd_config::Config;
use netd_identity::Credentials;
use netd_rpc::NodeAddresses;

use crate::Daemon;

/// The ports to check in addition to gossip's, which every node needs.
pub(crate) struct ExtraPorts {
    /// The listen address of the managers' RPC.
    pub(crate) rpc: Option<SocketAddr>,
    /// The cluster's tunnel port.
    pub(crate) vxlan: Option<u16>,
}

impl Daemon {
    /// Fails if the kernel lacks a feature of the data path, or refuses it to netd.
    pub(crate) async fn ensure_host_usable(&self) -> Result<(), ApiError> {
        let mode = self.config.datapath.mode;
        netd_support::sync::spawn_blocking(move || netd_doctor::host::ensure_usable(mode))
            .await
            .map_err(|e| ApiError::internal("probing the kernel", e))?
    }

    /// Chooses this node's addresses from the flags and the configuration. Returns the settings to save, and the
    /// addresses that they currently resolve to.
    pub(crate) async fn choose_addresses(
        &self,
        flags: AddressFlags<'_>,
    ) -> Result<(NodeAddress, NodeAddresses), ApiError> {
        let mut addressing = NodeAddress::from_flags(flags, &self.config).await?;
        let addresses = addressing.detect(&addressing.effective(&self.config)).await?;
        addressing.record(&addresses);
        Ok((addressing, addresses))
    }

    /// Fails if a port that this node needs is in use, and names the holder.
    pub(crate) async fn ensure_ports_free(&self, config: &Config, extra: ExtraPorts) -> Result<(), ApiError> {
        let ports = RequiredPorts {
            rpc: extra.rpc,
            gossip: config.cluster.gossip_port,
            vxlan: extra.vxlan,
            sandboxes: config.netns_dir(),
            wireguard_namespace: config.tunnel_namespace(),
        };
        netd_support::sync::spawn_blocking(move || address::check_ports_free(&ports))
            .await
            .map_err(|e| ApiError::internal("listing the ports in use", e))?
    }

    /// Fails if this node belongs to a cluster, even as a locked manager or as the copy of another node.
    pub(crate) fn ensure_no_cluster(&self) -> Result<(), ApiError> {
        match self.cluster_now() {
            Some(member) => Err(ApiError::new(
                Code::Conflict,
                format!(
                    "this node is in cluster {} already, as {}",
                    member.intent().cluster,
                    member.me
                ),
                "netctl status\nif this node's tasks and its state of that cluster may be deleted: netctl cluster leave",
            )
            .because("exists")
            .about("cluster", "self")),
            None if self.is_locked() => Err(self.no_cluster_error()),
            None => self.duplicate.borrow().clone().map_or(Ok(()), Err),
        }
    }

    /// Saves the credentials, which makes this node a member. Keeps any that were renewed meanwhile.
    pub(crate) fn save_credentials(&self, credentials: &Credentials) -> Result<(), ApiError> {
        match Credentials::load(&self.vault)? {
            Some(newer) if newer.cluster == credentials.cluster => Ok(()),
            _ => Ok(credentials.save(&self.vault)?),
        }
    }

    /// Passes on the result of entering a cluster, after a rollback if it is an error.
    pub(crate) async fn roll_back_on_error<T>(&self, result: Result<T, ApiError>) -> Result<T, ApiError> {
        if result.is_err() {
            self.roll_back_entry().await;
        }
        result
    }

    /// Rolls back a failed init or join, leaving this node in no cluster.
    pub(crate) async fn roll_back_entry(&self) {
        if let Some(member) = self.cluster.send_replace(None)
            && let Err(e) = member.stop_and_unload().await
        {
            tracing::warn!("undoing: {e}");
        }
        if let Err(e) = self.wipe_state() {
            tracing::warn!("undoing: {}", e.message);
        }
    }
}
