//! Specifications from users: networks, services, published ports.

mod access_error;
mod addresses;
mod docker_health;
mod driver_options;
mod egress;
mod file_kind;
mod gpus;
mod health;
mod host_access;
mod https_route;
pub mod image;
mod job;
mod lb;
mod limits;
pub mod linux;
mod locality;
mod mount;
mod namespaces;
mod packed;
mod placement;
mod policies;
mod policy_mode;
mod port;
mod port_list;
mod port_range;
mod restart;
mod rolling;
mod run;
mod service;
pub mod template;
mod traffic;

use std::collections::BTreeMap;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use serde::{Deserialize, Serialize};

use crate::ids::Vni;

pub use access_error::AccessError;
pub use addresses::Ipam;
pub use docker_health::DockerHealth;
pub use driver_options::DriverOptions;
pub use egress::Egress;
pub use file_kind::FileKind;
pub use gpus::GpuRequest;
pub use health::{Health, Probe};
pub use host_access::{HostAccess, HostDevice, IpcMode};
pub use https_route::{AcmeChallenge, HttpsRoute, HttpsRouteSpec, UpstreamProtocol};
pub use job::Job;
pub use lb::Lb;
pub use limits::Limits;
pub use locality::Locality;
pub use mount::{BindOptions, FileReference, Mount, MountKind, Submounts};
pub use namespaces::JoinedNamespaces;
pub use placement::{PlacementSpec, Resources, Strategy};
pub use policies::{Behaviour, Policies, RestartBackoff, RestartScope, Unplaced, VolumePolicy};
pub use policy_mode::PolicyMode;
pub use port::{PortKey, PortSpec, PublishAddress, PublishMode, parse_ports};
pub use port_list::PortList;
pub use port_range::PortRange;
pub use restart::{Condition, Restart};
pub use rolling::{FailureAction, Monitor, Order, RollingUpdate};
pub use run::{RunSpec, Ulimit};
pub use service::{EndpointMode, Mode, ServiceSpec, lead_elsewhere};
pub use traffic::{FlowTimeouts, SourceIp, Sticky, Timeouts, Traffic};

/// Specification of a network. Missing subnets come from the cluster's default pools.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(feature = "schema", derive(schemars::JsonSchema))]
pub struct NetworkSpec {
    /// IPv4 subnet, /8 to /29. It must not overlap another network or a route of a host. Default: a free part of
    /// `default-addr-pool`.
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub subnet: Option<Ipv4Net>,
    /// Whether tasks get IPv6 addresses as well.
    pub ipv6: bool,
    /// IPv6 subnet, /48 to /104. Implies `ipv6`. Default with `ipv6`: a /64 of the cluster's ULA prefix.
    #[cfg_attr(feature = "schema", schemars(with = "Option<String>"))]
    pub subnet6: Option<Ipv6Net>,
    /// More subnets besides `subnet` and `subnet6`, at most 32.
    // The log holds them in `NetworkFields`.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    #[serde(with = "crate::json_only")]
    #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
    pub further_subnets: Vec<IpNet>,
    /// Whether the network is isolated: no masquerading, and no names are forwarded.
    pub internal: bool,
    /// MTU in the network, bytes. Default: the underlay's minus the VXLAN overhead, 50 (70 over IPv6).
    pub mtu: Option<u16>,
    /// VXLAN network identifier. Default: a free one.
    pub vni: Option<Vni>,
    /// Body (JSON) of Docker's `POST /networks/create`, such as for macvlan. Each node's Docker creates that network and
    /// connects the tasks' containers to it as well.
    // The log holds it in `NetworkFields`.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    #[serde(serialize_with = "crate::json_only::serialize")]
    #[serde(deserialize_with = "crate::json_only::deserialize")]
    pub docker_network: Option<String>,
    /// Limits on the addresses that the network gives out.
    // The log holds it in `NetworkFields`.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    #[serde(serialize_with = "crate::json_only::serialize")]
    #[serde(deserialize_with = "crate::json_only::deserialize")]
    pub ipam: Ipam,
    /// Turns encryption between nodes on, for the whole cluster. The network gets no endpoint before that is done.
    // The log holds it in `NetworkFields`.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    #[serde(serialize_with = "crate::json_only::serialize")]
    #[serde(deserialize_with = "crate::json_only::deserialize")]
    pub encrypted: bool,
    // The log holds the last two fields in `Command::Annotated`.
    /// User-defined labels.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    #[serde(serialize_with = "crate::json_only::serialize")]
    #[serde(deserialize_with = "crate::json_only::deserialize")]
    pub labels: BTreeMap<String, String>,
    /// Text that programs keep with it. With the labels, 64 KiB at most.
    #[serde(default, skip_serializing_if = "crate::defaults::is_default")]
    #[serde(serialize_with = "crate::json_only::serialize")]
    #[serde(deserialize_with = "crate::json_only::deserialize")]
    pub annotations: BTreeMap<String, String>,
}

impl NetworkSpec {
    /// The subnets that it asks for.
    pub fn subnets(&self) -> impl Iterator<Item = IpNet> {
        let first = [self.subnet.map(IpNet::V4), self.subnet6.map(IpNet::V6)];
        first.into_iter().flatten().chain(self.further_subnets.iter().copied())
    }

    /// The first of each family becomes `subnet` or `subnet6`.
    pub fn add_subnet(&mut self, subnet: IpNet) {
        match subnet {
            IpNet::V4(first) if self.subnet.is_none() => self.subnet = Some(first),
            IpNet::V6(first) if self.subnet6.is_none() => self.subnet6 = Some(first),
            _ => self.further_subnets.push(subnet),
        }
    }
}
