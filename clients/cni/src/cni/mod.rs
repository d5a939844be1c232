//! The Container Network Interface (CNI), up to specification 1.1.
//!
//! A runtime runs the plug-in with the command in environment variables and the configuration on standard
//! input. [`parse`] turns both into a [`Call`], and [`result`] and [`Failure`] produce the output.

mod add;
mod answer;

use std::collections::{BTreeMap, BTreeSet};

use model::{EndpointId, Name, api::AttachmentCreate};
use serde::Deserialize;
use serde_json::Value;

use crate::input::{VALID_ATTACHMENTS, decode, endpoint_id, invalid};
pub use answer::{ErrorCode, Failure, HostInterface, VERSIONS, check, result, version_of};

pub type Environment = BTreeMap<String, String>;

/// A parsed CNI command. An [`EndpointId`] is netd's name for one interface of a container.
#[derive(Debug, PartialEq)]
pub enum Call {
    Add(EndpointId, AttachmentCreate),
    Del(EndpointId),
    Check(EndpointId),
    /// Detaches all of `owner`'s attachments but `valid`. `None` means that the runtime does not know which are
    /// in use.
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

/// Parses and validates a call.
pub fn parse(environment: &Environment, config: &Value) -> Result<Call, Failure> {
    let command = required_variable(environment, "CNI_COMMAND")?;
    if command == "VERSION" {
        return Ok(Call::Version);
    }

    let Named { name } = decode(config)?;
    let owner = format!("cni:{name}");
    if command != "DEL" {
        check_version(config)?;
    }

    Ok(match command {
        "ADD" => {
            let container = add::Container {
                id: required_variable(environment, "CNI_CONTAINERID")?,
                netns: required_variable(environment, "CNI_NETNS")?,
                interface: required_variable(environment, "CNI_IFNAME")?,
                arguments: add::parse_arguments(environment).map_err(|error| Failure(ErrorCode::Environment, error))?,
            };
            add::check_keys(config).map_err(|error| Failure(ErrorCode::UnsupportedField, error))?;
            Call::Add(
                endpoint_of_call(environment, &owner)?,
                add::build_request(&owner, &container, config)?,
            )
        }
        "DEL" => Call::Del(endpoint_of_call(environment, &owner)?),
        "CHECK" => Call::Check(endpoint_of_call(environment, &owner)?),
        "GC" => Call::Gc {
            valid: valid_ids(&owner, config)?,
            owner,
        },
        "STATUS" => Call::Status(add::network_name(config)?),
        other => {
            return Err(bad_variable(format!(
                "CNI_COMMAND={other} is none of ADD, DEL, CHECK, GC, STATUS and VERSION"
            )));
        }
    })
}

fn bad_variable(message: String) -> Failure {
    Failure(ErrorCode::Environment, invalid(message, ""))
}

fn required_variable<'a>(environment: &'a Environment, name: &str) -> Result<&'a str, Failure> {
    match environment.get(name) {
        Some(value) if !value.is_empty() => Ok(value),
        _ => Err(bad_variable(format!("the variable {name} is missing or empty"))),
    }
}

fn endpoint_of_call(environment: &Environment, owner: &str) -> Result<EndpointId, Failure> {
    let container = required_variable(environment, "CNI_CONTAINERID")?;
    let interface = required_variable(environment, "CNI_IFNAME")?;
    Ok(endpoint_id(owner, container, interface)?)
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

/// Returns the attachments that GC must keep, or `None` if the runtime sent no list.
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
