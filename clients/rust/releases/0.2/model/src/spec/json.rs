//! JSON form of a service: one flat object, which includes the fields of [`Traffic`].
//!
//! `#[serde(flatten)]` would not do: serde does not support it together with `deny_unknown_fields`.

use super::{
    EndpointMode, Health, Job, Lb, Limits, Mode, PlacementSpec, PortSpec, Restart, RollingUpdate, RunSpec, ServiceSpec,
    SourceIp, Sticky, Timeouts, Traffic,
};
use crate::{defaults::is_default, ids::Name, row::Aliases};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Declares the keys in their order. `in PART` names the field of [`ServiceSpec`] that holds a key.
macro_rules! json {
    ($($(#[$attribute:meta])* $key:ident $(in $part:ident)?: $type:ty,)+) => {
        #[derive(Serialize, Deserialize)]
        #[serde(deny_unknown_fields, default, expecting = "struct ServiceSpec")]
        pub(super) struct Json {
            $($(#[$attribute])* $key: $type,)+
        }

        impl From<ServiceSpec> for Json {
            fn from(spec: ServiceSpec) -> Json {
                Json { $($key: spec$(.$part)?.$key,)+ }
            }
        }
    };
}

json! {
    networks: Vec<Name>,
    mode: Mode,
    replicas: u32,
    command: Vec<String>,
    env: BTreeMap<String, String>,
    hostname: Option<String>,
    labels: BTreeMap<String, String>,
    publish: Vec<PortSpec>,
    endpoint_mode: EndpointMode,
    lb in traffic: Lb,
    health: Option<Health>,
    restart: Restart,
    update: RollingUpdate,
    rollback: RollingUpdate,
    placement: PlacementSpec,
    stop_grace_ms: u64,
    drain_timeout_ms: u64,
    attachable: bool,
    #[serde(skip_serializing_if = "is_default")]
    source_ip in traffic: SourceIp,
    #[serde(skip_serializing_if = "is_default")]
    allow_from in traffic: BTreeSet<IpNet>,
    #[serde(skip_serializing_if = "is_default")]
    timeouts in traffic: Timeouts,
    #[serde(skip_serializing_if = "is_default")]
    sticky in traffic: Option<Sticky>,
    #[serde(skip_serializing_if = "is_default")]
    names_before_ready: bool,
    #[serde(skip_serializing_if = "is_default")]
    ports_optional: bool,
    #[serde(skip_serializing_if = "is_default")]
    monitor_overlaps: bool,
    #[serde(skip_serializing_if = "is_default")]
    runner: Option<Name>,
    #[serde(skip_serializing_if = "is_default")]
    limits: Limits,
    #[serde(skip_serializing_if = "is_plain")]
    run: Option<Box<RunSpec>>,
    #[serde(skip_serializing_if = "is_default")]
    job: Option<Job>,
    #[serde(skip_serializing_if = "is_default")]
    annotations: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    aliases: BTreeMap<Name, Aliases>,
}

// Written out, so that a new field without a key does not compile.
impl From<Json> for ServiceSpec {
    fn from(json: Json) -> ServiceSpec {
        ServiceSpec {
            networks: json.networks,
            mode: json.mode,
            replicas: json.replicas,
            command: json.command,
            env: json.env,
            hostname: json.hostname,
            labels: json.labels,
            publish: json.publish,
            endpoint_mode: json.endpoint_mode,
            traffic: Traffic {
                lb: json.lb,
                source_ip: json.source_ip,
                allow_from: json.allow_from,
                timeouts: json.timeouts,
                sticky: json.sticky,
            },
            health: json.health,
            restart: json.restart,
            update: json.update,
            rollback: json.rollback,
            placement: json.placement,
            stop_grace_ms: json.stop_grace_ms,
            drain_timeout_ms: json.drain_timeout_ms,
            attachable: json.attachable,
            names_before_ready: json.names_before_ready,
            ports_optional: json.ports_optional,
            monitor_overlaps: json.monitor_overlaps,
            runner: json.runner.filter(|name| name.as_str() != ServiceSpec::DEFAULT_RUNNER),
            limits: json.limits,
            run: json.run.filter(|run| !is_default(run)),
            job: json.job,
            annotations: json.annotations,
            aliases: json.aliases,
        }
    }
}

fn is_plain(run: &Option<Box<RunSpec>>) -> bool {
    run.as_deref().is_none_or(is_default)
}

impl Default for Json {
    fn default() -> Json {
        ServiceSpec::default().into()
    }
}
