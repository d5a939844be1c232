//! Binary form of a service, in the log, in snapshots and between nodes. Its fields have neither names nor defaults.
//!
//! Fields that came after the first release follow the last old field, and only if they are not at their defaults. So
//!  a record without them has the same bytes as ever, which old releases can read.

use super::{
    EndpointMode, Health, Job, Lb, Limits, Mode, PlacementSpec, PortSpec, Restart, RollingUpdate, RunSpec, ServiceSpec,
    SourceIp, Sticky, Timeouts, Traffic, json::Json,
};
use crate::{ids::Name, row::Aliases};
use ipnet::IpNet;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};

macro_rules! packed {
    ($($field:ident: $type:ty),+ $(,)?) => {
        #[derive(Serialize, Deserialize)]
        struct Packed {
            $($field: $type,)+
            last: Last,
        }

        impl From<ServiceSpec> for Packed {
            fn from(s: ServiceSpec) -> Packed {
                let later = Later {
                    lb: s.traffic.lb,
                    source_ip: s.traffic.source_ip,
                    allow_from: s.traffic.allow_from,
                    timeouts: s.traffic.timeouts,
                };
                let further = [
                    s.names_before_ready.then_some(Further::NamesBeforeReady),
                    s.runner.map(Further::Runner),
                    (s.limits != Limits::default()).then_some(Further::Limits(s.limits)),
                    s.run.filter(|run| **run != RunSpec::default()).map(Further::Run),
                    s.job.map(Further::Job),
                    (!s.annotations.is_empty()).then_some(Further::Annotations(s.annotations)),
                    (!s.aliases.is_empty()).then_some(Further::Aliases(s.aliases)),
                    s.ports_optional.then_some(Further::PortsOptional),
                    s.monitor_overlaps.then_some(Further::MonitorOverlaps),
                    s.traffic.sticky.map(Further::Sticky),
                ];
                Packed {
                    last: Last::new(s.attachable, later, further.into_iter().flatten().collect()),
                    $($field: s.$field,)+
                }
            }
        }

        impl From<Packed> for ServiceSpec {
            fn from(p: Packed) -> ServiceSpec {
                let (attachable, later, further) = match p.last {
                    Last::No => (false, Later::default(), Vec::new()),
                    Last::Yes => (true, Later::default(), Vec::new()),
                    Last::NoAnd(later) => (false, later, Vec::new()),
                    Last::YesAnd(later) => (true, later, Vec::new()),
                    Last::With(attachable, later, further) => (attachable, later, further),
                };
                let (mut names_before_ready, mut runner, mut limits) = (false, None, Limits::default());
                let (mut run, mut job, mut sticky) = (None, None, None);
                let (mut annotations, mut aliases) = (BTreeMap::new(), BTreeMap::new());
                let (mut ports_optional, mut monitor_overlaps) = (false, false);
                for field in further {
                    match field {
                        Further::NamesBeforeReady => names_before_ready = true,
                        Further::Runner(name) => runner = Some(name),
                        Further::Limits(set) => limits = set,
                        Further::Run(set) => run = Some(set),
                        Further::Job(set) => job = Some(set),
                        Further::Annotations(set) => annotations = set,
                        Further::Aliases(set) => aliases = set,
                        Further::PortsOptional => ports_optional = true,
                        Further::MonitorOverlaps => monitor_overlaps = true,
                        Further::Sticky(set) => sticky = Some(set),
                    }
                }
                ServiceSpec {
                    names_before_ready,
                    runner,
                    limits,
                    run,
                    job,
                    annotations,
                    aliases,
                    ports_optional,
                    monitor_overlaps,
                    $($field: p.$field,)+
                    attachable,
                    traffic: Traffic {
                        lb: later.lb,
                        source_ip: later.source_ip,
                        allow_from: later.allow_from,
                        timeouts: later.timeouts,
                        sticky,
                    },
                }
            }
        }
    };
}

// In the order of the first release. Do not add fields here.
packed! {
    networks: Vec<Name>,
    mode: Mode,
    replicas: u32,
    command: Vec<String>,
    env: BTreeMap<String, String>,
    hostname: Option<String>,
    labels: BTreeMap<String, String>,
    publish: Vec<PortSpec>,
    endpoint_mode: EndpointMode,
    health: Option<Health>,
    restart: Restart,
    update: RollingUpdate,
    rollback: RollingUpdate,
    placement: PlacementSpec,
    stop_grace_ms: u64,
    drain_timeout_ms: u64,
}

/// `attachable` was a byte, 0 or 1, so the first two variants must stay first.
#[derive(Serialize, Deserialize)]
enum Last {
    No,
    Yes,
    NoAnd(Later),
    YesAnd(Later),
    With(bool, Later, Vec<Further>),
}

/// Fields that came after [`Later`]. Each appears in a record only if it is set. Append new variants.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Further {
    NamesBeforeReady,
    Runner(Name),
    Limits(Limits),
    Run(#[serde(serialize_with = "to_json", deserialize_with = "from_json")] Box<RunSpec>),
    Job(Job),
    Annotations(BTreeMap<String, String>),
    Aliases(BTreeMap<Name, Aliases>),
    PortsOptional,
    MonitorOverlaps,
    Sticky(Sticky),
}

fn to_json<S: Serializer>(value: &impl Serialize, to: S) -> Result<S::Ok, S::Error> {
    serde_json::to_string(value)
        .map_err(serde::ser::Error::custom)?
        .serialize(to)
}

fn from_json<'de, D: Deserializer<'de>, T: serde::de::DeserializeOwned>(from: D) -> Result<T, D::Error> {
    serde_json::from_str(&String::deserialize(from)?).map_err(serde::de::Error::custom)
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct Later {
    lb: Lb,
    source_ip: SourceIp,
    allow_from: BTreeSet<IpNet>,
    timeouts: Timeouts,
}

impl Last {
    fn new(attachable: bool, later: Later, further: Vec<Further>) -> Last {
        if !further.is_empty() {
            return Last::With(attachable, later, further);
        }
        match (attachable, later == Later::default()) {
            (false, true) => Last::No,
            (true, true) => Last::Yes,
            (false, false) => Last::NoAnd(later),
            (true, false) => Last::YesAnd(later),
        }
    }
}

impl ServiceSpec {
    /// Whether a field is set that release 0.1 cannot read.
    pub fn has_further_fields(&self) -> bool {
        !self.traffic.lb.is_in_0_1()
            || self.names().any(Name::is_newer)
            || matches!(Packed::from(self.clone()).last, Last::With(..))
    }
}

impl Serialize for ServiceSpec {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match to.is_human_readable() {
            true => Json::from(self.clone()).serialize(to),
            false => Packed::from(self.clone()).serialize(to),
        }
    }
}

impl<'de> Deserialize<'de> for ServiceSpec {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        match from.is_human_readable() {
            true => Json::deserialize(from).map(ServiceSpec::from),
            false => Packed::deserialize(from).map(ServiceSpec::from),
        }
    }
}
