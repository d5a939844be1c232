//! The protocol of CNI, up to specification 1.1.

mod add;
mod answer;

use std::collections::{BTreeMap, BTreeSet};

use model::{EndpointId, Name, api::AttachmentCreate};
use serde::Deserialize;
use serde_json::Value;

use crate::input::{VALID_ATTACHMENTS, decode, endpoint_id, invalid};
pub use answer::{ErrorCode, Failure, HostInterface, VERSIONS, check, result, version_of};

pub type Environment = BTreeMap<String, String>;

#[derive(Debug, PartialEq)]
pub enum Call {
    Add(EndpointId, AttachmentCreate),
    Del(EndpointId),
    Check(EndpointId),
    /// Without `valid`, the runtime does not know which attachments are in use.
    Gc {
        owner: String,
        valid: Option<BTreeSet<EndpointId>>,
    },
    Status(Name),
    Version,
}

/// DEL reads no more than this, so that it succeeds with a configuration that ADD has refused.
#[derive(Deserialize)]
struct Named {
    name: String,
}

#[derive(Deserialize)]
struct ValidAttachment {
    #[serde(rename = "containerID")]
    container: String,
    ifname: String,
}

pub fn parse(environment: &Environment, config: &Value) -> Result<Call, Failure> {
    let bad_variable = |message: String| Failure(ErrorCode::Environment, invalid(message, ""));
    let variable = |name: &str| {
        let value = environment.get(name).filter(|value| !value.is_empty());
        value
            .map(String::as_str)
            .ok_or_else(|| bad_variable(format!("the variable {name} is missing or empty")))
    };
    let command = variable("CNI_COMMAND")?;
    if command == "VERSION" {
        return Ok(Call::Version);
    }
    let Named { name } = decode(config)?;
    let owner = format!("cni:{name}");
    let id = || {
        Ok::<_, Failure>(endpoint_id(
            &owner,
            variable("CNI_CONTAINERID")?,
            variable("CNI_IFNAME")?,
        )?)
    };
    if command != "DEL" {
        check_version(config)?;
    }
    Ok(match command {
        "ADD" => {
            let container = add::Container {
                id: variable("CNI_CONTAINERID")?,
                netns: variable("CNI_NETNS")?,
                interface: variable("CNI_IFNAME")?,
                arguments: add::arguments(environment).map_err(|e| Failure(ErrorCode::Environment, e))?,
            };
            add::check_keys(config).map_err(|e| Failure(ErrorCode::UnsupportedField, e))?;
            Call::Add(id()?, add::request(&owner, &container, config)?)
        }
        "DEL" => Call::Del(id()?),
        "CHECK" => Call::Check(id()?),
        "GC" => Call::Gc {
            valid: valid_ids(&owner, config)?,
            owner,
        },
        "STATUS" => Call::Status(add::network(config)?),
        other => {
            return Err(bad_variable(format!(
                "CNI_COMMAND={other} is none of ADD, DEL, CHECK, GC, STATUS and VERSION"
            )));
        }
    })
}

fn check_version(config: &Value) -> Result<(), Failure> {
    let version = &config["cniVersion"];
    if VERSIONS.iter().any(|known| version == known) {
        return Ok(());
    }
    let message = format!("cniVersion {version} is none of {}", VERSIONS.join(", "));
    Err(Failure(
        ErrorCode::Version,
        invalid(message, r#""cniVersion": "1.0.0""#),
    ))
}

fn valid_ids(owner: &str, config: &Value) -> Result<Option<BTreeSet<EndpointId>>, Failure> {
    let Some(listed) = VALID_ATTACHMENTS.iter().find_map(|key| config.get(key)) else {
        return Ok(None);
    };
    let listed: Vec<ValidAttachment> = decode(listed)?;
    let ids = listed
        .iter()
        .map(|valid| endpoint_id(owner, &valid.container, &valid.ifname));
    Ok(Some(ids.collect::<Result<_, _>>()?))
}
