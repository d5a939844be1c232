//! Binary form of a service, in the log, in snapshots and between nodes. Its fields have neither names nor defaults.
//!
//! A fixed list of fields comes first. The others follow only if they are not at their defaults. Stored logs have these
//! bytes, so the encoding must not change.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{
    EndpointMode, Health, Job, Lb, Limits, Mode, PlacementSpec, PortSpec, Restart, RollingUpdate, RunSpec, ServiceSpec,
    SourceIp, Sticky, Timeouts,
    service::{declaration::NamedFields, json},
};
use crate::{aliases::Aliases, ids::Name};

macro_rules! packed {
    ($($field:ident: $type:ty),+ $(,)?) => {
        #[derive(Serialize, Deserialize)]
        struct Packed {
            $($field: $type,)+
            last: Last,
        }

        impl From<ServiceSpec> for Packed {
            fn from(spec: ServiceSpec) -> Packed {
                let named = NamedFields::of(&spec);
                let later = Later {
                    lb: spec.lb,
                    source_ip: spec.source_ip,
                    allow_from: spec.allow_from,
                    timeouts: spec.timeouts,
                };
                let further = [
                    spec.names_before_ready.then_some(Further::NamesBeforeReady),
                    spec.runner.map(Further::Runner),
                    (spec.limits != Limits::default()).then_some(Further::Limits(spec.limits)),
                    spec.run.filter(|run| **run != RunSpec::default()).map(Further::Run),
                    spec.job.map(Further::Job),
                    (!spec.annotations.is_empty()).then_some(Further::Annotations(spec.annotations)),
                    (!spec.aliases.is_empty()).then_some(Further::Aliases(spec.aliases)),
                    spec.ports_optional.then_some(Further::PortsOptional),
                    spec.monitor_overlaps.then_some(Further::MonitorOverlaps),
                    spec.sticky.map(Further::Sticky),
                    named.map(|fields| Further::Fields(Box::new(fields))),
                ];
                Packed {
                    last: Last::new(spec.attachable, later, further.into_iter().flatten().collect()),
                    $($field: spec.$field,)+
                }
            }
        }

        impl From<Packed> for ServiceSpec {
            fn from(packed: Packed) -> ServiceSpec {
                let (attachable, later, further) = match packed.last {
                    Last::No => (false, Later::default(), Vec::new()),
                    Last::Yes => (true, Later::default(), Vec::new()),
                    Last::NoAnd(later) => (false, later, Vec::new()),
                    Last::YesAnd(later) => (true, later, Vec::new()),
                    Last::With(attachable, later, further) => (attachable, later, further),
                };
                let mut spec = ServiceSpec {
                    $($field: packed.$field,)+
                    attachable,
                    lb: later.lb,
                    source_ip: later.source_ip,
                    allow_from: later.allow_from,
                    timeouts: later.timeouts,
                    ..ServiceSpec::default()
                };
                for field in further {
                    match field {
                        Further::NamesBeforeReady => spec.names_before_ready = true,
                        Further::Runner(name) => spec.runner = Some(name),
                        Further::Limits(limits) => spec.limits = limits,
                        Further::Run(run) => spec.run = Some(run),
                        Further::Job(job) => spec.job = Some(job),
                        Further::Annotations(annotations) => spec.annotations = annotations,
                        Further::Aliases(aliases) => spec.aliases = aliases,
                        Further::PortsOptional => spec.ports_optional = true,
                        Further::MonitorOverlaps => spec.monitor_overlaps = true,
                        Further::Sticky(sticky) => spec.sticky = Some(sticky),
                        Further::Fields(fields) => fields.move_into(&mut spec),
                    }
                }
                spec
            }
        }
    };
}

// The order is that of the stored bytes. Do not add fields here.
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

/// Fields that came after [`Later`]. Each appears in a record only if it is set. Add no variant: new fields go
/// into [`NamedFields`].
#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Further {
    NamesBeforeReady,
    Runner(Name),
    Limits(Limits),
    Run(#[serde(with = "crate::json_text")] Box<RunSpec>),
    Job(Job),
    Annotations(BTreeMap<String, String>),
    Aliases(BTreeMap<Name, Aliases>),
    PortsOptional,
    MonitorOverlaps,
    Sticky(Sticky),
    Fields(#[serde(with = "crate::json_text")] Box<NamedFields>),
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
    /// Whether it needs an addition to the log's original layout.
    pub fn has_further_fields(&self) -> bool {
        !self.lb.is_original()
            || self.names().any(Name::has_underscore)
            || matches!(Packed::from(self.clone()).last, Last::With(..))
    }
}

impl Serialize for ServiceSpec {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        match to.is_human_readable() {
            true => json::serialize(self, to),
            false => Packed::from(self.clone()).serialize(to),
        }
    }
}

