//! The settings `encryption` and `encryption-port`, which are named fields of the cluster.

use std::collections::BTreeMap;

use model::{
    ApiError, Code, Intent,
    api::SettingView,
    encryption::DEFAULT_PORT,
    fields::{ClusterFields, Fields},
};

const SWITCH: &str = "encryption";
const PORT: &str = "encryption-port";
const SWITCH_RANGE: &str = "on or off";
const PORT_RANGE: &str = "1024 to 65535";

fn word(on: bool) -> &'static str {
    if on { "on" } else { "off" }
}

/// The values that a request names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EncryptionChange {
    pub on: Option<bool>,
    pub port: Option<u16>,
}

impl EncryptionChange {
    /// Removes both keys from `set`.
    pub fn take(set: &mut BTreeMap<String, String>) -> Result<Self, ApiError> {
        let invalid = |key: &str, value: &str, range: &str, example: String| {
            ApiError::new(
                Code::Invalid,
                format!("{key}: \"{value:.80}\" is not {range}"),
                format!("{key}={example}"),
            )
        };
        let on = set
            .remove(SWITCH)
            .map(|value| match value.trim().to_ascii_lowercase().as_str() {
                "on" | "true" | "yes" => Ok(true),
                "off" | "false" | "no" => Ok(false),
                _ => Err(invalid(SWITCH, &value, SWITCH_RANGE, "on".to_owned())),
            });
        let port = set.remove(PORT).map(|value| {
            let port = value.trim().parse::<u16>().ok().filter(|port| *port >= 1024);
            port.ok_or_else(|| invalid(PORT, &value, PORT_RANGE, DEFAULT_PORT.to_string()))
        });
        Ok(EncryptionChange {
            on: on.transpose()?,
            port: port.transpose()?,
        })
    }

    pub fn apply(self, fields: &mut ClusterFields) {
        fields.encryption = self.on.unwrap_or(fields.encryption);
        if let Some(port) = self.port {
            fields.encryption_port = (port != DEFAULT_PORT).then_some(port);
        }
    }

    /// Each value as `KEY=VALUE`.
    pub fn show(self) -> impl Iterator<Item = String> {
        let on = self.on.map(|on| format!("{SWITCH}={}", word(on)));
        on.into_iter().chain(self.port.map(|port| format!("{PORT}={port}")))
    }

    pub fn check(self, intent: &Intent) -> Result<(), ApiError> {
        let fields = &intent.fields;
        if self.on == Some(false)
            && let Some(name) = fields.encrypted_networks().next()
        {
            let message = format!("network {name} requires encryption");
            let refusal = ApiError::new(Code::Conflict, message, format!("netctl network rm {name}"));
            return Err(refusal.because("in_use").about("network", name));
        }
        if self.port == Some(intent.settings.data_path_port) {
            let message = format!(
                "{PORT} must differ from data-path-port, {}",
                intent.settings.data_path_port
            );
            return Err(ApiError::new(Code::Invalid, message, "choose another port"));
        }
        Ok(())
    }
}

/// The rows in the table of settings.
pub fn views(fields: &Fields) -> [SettingView; 2] {
    [
        SettingView {
            key: SWITCH.to_owned(),
            value: word(fields.wants_encryption()).to_owned(),
            default: word(false).to_owned(),
            range: SWITCH_RANGE.to_owned(),
            help: "whether WireGuard encrypts the tunnel between nodes".to_owned(),
        },
        SettingView {
            key: PORT.to_owned(),
            value: fields.encryption_port().to_string(),
            default: DEFAULT_PORT.to_string(),
            range: PORT_RANGE.to_owned(),
            help: "UDP port of WireGuard".to_owned(),
        },
    ]
}
