//! `cluster init`: this node founds a cluster.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use cluster::{settings::SettingsChange, state::Command};
use model::{
    ApiError, ClusterSettings, Code, Release,
    api::{ClusterInit, ClusterInitAnswer, worker_access},
    encryption::EncryptionPhase,
    fields::{ClusterFields, ObjectPatch, Patch},
    format::{CURRENT, PREVIOUS, UNNAMED},
    intent::Role,
    settings::Change,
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

/// The field `format` of a new cluster. The previous release's lets nodes of that release join.
fn initial_format(asked: Option<String>) -> Result<Option<Release>, ApiError> {
    let Some(asked) = asked else {
        return Ok(Some(CURRENT));
    };
    match Release::read(asked.trim()) {
        Some(format @ (CURRENT | PREVIOUS)) => Ok(Some(format)),
        Some(UNNAMED) => Ok(None),
        _ => {
            let message = format!("format: \"{asked:.80}\" is not {UNNAMED}, {PREVIOUS} or {CURRENT}");
            Err(ApiError::new(Code::Invalid, message, format!("format={PREVIOUS}")))
        }
    }
}

impl Daemon {
    /// Creates a cluster with this node as its only manager.
    pub async fn init(self: &Arc<Self>, mut req: ClusterInit) -> Result<ClusterInitAnswer, ApiError> {
        let _guard = self.membership_lock.lock().await;
        self.ensure_no_cluster()?;
        self.ensure_host_usable().await?;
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
        let mut defaults = ClusterFields::default();
        defaults.format = initial_format(req.settings.remove("format"))?;
        defaults.worker_access = Some(worker_access::DEFAULT);
        let SettingsChange {
            changes, mut fields, ..
        } = SettingsChange::parse(req.settings, &defaults)?;
        let older_access = fields.worker_access.take_if(|_| defaults.format.is_none());
        if fields.encryption {
            netd_agent::encryption::check_host(&self.hostname).await?;
            // A single node has nobody to keep in step with.
            fields.encryption_phase = EncryptionPhase::On;
        }
        let settings = self.initial_settings(&changes)?;
        cluster::state::check_pools(&settings, &fields)?;
        let config = addressing.effective(&self.config);
        self.ensure_ports_free(Some(config.cluster.listen), &config, settings.data_path_port)
            .await?;
        let key = NodeKey::load_or_create(&self.vault)?;
        let rpc = now.rpc;
        let routed = host::routed_subnets().map_err(|e| ApiError::internal("routes of this host", e))?;
        let (credentials, first) = netd_manager::found(&self.hostname, &key, rpc, settings, routed)?;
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
            if let Some(role) = older_access {
                c.manager()?
                    .change_with_older_worker_access(role, Command::UpdateSettings(Vec::new()), BTreeMap::new())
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
    fn initial_settings(&self, changes: &[Change]) -> Result<ClusterSettings, ApiError> {
        let ms = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
        let cluster = &self.config.cluster;
        let mut settings = ClusterSettings {
            node_grace_ms: ms(cluster.node_grace),
            daemon_grace_ms: ms(cluster.daemon_grace),
            drain_ack_timeout_ms: ms(cluster.drain_ack_timeout),
            data_path_port: self.config.datapath.port,
            ..ClusterSettings::default()
        };
        for change in changes {
            settings.set(change)?;
        }
        Ok(settings)
    }
}