impl<'de> Deserialize<'de> for ServiceSpec {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        match from.is_human_readable() {
            true => json::deserialize(from),
            false => Packed::deserialize(from).map(ServiceSpec::from),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// [`web`] followed by a 7, as the release before `lb` wrote it. `attachable` is the byte before the last one.
    const OLD: &str = "010361707000ac0201037372760000000150903f000000000000640000010000e8070000010000e8070000000000000000000000904e904e0107";

    fn octets(hex: &str) -> Vec<u8> {
        let pairs = (0..hex.len()).step_by(2);
        pairs.map(|i| u8::from_str_radix(&hex[i..i + 2], 16).unwrap()).collect()
    }

    fn web(attachable: bool) -> ServiceSpec {
        let then = RollingUpdate {
            monitor_ms: 1_000,
            ..RollingUpdate::default()
        };
        ServiceSpec {
            update: then.clone(),
            rollback: then,
            networks: vec!["app".parse().unwrap()],
            replicas: 300,
            command: vec!["srv".into()],
            publish: vec!["80:8080".parse().unwrap()],
            attachable,
            ..ServiceSpec::default()
        }
    }

    #[test]
    fn old_records_are_read_and_what_asks_for_nothing_new_is_written_as_they_were() {
        for attachable in [true, false] {
            let spec = web(attachable);
            let mut old = octets(OLD);
            let at = old.len() - 2;
            old[at] = u8::from(attachable);
            assert_eq!(postcard::to_allocvec(&(&spec, 7u8)).unwrap(), old);
            assert_eq!(postcard::from_bytes::<(ServiceSpec, u8)>(&old).unwrap(), (spec, 7));
        }
    }

    #[test]
    fn what_is_new_is_read_again_in_both_forms() {
        let later = [
            ServiceSpec {
                runner: Some("vm".parse().unwrap()),
                run: serde_json::from_str(r#"{"image":"a:1","mounts":[{"target":"/b"}]}"#).unwrap(),
                limits: Limits {
                    cpu_milli: 500,
                    memory: 1 << 30,
                    pids: 64,
                },
                ..web(true)
            },
            ServiceSpec {
                lb: Lb::Rr,
                ..web(true)
            },
            ServiceSpec {
                source_ip: SourceIp::Masquerade,
                ..web(true)
            },
            ServiceSpec {
                allow_from: ["192.0.2.0/24".parse().unwrap(), "2001:db8::/32".parse().unwrap()].into(),
                ..web(false)
            },
            ServiceSpec {
                timeouts: Timeouts {
                    tcp_s: Some(60),
                    ..Timeouts::default()
                },
                ..web(true)
            },
            ServiceSpec {
                names_before_ready: true,
                lb: Lb::Rr,
                ..web(true)
            },
            ServiceSpec {
                names_before_ready: true,
                ..web(false)
            },
        ];
        for spec in later {
            let octets = postcard::to_allocvec(&(&spec, 7u8)).unwrap();
            assert_eq!(
                postcard::from_bytes::<(ServiceSpec, u8)>(&octets).unwrap(),
                (spec.clone(), 7)
            );
            let json = serde_json::to_string(&spec).unwrap();
            assert_eq!(serde_json::from_str::<ServiceSpec>(&json).unwrap(), spec);
        }
        let plain = serde_json::from_str::<ServiceSpec>(r#"{"replicas":2}"#).unwrap();
        assert_eq!(
            plain,
            ServiceSpec {
                replicas: 2,
                ..ServiceSpec::default()
            }
        );
        assert!(serde_json::from_str::<ServiceSpec>(r#"{"replica":2}"#).is_err());
    }

    #[test]
    fn stickiness_is_stored_as_a_further_field() {
        let spec: ServiceSpec = serde_json::from_str(r#"{"sticky":{}}"#).unwrap();
        assert_eq!(spec.sticky, Some(Sticky { timeout_s: 10_800 }));
        assert!(spec.has_further_fields());
        assert_eq!(postcard::from_bytes(&postcard::to_allocvec(&spec).unwrap()), Ok(spec));
    }

    #[test]
    fn the_rules_of_readiness_and_monitoring_are_stored() {
        for key in ["ports_optional", "monitor_overlaps"] {
            let spec: ServiceSpec = serde_json::from_value(serde_json::json!({ key: true })).unwrap();
            assert_ne!(spec, ServiceSpec::default());
            assert_eq!(postcard::from_bytes(&postcard::to_allocvec(&spec).unwrap()), Ok(spec));
        }
    }
}
