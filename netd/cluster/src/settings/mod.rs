//! The settings of the cluster as users type and read them.

mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use model::{
    ApiError, Code, Intent,
    api::{CallerRole, SettingView},
    fields::{ClusterFields, ObjectPatch, Patch},
    settings::{Change, Key, take_further_pools},
};
use table::{Setting, TABLE};

use crate::state::Command;

/// All values of one request.
pub struct SettingsChange {
    /// New values of `ClusterSettings`.
    pub changes: Vec<Change>,
    /// The cluster's fields after the change.
    pub fields: ClusterFields,
    before: ClusterFields,
    named: Vec<&'static Setting>,
}

impl SettingsChange {
    pub fn parse(mut set: BTreeMap<String, String>, before: &ClusterFields) -> Result<SettingsChange, ApiError> {
        let mut change = SettingsChange {
            changes: Vec::new(),
            fields: before.clone(),
            before: before.clone(),
            named: Vec::new(),
        };
        if let Some(pools) = take_further_pools(&mut set)? {
            change.fields.further_addr_pools = pools;
        }
        for (key, value) in &set {
            match TABLE.iter().find(|setting| setting.key == key) {
                Some(setting) => change.set(setting, value)?,
                None if key.parse::<Key>().is_err() => return Err(unknown(key)),
                None => change.changes.push(Change::parse(key, value)?),
            }
        }
        Ok(change)
    }

    fn set(&mut self, setting: &'static Setting, value: &str) -> Result<(), ApiError> {
        let Setting {
            key, range, example, ..
        } = setting;
        self.named.push(setting);
        (setting.set)(&mut self.fields, value.trim()).ok_or_else(|| {
            let message = format!("{key}: \"{value:.80}\" is not {range}");
            ApiError::new(Code::Invalid, message, format!("{key}={example}"))
        })
    }

    /// Each value as `KEY=VALUE`.
    pub fn show(&self) -> Vec<String> {
        let mut shown = Vec::new();
        for change in &self.changes {
            shown.push(with_pools(change.key, change.show(), &self.fields));
        }
        for setting in &self.named {
            shown.extend(
                (setting.show)(&self.fields)
                    .map(|value| format!("{}={}", setting.key, if value.contains('\n') { "..." } else { &value })),
            );
        }
        shown
    }

    /// The one command that changes all of them, or none.
    pub fn command(self, intent: &Intent) -> Result<Command, ApiError> {
        for setting in &self.named {
            (setting.check)(&self.fields, intent)?;
        }
        let patch = Patch::between(&self.before, &self.fields);
        Ok(Command::UpdateSettings(self.changes).with_fields(ObjectPatch::Cluster(patch)))
    }
}

fn unknown(key: &str) -> ApiError {
    let mut known: Vec<&str> = Key::ALL.iter().map(|key| key.name()).collect();
    known.extend(TABLE.iter().map(|setting| setting.key));
    let shown: String = key.chars().take(80).collect();
    let message = format!("{shown:?} is no setting of the cluster");
    ApiError::new(Code::Invalid, message, format!("one of: {}", known.join(", ")))
}

/// Each setting with its value in effect. The intent lacks a `worker_access` that was set in an older format.
pub fn views(intent: &Intent, worker_access: Option<CallerRole>) -> Vec<SettingView> {
    let mut fields = (*intent.fields.cluster).clone();
    fields.encryption = intent.fields.wants_encryption();
    fields.worker_access = worker_access;
    let keys = intent.settings.list().into_iter().map(|(key, value)| SettingView {
        key: key.name().to_owned(),
        value: with_pools(key, value, &fields),
        default: key.default_text(),
        range: key.range(),
        help: key.help().to_owned(),
    });
    let named = TABLE.iter().filter_map(|setting| {
        Some(SettingView {
            key: setting.key.to_owned(),
            value: (setting.show)(&fields)?,
            default: setting.default.to_owned(),
            range: setting.range.to_owned(),
            help: setting.help.to_owned(),
        })
    });
    keys.chain(named).collect()
}

/// Appends the further pools to the text of `default-addr-pool`.
fn with_pools(key: Key, text: String, fields: &ClusterFields) -> String {
    let further = fields.further_addr_pools.iter().filter(|_| key == Key::DefaultAddrPool);
    further.fold(text, |text, pool| format!("{text},{pool}"))
}
