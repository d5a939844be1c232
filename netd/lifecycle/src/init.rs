//! Implements `netctl cluster init`, which creates a cluster with this node as its first manager.
//!
//! Saving the credentials commits the membership. A failure before that leaves the node in no cluster.

use std::{sync::Arc, time::Duration};

use cluster::{
    outside_peers::SubnetPools,
    settings::{Founder, NewCluster},
};
use model::{
    ApiError, ClusterSettings,
    api::{ClusterInit, ClusterInitAnswer},
    intent::Role,
};
use netd_agent::{
    address::{AddressFlags, ListenAddress},
    encryption, host, host_peers,
};
use netd_config::AddressName;
use netd_identity::NodeKey;

use crate::{Daemon, entry::ExtraPorts, member::MemberStart};

fn is_loopback(listen: &str) -> bool {
    matches!(listen.parse(), Ok(ListenAddress { at: AddressName::Address(address), .. }) if address.is_loopback())
}

impl Daemon {
    /// Creates a cluster with this node as its only manager.
    pub async fn init(self: &Arc<Self>, request: ClusterInit) -> Result<ClusterInitAnswer, ApiError> {
        let _guard = self.membership_lock.lock().await;
        self.ensure_no_cluster()?;
        self.ensure_host_usable().await?;
        let (addressing, addresses) = self.choose_addresses(self.init_address_flags(&request)).await?;

        let founder = Founder {
            hostname: &self.hostname,
            settings: self.configured_settings(),
            encrypt: self.config.cluster.encrypt,
            abilities: encryption::observe_abilities(&addresses).await?,
        };
        let cluster = NewCluster::plan(request.settings, &founder)?;

        let config = addressing.effective(&self.config);
        let ports = ExtraPorts {
            rpc: Some(config.cluster.listen),
            vxlan: Some(cluster.settings.data_path_port),
        };
        self.ensure_ports_free(&config, ports).await?;

        let key = NodeKey::load_or_create(&self.vault)?;
        let rpc = addresses.rpc;
        let mut avoid = host::routed_subnets().map_err(|e| ApiError::internal("routes of this host", e))?;
        let resolv_conf = self.config.dns.resolv_conf.clone();
        let peers = netd_support::sync::spawn_blocking(move || host_peers::recent_peers(&resolv_conf))
            .await
            .map_err(|e| ApiError::internal("peers of this host", e))?;
        // The first network comes from the first pool, since the log learns of the others later.
        avoid.extend(SubnetPools::new(&cluster.settings, &[]).subnets_to_avoid(peers, &avoid));

        let (credentials, first_command) = netd_manager::prepare_cluster(&self.hostname, &key, rpc, cluster, avoid)?;
        let unlock = first_command.unlock.clone();

        self.wipe_log()?;
        let entered = async {
            addressing.save(&self.config)?;
            let start = MemberStart::NewCluster(Box::new(first_command));
            let member = self.start_member(credentials.clone(), start).await?;
            self.save_credentials(&credentials)?;
            Ok::<_, ApiError>(member)
        };
        let member = self.roll_back_on_error(entered.await).await?;
        if unlock.is_some() {
            self.seal(&member, unlock.clone()).await?;
        }

        let manager = member.manager()?;
        Ok(ClusterInitAnswer {
            cluster: member.intent().cluster.clone(),
            node: member.me,
            addr: manager.join_address(),
            worker_token: manager.token(Role::Worker)?,
            unlock_key: unlock.map(|key| key.reveal()),
        })
    }

    fn init_address_flags<'a>(&self, request: &'a ClusterInit) -> AddressFlags<'a> {
        // A manager that listens on loopback has no other address to advertise.
        let listen = request.listen_addr.as_deref();
        let loopback = listen.filter(|listen| is_loopback(listen) && self.config.cluster.advertise.is_none());
        AddressFlags {
            advertise: request.advertise_addr.as_deref().or(loopback),
            listen,
            data_path: request.data_path_addr.as_deref(),
            gossip_port: request.gossip_port,
            announce: request.announce.as_deref(),
            discover: None,
            toward: None,
        }
    }

    /// The settings that this node's configuration gives to a new cluster.
    fn configured_settings(&self) -> ClusterSettings {
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let cluster = &self.config.cluster;
        ClusterSettings {
            node_grace_ms: ms(cluster.node_grace),
            daemon_grace_ms: ms(cluster.daemon_grace),
            drain_ack_timeout_ms: ms(cluster.drain_ack_timeout),
            data_path_port: self.config.datapath.port,
            ..ClusterSettings::default()
        }
    }
}
