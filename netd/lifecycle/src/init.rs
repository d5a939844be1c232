//! Implements `netctl cluster init`, which creates a cluster with this node as its first manager.
//!
//! Saving the credentials commits the membership. A failure before that leaves the node in no cluster.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use cluster::{outside_peers::SubnetPools, settings::SettingsChange, state::Command};
use model::{
    ApiError, ClusterSettings, Code, Release,
    api::{CallerRole, ClusterInit, ClusterInitAnswer, worker_access},
    encryption::EncryptionPhase,
    fields::{ClusterFields, ObjectPatch, Patch},
    format::{CURRENT, PREVIOUS, UNNAMED},
    intent::Role,
    settings::Change,
};
use netd_agent::{
    address::{AddressFlags, ListenAddress},
    host, host_peers,
};
use netd_config::AddressName;
use netd_identity::NodeKey;

use crate::{ClusterMember, Daemon, entry::ExtraPorts, member::MemberStart};

fn is_loopback(listen: &str) -> bool {
    matches!(listen.parse(), Ok(ListenAddress { at: AddressName::Address(address), .. }) if address.is_loopback())
}

/// Parses the requested data format of a new cluster. The default is [`CURRENT`], and [`PREVIOUS`] lets nodes of that
/// release join. Every format that `cluster init` has ever accepted stays valid.
///
/// Returns `None` for [`UNNAMED`], which predates the field.
fn initial_format(requested: Option<String>) -> Result<Option<Release>, ApiError> {
    let Some(requested) = requested else {
        return Ok(Some(CURRENT));
    };
    match Release::read(requested.trim()) {
        Some(UNNAMED) => Ok(None),
        Some(format) if (UNNAMED..=CURRENT).contains(&format) => Ok(Some(format)),
        _ => {
            let message = format!("format: \"{requested:.80}\" is not a release from {UNNAMED} to {CURRENT}");
            Err(ApiError::new(Code::Invalid, message, format!("format={PREVIOUS}")))
        }
    }
}

/// Removes and returns the workers' access if the cluster has the format of release 0.3, which is `None`.
///
/// That format has no such field. It keeps the setting among the managers' secrets, which takes its own command.
fn take_v0_3_worker_access(format: Option<Release>, fields: &mut ClusterFields) -> Option<CallerRole> {
    match format {
        None => fields.worker_access.take(),
        Some(_) => None,
    }
}

/// Commits the settings that the log's first command does not carry.
async fn commit_initial_fields(
    member: &ClusterMember,
    fields: &ClusterFields,
    v0_3_worker_access: Option<CallerRole>,
) -> Result<(), ApiError> {
    if *fields != ClusterFields::default() {
        let patch = ObjectPatch::Cluster(Patch::between(&ClusterFields::default(), fields));
        member
            .manager()?
            .propose(Command::SetFields { patch, command: None })
            .await?;
    }

    if let Some(role) = v0_3_worker_access {
        let no_other_change = Command::UpdateSettings(Vec::new());
        let no_annotations = BTreeMap::new();
        member
            .manager()?
            .change_with_older_worker_access(role, no_other_change, no_annotations)
            .await?;
    }
    Ok(())
}

impl Daemon {
    /// Creates a cluster with this node as its only manager.
    pub async fn init(self: &Arc<Self>, mut request: ClusterInit) -> Result<ClusterInitAnswer, ApiError> {
        let _guard = self.membership_lock.lock().await;
        self.ensure_no_cluster()?;
        self.ensure_host_usable().await?;
        let (addressing, addresses) = self.choose_addresses(self.init_address_flags(&request)).await?;

        let mut defaults = ClusterFields::default();
        defaults.format = initial_format(request.settings.remove("format"))?;
        defaults.worker_access = Some(worker_access::DEFAULT);
        if defaults.format >= Some(Release(0, 5)) {
            // These defaults are stored, because an upgraded cluster keeps its older ones.
            defaults.nat64 = Some(true);
            defaults.https_image = Some(model::https::DEFAULT_IMAGE.to_owned());
        }
        let SettingsChange {
            changes, mut fields, ..
        } = SettingsChange::parse(request.settings, &defaults)?;
        cluster::settings::check_no_secret_is_named(&fields)?;
        let v0_3_worker_access = take_v0_3_worker_access(defaults.format, &mut fields);
        if fields.encryption {
            netd_agent::encryption::check_host(&self.hostname).await?;
            // The intermediate phases only keep several nodes in step, so a single node skips them.
            fields.encryption_phase = EncryptionPhase::On;
        }
        let settings = self.initial_settings(&changes)?;
        cluster::state::check_pools(&settings, &fields)?;

        let config = addressing.effective(&self.config);
        let ports = ExtraPorts {
            rpc: Some(config.cluster.listen),
            vxlan: Some(settings.data_path_port),
        };
        self.ensure_ports_free(&config, ports).await?;

        let key = NodeKey::load_or_create(&self.vault)?;
        let rpc = addresses.rpc;
        let mut avoid = host::routed_subnets().map_err(|e| ApiError::internal("routes of this host", e))?;
        let resolv_conf = self.config.dns.resolv_conf.clone();
        let peers = netd_sync::spawn_blocking(move || host_peers::recent_peers(&resolv_conf))
            .await
            .map_err(|e| ApiError::internal("peers of this host", e))?;
        // The first network comes from the first pool, since the log learns of the others later.
        avoid.extend(SubnetPools::new(&settings, &[]).subnets_to_avoid(peers, &avoid));

        let (credentials, first_command) = netd_manager::prepare_cluster(&self.hostname, &key, rpc, settings, avoid)?;
        let unlock = first_command.unlock.clone();

        self.wipe_log()?;
        let entered = async {
            addressing.save(&self.config)?;
            let start = MemberStart::NewCluster(Box::new(first_command));
            let member = self.start_member(credentials.clone(), start).await?;
            commit_initial_fields(&member, &fields, v0_3_worker_access).await?;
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

    /// A new cluster's settings: this node's configuration, overridden by the request.
    fn initial_settings(&self, changes: &[Change]) -> Result<ClusterSettings, ApiError> {
        let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_cluster_takes_each_format_since_0_3() {
        let parse = |text: &str| initial_format(Some(text.to_owned())).map_err(|error| error.code);

        assert_eq!(parse("0.3"), Ok(None));
        for minor in 4..=CURRENT.1 {
            assert_eq!(parse(&format!("0.{minor}")), Ok(Some(Release(0, minor))));
        }
        for refused in ["0.2", &format!("0.{}", CURRENT.1 + 1), "1.0", "new", ""] {
            assert_eq!(parse(refused), Err(Code::Invalid), "{refused}");
        }
    }
}
