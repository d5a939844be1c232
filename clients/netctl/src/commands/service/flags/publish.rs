//! Flags of `service create` and `update` for published ports, and for what the service's name resolves to.

use std::str::FromStr;

use clap::{Args, ValueEnum};
use model::{
    ApiError, BadValue, ServiceSpec,
    spec::{EndpointMode, PortList},
};

#[derive(Debug, Args)]
#[command(next_help_heading = "Names and ports")]
pub(super) struct PublishFlags {
    /// Port to publish, e.g. 80, 80:8080 (node port:task port) or 53/udp; may be repeated.
    ///
    /// Other forms: auto:80 (a free port in 30000-32767); 10000-30000/udp or 8000-8010:9000-9010 (a range);
    /// 192.0.2.1:80, [2001:db8::1]:80 or eth0:80 (one address or interface); 3868/sctp;
    /// published=80,target=8080,protocol=tcp,mode=host (only on nodes that run a task).
    ///
    /// An update keeps the other published ports; '' removes them all.
    #[arg(short, long, value_name = "PORT")]
    publish: Vec<Ports>,
    /// Resolve the service's name to a virtual address (vip) or to its ready tasks (dnsrr); default: vip.
    #[arg(long, value_name = "vip|dnsrr")]
    endpoint_mode: Option<EndpointModeArg>,
    /// Include tasks that are not ready in tasks.NAME and in per-task names, e.g. for database members that must find
    /// each other first. The virtual address still uses only ready tasks.
    #[arg(
        long,
        value_name = "true|false",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true"
    )]
    names_before_ready: Option<bool>,
}

/// The value of one `--publish`: a port, a range, or empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ports(pub(crate) PortList);

impl FromStr for Ports {
    type Err = BadValue;
    fn from_str(s: &str) -> Result<Self, BadValue> {
        match s {
            "" => Ok(Ports(PortList::default())),
            _ => s.parse().map(Ports),
        }
    }
}

/// Merges `given` into `spec`. A port replaces one with the same published port; an empty value clears the list.
pub(crate) fn merge_ports(spec: &mut ServiceSpec, given: &[Ports]) {
    let clears = given.iter().any(|Ports(list)| list.is_empty());
    let mut list = if clears {
        PortList::default()
    } else {
        PortList::of(spec)
    };

    list.put(PortList {
        ports: given.iter().flat_map(|Ports(list)| &list.ports).copied().collect(),
        ranges: given.iter().flat_map(|Ports(list)| &list.ranges).copied().collect(),
    });
    list.store(spec);
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum EndpointModeArg {
    Vip,
    Dnsrr,
}

impl PublishFlags {
    pub(super) fn apply(&self, spec: &mut ServiceSpec) -> Result<(), ApiError> {
        merge_ports(spec, &self.publish);
        match self.endpoint_mode {
            Some(EndpointModeArg::Vip) => spec.endpoint_mode = EndpointMode::Vip,
            Some(EndpointModeArg::Dnsrr) => spec.endpoint_mode = EndpointMode::Dnsrr,
            None => {}
        }
        spec.names_before_ready = self.names_before_ready.unwrap_or(spec.names_before_ready);
        Ok(())
    }
}
