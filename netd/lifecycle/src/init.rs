//! `cluster init`: this node founds a cluster.

use std::{sync::Arc, time::Duration};

use cluster::{
    encryption::settings::EncryptionChange,
    state::{Command, privileged_tasks},
};
use model::{
    ApiError, ClusterSettings, Intent,
    api::{CallerRole, ClusterInit, ClusterInitAnswer, worker_access},
    encryption::EncryptionPhase,
    fields::{ClusterFields, ObjectPatch, Patch},
    intent::Role,
    settings::{Change, take_further_pools},
};
use netd_agent::{
    address::{AddressFlags, ListenAddress},
    host,
};
use netd_config::AddressName;
use netd_identity::NodeKey;

use crate::Daemon;

fn is_loopback(listen: &str) -> bool {
    matches!(listen.parse(), Ok(ListenAddress { at: AddressName::Address(a), .. }) if a.is_loopback())
}

impl Daemon {
    /// Creates a cluster with this node as its only manager.
    pub async fn init(self: &Arc<Self>, mut req: ClusterInit) -> Result<ClusterInitAnswer, ApiError> {
        let _guard = self.membership_lock.lock().await;
        self.ensure_no_cluster()?;
        // A manager that listens on loopback has no other address to advertise.
        let loopback = req
            .listen_addr
            .as_deref()
            .filter(|at| is_loopback(at) && self.config.cluster.advertise.is_none());
        let flags = AddressFlags {
            advertise: req.advertise_addr.as_deref().or(loopback),
            listen: req.listen_addr.as_deref(),
            data_path: req.data_path_addr.as_deref(),
            gossip_port: req.gossip_port,
            announce: req.announce.as_deref(),
            discover: None,
            toward: None,
        };
        let (addressing, now) = self.choose_addresses(flags).await?;
        let access = req.settings.remove(worker_access::KEY);
        let access = access
            .as_deref()
            .map_or(Ok(worker_access::DEFAULT), worker_access::parse)?;
        let further_pools = take_further_pools(&mut req.settings)?.unwrap_or_default();
        cluster::state::check_pools(&further_pools)?;
        let mut fields = ClusterFields::default();
        fields.further_addr_pools = further_pools;
        EncryptionChange::take(&mut req.settings)?.apply(&mut fields);
        privileged_tasks::take(&mut req.settings, &mut fields)?;
        if fields.encryption {
            netd_agent::encryption::check_host(&self.hostname).await?;
            // A single node has nobody to keep in step with.
            fields.encryption_phase = EncryptionPhase::On;
        }
        let settings = self.initial_settings(&req)?;
        let config = addressing.effective(&self.config);
        self.ensure_ports_free(Some(config.cluster.listen), &config, settings.data_path_port)
            .await?;
        let key = NodeKey::load_or_create(&self.vault)?;
        let rpc = now.rpc;
        let routed = host::routed_subnets().map_err(|e| ApiError::internal("routes of this host", e))?;
        let (credentials, first) = netd_manager::found(&self.hostname, &key, rpc, settings, access, routed)?;
        let unlock = first.unlock.clone();
        self.wipe_log()?;
        let entered = async {
            addressing.save(&self.config)?;
            let c = self.start_member(credentials.clone(), Some(first), None).await?;
            if fields != ClusterFields::default() {
                let patch = ObjectPatch::Cluster(Patch::between(&ClusterFields::default(), &fields));
                c.manager()?
                    .propose(Command::SetFields { patch, command: None })
                    .await?;
            }
            if access == CallerRole::Read {
                let mark = [(Intent::CONFINES_WORKERS.to_owned(), Some("true".to_owned()))];
                c.manager()?
                    .propose(Command::UpdateSettings(Vec::new()).annotated(mark.into()))
                    .await?;
            }
            self.save_credentials(&credentials)?;
            Ok::<_, ApiError>(c)
        };
        let c = match entered.await {
            Ok(c) => c,
            Err(e) => {
                self.roll_back_entry().await;
                return Err(e);
            }
        };
        if unlock.is_some() {
            self.seal(&c, unlock.clone()).await?;
        }
        let m = c.manager()?;
        Ok(ClusterInitAnswer {
            cluster: c.intent().cluster.clone(),
            node: c.me,
            addr: m.rpc(),
            worker_token: m.token(Role::Worker)?,
            unlock_key: unlock.map(|k| k.reveal()),
        })
    }

    /// A new cluster's settings: this node's configuration, overridden by the request.
    fn initial_settings(&self, req: &ClusterInit) -> Result<ClusterSettings, ApiError> {
        let ms = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
        let cluster = &self.config.cluster;
        let mut settings = ClusterSettings {
            node_grace_ms: ms(cluster.node_grace),
            daemon_grace_ms: ms(cluster.daemon_grace),
            drain_ack_timeout_ms: ms(cluster.drain_ack_timeout),
            data_path_port: self.config.datapath.port,
            ..ClusterSettings::default()
        };
        for (key, value) in &req.settings {
            settings.set(&Change::parse(key, value)?)?;
        }
        Ok(settings)
    }
}
