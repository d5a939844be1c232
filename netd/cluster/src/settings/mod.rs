//! Parses and displays the settings of the cluster, which users give as `KEY=VALUE`.
//!
//! There are two kinds. The original [`Key`]s are stored in `ClusterSettings`, whose encoding cannot grow. Later
//! settings are stored in [`ClusterFields`], and described in `table`. This module presents both as one list.

mod dns_resolvers;
mod new_cluster;
mod table;
#[cfg(test)]
mod tests;
mod trusted_proxies;

use std::collections::BTreeMap;

use model::{
    ApiError, Code, Intent,
    api::{CallerRole, SettingView},
    fields::{ClusterFields, ObjectPatch, Patch},
    settings::{Change, Key, take_further_pools},
};
pub use new_cluster::{Founder, NewCluster, safe_defaults};
use table::{Setting, TABLE};

use crate::state::Command;

/// The hint for whoever asks for less than `protection=strict`.
const WAYS_TO_ALLOW: &str = "allow the one thing that you need: a task's call with `netctl policy allow CLIENT SERVER`, \
                             a client with a rule in the host's DOCKER-USER, a metadata address with the service's \
                             --allow-link-local, or a second writer with the label netd.share-data";

/// The parsed settings of one request.
pub struct SettingsChange {
    /// New values of `ClusterSettings`.
    pub changes: Vec<Change>,
    /// The cluster's fields after the change.
    pub fields: ClusterFields,
    before: ClusterFields,
    /// The rows of the table that the request sets.
    table_settings: Vec<&'static Setting>,
}

impl SettingsChange {
    /// Parses `values` by key, and applies them to a copy of the cluster's current fields, `before`.
    pub fn parse(mut values: BTreeMap<String, String>, before: &ClusterFields) -> Result<SettingsChange, ApiError> {
        let mut change = SettingsChange {
            changes: Vec::new(),
            fields: before.clone(),
            before: before.clone(),
            table_settings: Vec::new(),
        };

        if let Some(pools) = take_further_pools(&mut values)? {
            change.fields.further_addr_pools = pools;
        }
        for (key, value) in &values {
            match TABLE.iter().find(|setting| setting.key == key) {
                Some(setting) => change.set(setting, value)?,
                None if key.parse::<Key>().is_err() => return Err(unknown_setting(key)),
                None => change.changes.push(Change::parse(key, value)?),
            }
        }
        Ok(change)
    }

    fn set(&mut self, setting: &'static Setting, value: &str) -> Result<(), ApiError> {
        let Setting {
            key, range, example, ..
        } = setting;
        self.table_settings.push(setting);
        (setting.set)(&mut self.fields, value.trim()).ok_or_else(|| {
            let message = format!("{key}: \"{value:.80}\" is not {range}");
            if *key == "protection" {
                return ApiError::new(
                    Code::Invalid,
                    message + ", and every guard holds in every cluster",
                    WAYS_TO_ALLOW,
                );
            }
            ApiError::new(Code::Invalid, message, format!("{key}={example}"))
        })
    }

    /// Formats each new value as `KEY=VALUE`. A value of several lines is shown as `...`.
    pub fn show(&self) -> Vec<String> {
        let mut shown = Vec::new();
        for change in &self.changes {
            shown.push(with_pools(change.key, change.show(), &self.fields));
        }
        for setting in &self.table_settings {
            if let Some(value) = (setting.show)(&self.fields) {
                let value = if value.contains('\n') { "..." } else { &value };
                shown.push(format!("{}={value}", setting.key));
            }
        }
        shown
    }

    /// Checks the new values against the cluster, and builds one command that changes them atomically.
    pub fn command(mut self, intent: &Intent) -> Result<Command, ApiError> {
        self.move_shared_port(intent)?;
        for setting in &self.table_settings {
            (setting.check)(&self.fields, intent)?;
        }

        let patch = Patch::between(&self.before, &self.fields);
        Ok(Command::UpdateSettings(self.changes).with_fields(ObjectPatch::Cluster(patch)))
    }

    /// Lets WireGuard follow a new `data-path-port` if it uses the old one, so that the change shows on the network.
    fn move_shared_port(&mut self, intent: &Intent) -> Result<(), ApiError> {
        let is_shared = self.fields.encryption && intent.fields.encryption_port() == intent.settings.data_path_port;
        let names_port = self
            .table_settings
            .iter()
            .any(|setting| setting.key == "encryption-port");
        let change = self.changes.iter().find(|change| change.key == Key::DataPathPort);
        if let Some(change) = change
            && self.before.encryption
            && is_shared
            && !names_port
        {
            let mut settings = intent.settings.clone();
            settings.set(change)?;
            self.fields.encryption_port = Some(settings.data_path_port);
        }
        Ok(())
    }
}

/// Returns each setting that names a secret, with that secret's name.
pub fn named_secrets(fields: &ClusterFields) -> impl Iterator<Item = (&'static str, &str)> {
    let settings = [
        ("acme-dns-secret", &fields.acme_dns_secret),
        ("acme-eab-secret", &fields.acme_eab_secret),
    ];
    settings
        .into_iter()
        .filter_map(|(key, secret)| Some((key, secret.as_deref()?)))
}

fn unknown_setting(key: &str) -> ApiError {
    let mut known: Vec<&str> = Key::ALL.iter().map(|key| key.name()).collect();
    known.extend(TABLE.iter().map(|setting| setting.key));
    let shown: String = key.chars().take(80).collect();
    let message = format!("{shown:?} is no setting of the cluster");
    ApiError::new(Code::Invalid, message, format!("one of: {}", known.join(", ")))
}

/// Lists each setting with its value in effect.
///
/// The caller supplies `worker_access`, because a stored state may have that value as a secret, outside the intent.
pub fn views(intent: &Intent, worker_access: Option<CallerRole>) -> Vec<SettingView> {
    let mut fields = (*intent.fields.cluster).clone();
    fields.encryption = intent.fields.wants_encryption();
    fields.worker_access = worker_access;

    let keys = intent.settings.list().into_iter().map(|(key, value)| SettingView {
        key: key.name().to_owned(),
        value: with_pools(key, value, &fields),
        default: match key {
            Key::DefaultAddrPoolMaskLength => new_cluster::MASK_LENGTH.to_string(),
            _ => key.default_text(),
        },
        range: key.range(),
        help: key.help().to_owned(),
    });

    let table_settings = TABLE.iter().filter_map(|setting| {
        Some(SettingView {
            key: setting.key.to_owned(),
            value: (setting.show)(&fields)?,
            default: setting.default.to_owned(),
            range: setting.range.to_owned(),
            help: setting.help.to_owned(),
        })
    });
    keys.chain(table_settings).collect()
}

/// Appends the further pools to the text of `default-addr-pool`.
fn with_pools(key: Key, text: String, fields: &ClusterFields) -> String {
    if key != Key::DefaultAddrPool {
        return text;
    }
    fields
        .further_addr_pools
        .iter()
        .fold(text, |text, pool| format!("{text},{pool}"))
}
