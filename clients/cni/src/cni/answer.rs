//! Turns netd's responses and errors into the JSON that the CNI specification prescribes.

use model::{ApiError, Code, api::AttachmentView, hint, reasons::problem_lines};
use serde_json::{Value, json};

use crate::input::{address, resolver_values};

/// The versions of the specification that the plug-in supports.
pub const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// The `code` of a CNI error. The specification defines those below 100.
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

/// An error with the code under which the runtime gets it.
#[derive(Debug)]
pub struct Failure(pub ErrorCode, pub ApiError);

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Failure {
        let code = match error.code {
            _ if error.retryable => ErrorCode::TryLater,
            Code::Locked => ErrorCode::TryLater,
            Code::NotFound if error.about.as_ref().is_some_and(|about| about.kind == "endpoint") => {
                ErrorCode::UnknownContainer
            }
            Code::Invalid | Code::NotFound => ErrorCode::Config,
            _ => ErrorCode::Refused,
        };
        Failure(code, error)
    }
}

impl Failure {
    pub fn to_json(&self, config: &Value) -> Value {
        let Failure(code, error) = self;
        json!({"cniVersion": version_of(config), "code": *code as u8, "msg": hint::inline(&error.message, &error.hint)})
    }
}

/// Returns the version for the response, which is that of the call.
pub fn version_of(config: &Value) -> &str {
    config["cniVersion"].as_str().unwrap_or("1.1.0")
}

/// The host's end of a container's veth.
pub struct HostInterface {
    pub name: String,
    pub mac: String,
}

/// Builds the result of ADD, by appending to the result of earlier plug-ins in the chain.
pub fn result(config: &Value, view: &AttachmentView, host: Option<HostInterface>) -> Value {
    let version = version_of(config);
    let endpoint = &view.endpoint;
    let earlier = |key: &str| config["prevResult"][key].as_array().cloned().unwrap_or_default();
    let mut interfaces = earlier("interfaces");
    let mut ips = earlier("ips");
    let mut routes = earlier("routes");

    interfaces.extend(host.map(|host| json!({"name": host.name, "mac": host.mac})));
    for assigned in &view.addresses {
        // The container's interface is appended below, so its index is the list's present length.
        let mut ip = json!({"address": assigned.address, "gateway": assigned.gateway, "interface": interfaces.len()});
        if version.starts_with("0.") {
            ip["version"] = if assigned.gateway.is_ipv4() { "4" } else { "6" }.into();
        }
        ips.push(ip);
        routes.push(json!({"dst": assigned.address.trunc(), "gw": assigned.gateway}));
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
        return failure(&problem_lines::decode_line(problem).message);
    }

    let Some(previous) = config["prevResult"]["ips"].as_array() else {
        return Ok(());
    };
    let previous = Vec::from_iter(previous.iter().filter_map(|ip| address(ip["address"].as_str()?).ok()));
    match view
        .addresses
        .iter()
        .find(|assigned| !previous.contains(&assigned.address.addr()))
    {
        Some(assigned) => failure(&format!("prevResult lacks its address {}", assigned.address)),
        None => Ok(()),
    }
}
