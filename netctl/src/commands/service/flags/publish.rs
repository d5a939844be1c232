//! Published ports, and what the service's name leads to.

use std::str::FromStr;

use clap::{Args, ValueEnum};
use model::{
    ApiError, BadValue, PortSpec, ServiceSpec,
    spec::{EndpointMode, parse_ports},
};

#[derive(Debug, Args)]
pub(super) struct PublishFlags {
    /// Port to publish: 80, 80:8080 (on the nodes, then in the tasks), 53/udp, 3868/sctp (not while a node balances by
    /// eBPF), auto:80 (a free one of 30000-32767),
    /// 192.0.2.1:80, [2001:db8::1]:80 or eth0:80 (there alone), 8000-8010:9000-9010, or the long form
    /// published=80,target=8080,protocol=tcp,mode=host (on the nodes of its tasks alone); may be repeated. An update keeps
    /// the other published ports; '' takes all away.
    #[arg(short, long, value_name = "PORT")]
    publish: Vec<Ports>,
    /// What its name leads to: a virtual address (vip), or the addresses of its ready tasks (dnsrr); default: vip.
    #[arg(long, visible_alias = "mode", value_name = "vip|dnsrr")]
    endpoint_mode: Option<EndpointModeArg>,
    /// Whether tasks.NAME and the names of single tasks lead to tasks that are not ready yet, too: for members of a database
    /// that become ready once they have found each other. The virtual address never does.
    #[arg(
        long,
        alias = "publish-not-ready",
        value_name = "true|false",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    names_before_ready: Option<bool>,
}

/// What one `--publish` says: a port, a range of them, or none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ports(pub(crate) Vec<PortSpec>);

impl FromStr for Ports {
    type Err = BadValue;
    fn from_str(s: &str) -> Result<Self, BadValue> {
        match s {
            "" => Ok(Ports(Vec::new())),
            _ => parse_ports(s).map(Ports),
        }
    }
}

/// Lays ports over those that are published. One takes the place of another that is published at the same port; an empty
/// one takes all away.
pub(crate) fn put(ports: &mut Vec<PortSpec>, given: &[Ports]) {
    if given.iter().any(|Ports(p)| p.is_empty()) {
        ports.clear();
    }
    let given: Vec<PortSpec> = given.iter().flat_map(|Ports(p)| p).copied().collect();
    let replaced = |has: &PortSpec| given.iter().any(|p| p == has || (!p.is_auto() && p.key() == has.key()));
    ports.retain(|has| !replaced(has));
    ports.extend(given);
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum EndpointModeArg {
    Vip,
    Dnsrr,
}

impl PublishFlags {
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        put(&mut spec.publish, &self.publish);
        match self.endpoint_mode {
            Some(EndpointModeArg::Vip) => spec.endpoint_mode = EndpointMode::Vip,
            Some(EndpointModeArg::Dnsrr) => spec.endpoint_mode = EndpointMode::Dnsrr,
            None => {}
        }
        spec.names_before_ready = self.names_before_ready.unwrap_or(spec.names_before_ready);
        Ok(())
    }
}
