//! Makes the settings of a new cluster. Every client gets them from here, and sends only what its user has chosen.
//!
//! The defaults are *stored*, because an absent value keeps the meaning that it has in older clusters.

use std::collections::BTreeMap;

use model::{
    ApiError, ClusterSettings, Code, Release, TunnelAbilities,
    api::worker_access,
    encryption::EncryptionPhase,
    fields::{ClusterFields, Fields},
    format,
    spec::VolumePolicy,
};
use netd_util::shell::Word;

use super::{SettingsChange, named_secrets};
use crate::encryption;

/// The prefix length of networks. Every stack has one, and the default pool holds 512 of this size.
pub(super) const MASK_LENGTH: u8 = 20;

/// What the node that creates a cluster contributes.
#[derive(Debug, Clone)]
pub struct Founder<'a> {
    pub hostname: &'a str,
    /// The settings that its configuration file gives, and the built-in values of the others.
    pub settings: ClusterSettings,
    /// `[cluster] encrypt` of that file.
    pub encrypt: bool,
    pub abilities: TunnelAbilities,
}

/// The first settings and fields of a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewCluster {
    pub settings: ClusterSettings,
    pub fields: ClusterFields,
}

/// Sets the choices that keep data and confine workers, for a new cluster and at the end of an upgrade.
pub fn safe_defaults(fields: &mut ClusterFields) {
    fields.volumes = Some(VolumePolicy::Stay);
    fields.stay_all = true;
    fields.strict_protection = true;
    fields.worker_access = Some(worker_access::DEFAULT);
    fields.sites_start_first = true;
}

impl NewCluster {
    /// Combines the defaults, the founder's configuration and the `requested` settings, of which the later ones win.
    ///
    /// Fails if the cluster is to encrypt, and the founder cannot.
    pub fn plan(mut requested: BTreeMap<String, String>, founder: &Founder<'_>) -> Result<NewCluster, ApiError> {
        let format = format::for_new_cluster(requested.remove("format"))?;
        let names_encryption = requested.contains_key("encryption");
        let names_encryption_port = requested.contains_key("encryption-port");
        let SettingsChange {
            changes, mut fields, ..
        } = SettingsChange::parse(requested, &default_fields(format))?;
        check_no_secret_is_named(&fields)?;

        let mut settings = founder.settings.clone();
        settings.default_addr_pool_mask_length = MASK_LENGTH;
        for change in &changes {
            settings.set(change)?;
        }
        crate::state::check_pools(&settings, &fields)?;

        let wants_encryption = if names_encryption {
            fields.encryption
        } else {
            founder.encrypt
        };
        if wants_encryption {
            encryption::encrypt_or_waive(&mut fields, &[(founder.hostname, founder.abilities)])
                .map_err(|_| no_wireguard_error(founder.hostname))?;
        }
        if fields.encryption {
            // The intermediate phases only keep several nodes in step, so a single node skips them.
            fields.encryption_phase = EncryptionPhase::On;
            // The plain tunnel never exists, so WireGuard can have the port that firewalls already pass.
            if !names_encryption_port && format::is_finished(&fields) {
                fields.encryption_port = Some(settings.data_path_port);
            }
        }

        let all_fields = Fields {
            cluster: fields.clone().into(),
            ..Fields::default()
        };
        encryption::check_ports(&all_fields, settings.data_path_port)?;
        Ok(NewCluster { settings, fields })
    }
}

fn default_fields(format: Release) -> ClusterFields {
    let mut fields = ClusterFields::default();
    fields.format = Some(format);
    fields.nat64 = Some(true);
    fields.https_image = Some(model::https::DEFAULT_IMAGE.to_owned());
    safe_defaults(&mut fields);
    fields
}

/// Refuses a setting that names a secret, since a new cluster has none yet.
fn check_no_secret_is_named(fields: &ClusterFields) -> Result<(), ApiError> {
    let Some((key, _)) = named_secrets(fields).next() else {
        return Ok(());
    };
    let message = format!("{key} names a secret, and a new cluster has none yet");
    let hint = format!(
        "create the cluster and the secret first, and then: netctl cluster update {}=SECRET",
        Word(&key)
    );
    Err(ApiError::new(Code::Invalid, message, hint))
}

/// The refusal of a founder without WireGuard. `docker swarm init` has no flag to opt out, so it names the file too.
fn no_wireguard_error(hostname: &str) -> ApiError {
    let opt_out = "with: netctl cluster init --no-encryption\n\
                   or, for any client, with `encrypt = false` under [cluster] in /etc/netd/config.toml and a restart of netd";
    encryption::no_wireguard_error(hostname, "a new cluster encrypts", opt_out)
}
