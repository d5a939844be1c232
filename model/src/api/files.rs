//! Requests and answers about secrets and configs. Both are files that the managers store and tasks read.

use std::{collections::BTreeMap, fmt, str::FromStr};

use base64::{Engine, prelude::BASE64_STANDARD};
use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error};

pub use crate::spec::FileKind;
use crate::{
    defaults::is_default,
    ids::{BadValue, Name},
};

/// Name of a secret or config, by Swarm's rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FileName(String);

impl FromStr for FileName {
    type Err = BadValue;

    fn from_str(text: &str) -> Result<Self, BadValue> {
        let plain = |c: char| c.is_ascii_alphanumeric();
        let valid = text.len() <= 64 && text.chars().all(|c| plain(c) || "-_.".contains(c));
        if valid && text.starts_with(plain) && text.ends_with(plain) {
            return Ok(FileName(text.to_owned()));
        }
        let why = "is not 1 to 64 letters, digits, '-', '_' and '.' with a letter or digit at both ends";
        Err(BadValue::new("name", text, why, "db_password.v2"))
    }
}

impl fmt::Display for FileName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Bytes in base64 (RFC 4648, section 4). No error or log quotes them.
#[derive(Clone, PartialEq, Eq, Default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct Payload(#[cfg_attr(feature = "schema", schemars(with = "String"))] pub Vec<u8>);

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Payload(..)")
    }
}

impl Serialize for Payload {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match to.is_human_readable() {
            true => to.serialize_str(&BASE64_STANDARD.encode(&self.0)),
            false => to.serialize_bytes(&self.0),
        }
    }
}

impl<'de> Deserialize<'de> for Payload {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        if !from.is_human_readable() {
            return <&[u8]>::deserialize(from).map(|bytes| Payload(bytes.to_vec()));
        }
        // The errors of serde and base64 quote their input.
        let bytes = String::deserialize(from)
            .ok()
            .and_then(|text| BASE64_STANDARD.decode(text).ok());
        bytes
            .map(Payload)
            .ok_or_else(|| D::Error::custom("expected base64 without line breaks"))
    }
}

/// `PUT /v1/secrets/NAME` and `PUT /v1/configs/NAME`. Only labels and annotations can change later.
// The log holds these fields in this order.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct FileSpec {
    /// The content: 1 to 511,999 bytes for a secret, to 1,023,999 for a config.
    pub data: Payload,
    /// User-defined labels, 16 KiB at most.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Whether the content is a template, which netd expands for each task.
    #[serde(default)]
    pub template: bool,
    // The log holds them in `Command::Annotated`.
    /// Text that programs keep with it, 4 KiB at most.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    #[serde(serialize_with = "crate::json_only::serialize")]
    #[serde(deserialize_with = "crate::json_only::deserialize")]
    pub annotations: BTreeMap<String, String>,
}

/// `PATCH /v1/secrets/NAME` and `PATCH /v1/configs/NAME`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
#[serde(deny_unknown_fields)]
pub struct FilePatch {
    /// Labels to set. Null removes one.
    #[serde(default)]
    pub labels: BTreeMap<String, Option<String>>,
    /// Annotations to set; null removes one.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub annotations: BTreeMap<String, Option<String>>,
}

/// A secret or config. `GET /v1/secrets` and `GET /v1/configs` return a list of these, `.../NAME` one.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct FileView {
    /// Its name.
    pub name: String,
    /// Revision that created it. It tells apart two that had the same name.
    pub created: u64,
    /// Revision that last changed it.
    pub changed: u64,
    /// User-defined labels.
    pub labels: BTreeMap<String, String>,
    /// Whether the content is a template.
    pub template: bool,
    /// Services that keep it from being removed.
    pub services: Vec<Name>,
    /// The content of a config. Absent in lists and for secrets.
    #[serde(default, skip_serializing_if = "is_default")]
    pub data: Option<Payload>,
    /// Id, version and times.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub meta: crate::Meta,
    /// Text that programs keep with it.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    pub annotations: BTreeMap<String, String>,
}

/// `GET /v1/tasks/ID/files`: the secrets and configs of a task on this node. Keep them off the disk.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TaskFiles {
    /// The secrets, then the configs.
    pub files: Vec<TaskFile>,
    /// The content of `run.registry_secret`, for the runner alone.
    #[serde(default, skip_serializing_if = "is_default")]
    pub registry_auth: Option<Payload>,
    /// Whether a template uses the id of the container's run. Fetch the files for each run then, with `run=ID`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub per_run: bool,
}

/// A file to show to a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct TaskFile {
    /// Absolute path inside the task.
    pub path: String,
    /// Owner.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// Permission bits.
    pub mode: u32,
    /// The content, with templates expanded.
    pub data: Payload,
}
