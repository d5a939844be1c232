//! Writes CNI's results and errors.

use model::{ApiError, Code, api::AttachmentView, hint};
use serde_json::{Value, json};

use crate::input::{address, resolver_values};

pub const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// The specification defines those below 100.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorCode {
    Version = 1,
    UnsupportedField = 2,
    UnknownContainer = 3,
    Environment = 4,
    Undecodable = 6,
    Config = 7,
    TryLater = 11,
    NotAvailable = 50,
    /// Like `NotAvailable`, and running containers are affected too.
    Limited = 51,
    Refused = 100,
}

#[derive(Debug)]
pub struct Failure(pub ErrorCode, pub ApiError);

impl From<ApiError> for Failure {
    fn from(e: ApiError) -> Failure {
        let code = match e.code {
            _ if e.retryable => ErrorCode::TryLater,
            Code::Locked => ErrorCode::TryLater,
            Code::NotFound if e.about.as_ref().is_some_and(|about| about.kind == "endpoint") => {
                ErrorCode::UnknownContainer
            }
            Code::Invalid | Code::NotFound => ErrorCode::Config,
            _ => ErrorCode::Refused,
        };
        Failure(code, e)
    }
}

impl Failure {
    pub fn to_json(&self, config: &Value) -> Value {
        let Failure(code, e) = self;
        json!({"cniVersion": version_of(config), "code": *code as u8, "msg": hint::inline(&e.message, &e.hint)})
    }
}

/// The version of the answer: that of the call.
pub fn version_of(config: &Value) -> &str {
    config["cniVersion"].as_str().unwrap_or("1.1.0")
}

/// The host's end of a container's veth.
pub struct HostInterface {
    pub name: String,
    pub mac: String,
}

/// The result of ADD, after that of earlier plug-ins in the list.
pub fn result(config: &Value, view: &AttachmentView, host: Option<HostInterface>) -> Value {
    let (version, endpoint) = (version_of(config), &view.endpoint);
    let earlier = |key: &str| config["prevResult"][key].as_array().cloned().unwrap_or_default();
    let (mut interfaces, mut ips, mut routes) = (earlier("interfaces"), earlier("ips"), earlier("routes"));
    interfaces.extend(host.map(|host| json!({"name": host.name, "mac": host.mac})));
    for own in &view.addresses {
        let mut ip = json!({"address": own.address, "gateway": own.gateway, "interface": interfaces.len()});
        if version.starts_with("0.") {
            ip["version"] = if own.gateway.is_ipv4() { "4" } else { "6" }.into();
        }
        ips.push(ip);
        routes.push(json!({"dst": own.address.trunc(), "gw": own.gateway}));
    }
    let mut interface = json!({"name": endpoint.interface, "mac": endpoint.mac.to_string(), "sandbox": endpoint.netns});
    if version == "1.1.0" {
        interface["mtu"] = endpoint.mtu.into();
    }
    interfaces.push(interface);
    let resolver = |key| resolver_values(&endpoint.resolv_conf, key);
    let dns =
        json!({"nameservers": resolver("nameserver"), "search": resolver("search"), "options": resolver("options")});
    json!({"cniVersion": version, "interfaces": interfaces, "ips": ips, "routes": routes, "dns": dns})
}

/// Fails if the attachment has a problem, or other addresses than the runtime remembers.
pub fn check(config: &Value, view: &AttachmentView) -> Result<(), ApiError> {
    let failure = |why: &str| {
        let message = format!("endpoint {}: {why}", view.endpoint.id);
        Err(ApiError::new(Code::Conflict, message, "netctl status"))
    };
    if let Some(problem) = &view.endpoint.problem {
        return failure(hint::split(problem).0);
    }
    let Some(remembered) = config["prevResult"]["ips"].as_array() else {
        return Ok(());
    };
    let remembered = Vec::from_iter(remembered.iter().filter_map(|ip| address(ip["address"].as_str()?).ok()));
    match view
        .addresses
        .iter()
        .find(|own| !remembered.contains(&own.address.addr()))
    {
        Some(own) => failure(&format!("prevResult lacks its address {}", own.address)),
        None => Ok(()),
    }
}
