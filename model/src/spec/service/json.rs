//! JSON form of a service: one flat object, which includes the fields of [`Traffic`] and [`ServiceFields`].
//!
//! `#[serde(flatten)]` would not do: serde does not support it together with `deny_unknown_fields`.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use serde_json::Value;

use crate::spec::{
    self, EndpointMode, Health, Job, Lb, Limits, Mode, PlacementSpec, PortSpec, Restart, RollingUpdate, RunSpec,
    ServiceSpec, SourceIp, Sticky, Timeouts, Traffic,
};
use crate::{
    aliases::Aliases,
    defaults::is_default,
    field_set::field_set,
    ids::Name,
    unknown_keys::{self, UnknownKeys},
};

/// Declares the keys in their order. `in PART` names the field of [`ServiceSpec`] that holds a key. Each field of
/// [`ServiceFields`] becomes a key too.
macro_rules! json {
    (
        { $($(#[$attribute:meta])* $key:ident $(in $part:ident)?: $type:ty,)+ }
        $(#[$outer:meta])*
        pub struct ServiceFields {$(
            $(#[doc = $doc:literal])*
            $(#[cfg($cfg:meta)])?
            #[since $since:tt]
            $(#[$field_attribute:meta])*
            pub $field:ident: $field_type:ty,
        )*}
    ) => {
        field_set! {
            $(#[$outer])*
            pub struct ServiceFields {$(
                $(#[doc = $doc])*
                $(#[cfg($cfg)])?
                #[since $since]
                $(#[$field_attribute])*
                pub $field: $field_type,
            )*}
            with unknown keys in unknown
        }

        #[derive(Serialize, Deserialize)]
        #[serde(deny_unknown_fields, default, expecting = "struct ServiceSpec")]
        struct Json {
            $($(#[$attribute])* $key: $type,)+
            $($(#[cfg($cfg)])? #[serde(skip_serializing_if = "is_default")] $field: $field_type,)*
        }

        impl From<ServiceSpec> for Json {
            fn from(spec: ServiceSpec) -> Json {
                Json {
                    $($key: spec$(.$part)?.$key,)+
                    $($(#[cfg($cfg)])? $field: spec.fields.$field,)*
                }
            }
        }

        impl Json {
            const KEYS: &[&str] = &[$(stringify!($key),)+ $($(#[cfg($cfg)])? stringify!($field),)*];

            fn take_fields(&mut self) -> ServiceFields {
                ServiceFields {
                    $($(#[cfg($cfg)])? $field: std::mem::take(&mut self.$field),)*
                    unknown: UnknownKeys::new(),
                }
            }
        }
    };
}

json! {
    // The keys of releases 0.1 and 0.2. Do not add any here.
    {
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

    /// Fields of a service from release 0.3 on. See [`crate::fields`].
    pub struct ServiceFields {
        #[cfg(debug_assertions)]
        #[since(99, 0)]
        #[doc(hidden)]
        #[cfg_attr(feature = "schema", schemars(skip))]
        pub example: Vec<String>,
        /// Platforms of the image, such as `linux/arm64`. Tasks run only on such nodes. netd fills them in when it pins
        /// the image. Default: any.
        #[since(0, 3)]
        pub platforms: BTreeSet<String>,
        /// Places tasks as Swarm does: values of constraints match in any case, and limits exclude no small machine.
        #[since(0, 3)]
        pub swarm_placement: bool,
        /// Amounts that each container reserves of its engine's `node-generic-resources`, by kind.
        #[since(0, 3)]
        pub generic_resources: BTreeMap<String, u64>,
        /// Names that stand for the task's host in its `/etc/hosts`: Docker's `host-gateway`.
        #[since(0, 3)]
        pub gateway_hosts: BTreeSet<String>,
        /// Variables of the image that the containers do not get.
        #[since(0, 3)]
        pub unset_env: BTreeSet<String>,
        /// Further options of the containers' bind mounts, by target.
        #[since(0, 3)]
        pub bind_options: BTreeMap<String, spec::BindOptions>,
        /// Driver options of the containers, by network.
        #[since(0, 3)]
        pub network_options: BTreeMap<Name, spec::DriverOptions>,
        /// If set, the containers also join Docker's network `bridge`, with these driver options.
        #[since(0, 3)]
        pub default_bridge: Option<spec::DriverOptions>,
        /// Whether a task that moves to another node ends before its successor starts. Default: `update.order` with
        /// Swarm's `behaviour` or with a writable volume or bind mount, else `start-first`.
        #[since(0, 3)]
        pub move_order: Option<spec::Order>,
        /// What happens to a task that must leave its node while no other can take it. Default: `stop` with Swarm's
        /// `behaviour`, else `keep`.
        #[since(0, 3)]
        pub unplaced: Option<spec::Unplaced>,
        /// What the restart policy's limit applies to. Default: `slot` with Swarm's `behaviour`, else `node`.
        /// Setting `slot` lifts the upper limits of `restart`.
        #[since(0, 3)]
        pub restart_scope: Option<spec::RestartScope>,
        /// How the delay between restarts develops. Default: `constant` with Swarm's `behaviour`, else `double`.
        #[since(0, 3)]
        pub restart_backoff: Option<spec::RestartBackoff>,
        /// By network, the aliases that `aliases` cannot hold, such as `*.example.org`. Each matches only itself.
        #[since(0, 3)]
        pub literal_aliases: BTreeMap<Name, BTreeSet<String>>,
        /// New flows stay in the first of these places that has a ready task: `node`, or `label:NAME` for the nodes with
        /// the same value of that label. At most 8. Default: all tasks are equally near.
        #[since(0, 3)]
        #[cfg_attr(feature = "schema", schemars(with = "Vec<String>"))]
        pub prefer: Vec<spec::Locality>,
        /// Published ranges of ports, 256 at most. Each costs about as much as one port of `publish`.
        #[since(0, 3)]
        pub port_ranges: Vec<spec::PortRange>,
        /// VIPs that the service must have, at most one on each network. Either family decides both. Default: free ones.
        #[since(0, 3)]
        pub fixed_vips: BTreeSet<std::net::IpAddr>,
        /// Addresses for the slots, in their order. A network with one of them needs one for each replica.
        #[since(0, 3)]
        pub fixed_ips: Vec<std::net::IpAddr>,
        /// Whether each slot keeps the address that netd chooses, on the networks without `fixed_ips`.
        #[since(0, 3)]
        pub keep_ips: bool,
        /// Devices and privileges of the containers.
        #[since(0, 3)]
        pub host_access: Box<spec::HostAccess>,
        /// Whose rules the tasks follow where Swarm's differ from netd's. A change replaces them. Default: `netd`, but
        /// `swarm` with an image, `ports_optional` and `monitor_overlaps`, which is how clients before 0.4 ask for it.
        #[since(0, 4)]
        pub behaviour: Option<spec::Behaviour>,
        /// Whether a task waits for the node that has its volumes and writable binds. Default: the
        /// cluster's setting `volumes`.
        #[since(0, 4)]
        pub volumes: Option<spec::VolumePolicy>,
        /// A node stops its tasks when it has heard from no leader for so many ms, 1 s to 1 h. Their successors wait
        /// for that. Default: the tasks run on.
        #[since(0, 4)]
        pub stop_when_cut_off_ms: Option<u64>,
        /// Whether a task may take any time to pass its first health check, instead of being replaced.
        #[since(0, 4)]
        pub slow_start: bool,
        /// Namespaces that the containers share with other services. They start and restart after those tasks.
        #[since(0, 4)]
        pub joins: spec::JoinedNamespaces,
        /// User and group that own the containers' tmpfs mounts, by target. Default: root.
        #[since(0, 4)]
        pub tmpfs_owners: BTreeMap<String, [u32; 2]>,
        /// Addresses in 169.254.0.0/16 that the tasks may reach, 16 at most. Default: none.
        #[since(0, 4)]
        pub allow_link_local: BTreeSet<std::net::Ipv4Addr>,
        /// Public names in lower case that the cluster's proxy serves with HTTPS. The label `netd.https` adds to them.
        #[since(0, 4)]
        pub https: BTreeMap<String, spec::HttpsRoute>,
        /// A backend that leaves keeps serving its own address for so many ms, up to 10 min, before netd waits for its
        /// connections. For proxies that poll the list of tasks. Default: 0.
        #[since(0, 4)]
        pub drain_delay_ms: u64,
        /// Whether netd serves the metrics of all nodes to the tasks, at 127.0.0.11:9377.
        #[since(0, 4)]
        pub read_metrics: bool,
        /// Whether connections to the tasks need a rule. Default: the label `netd.policy.in`, or else each network's mode.
        #[since(0, 4)]
        pub policy_in: Option<spec::PolicyMode>,
        /// Whether the tasks' own connections need a rule. Default: the label `netd.policy.out`, or else the strictest
        /// mode of their networks.
        #[since(0, 4)]
        pub policy_out: Option<spec::PolicyMode>,
        /// The policy `stay-all`. It implies that `volumes` is `stay`, and from format 7 on it means no more than that.
        /// In an older format, a task keeps its unnamed volumes and those of its image only with this field.
        #[since(0, 5)]
        pub stay_all: bool,
        /// Whether the tasks forward for others: tasks may route through them, and they may send from addresses outside
        /// the cluster.
        #[since(0, 5)]
        pub gateway: bool,
        /// Routes with a path or an option, by `NAME` or `NAME/PATH` in lower case. None may also stand in `https`. The
        /// labels `netd.https.*` add to them.
        #[since(0, 5)]
        pub https_routes: BTreeMap<String, spec::HttpsRouteSpec>,
        /// Whether `stop-first` in `update.order` is the user's choice, and not just the default. The cluster's setting
        /// `site-update-order` then applies neither to updates nor to rollbacks.
        #[since(0, 5)]
        pub update_stops_first: bool,
        /// The same for `rollback.order`, and for rollbacks alone.
        #[since(0, 5)]
        pub rollback_stops_first: bool,
        /// The way by which the tasks' connections leave the cluster. Without one, each leaves from its task's node.
        #[since(0, 5)]
        pub egress: Option<spec::Egress>,
        /// The clouds' IPv6 metadata addresses that the tasks may reach. Default: none.
        #[since(0, 6)]
        pub allow_link_local_v6: BTreeSet<std::net::Ipv6Addr>,
        /// Those of `https_routes` that do not inherit the password of the route above them.
        #[since(0, 7)]
        pub https_without_password: BTreeSet<String>,
    }
}

pub(crate) fn serialize<S: Serializer>(spec: &ServiceSpec, to: S) -> Result<S::Ok, S::Error> {
    let known = Json::from(spec.clone());
    if spec.fields.unknown.is_empty() {
        return known.serialize(to);
    }
    let mut all = serde_json::to_value(known).map_err(ser::Error::custom)?;
    for (key, value) in &spec.fields.unknown {
        all[key] = value.clone();
    }
    all.serialize(to)
}

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<ServiceSpec, D::Error> {
    if !unknown_keys::are_kept() {
        return Json::deserialize(from).map(ServiceSpec::from);
    }
    with_unknown_keys(BTreeMap::deserialize(from)?).map_err(de::Error::custom)
}

fn with_unknown_keys(all: BTreeMap<String, Value>) -> serde_json::Result<ServiceSpec> {
    let (known, unknown): (BTreeMap<_, _>, _) =
        all.into_iter().partition(|(key, _)| Json::KEYS.contains(&key.as_str()));
    let mut spec = ServiceSpec::from(Json::deserialize(Value::from_iter(known))?);
    spec.fields.unknown = unknown;
    Ok(spec)
}

// Written out, so that a new field without a key does not compile.
impl From<Json> for ServiceSpec {
    fn from(mut json: Json) -> ServiceSpec {
        ServiceSpec {
            fields: json.take_fields(),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_keeps_an_unknown_key_and_everybody_else_refuses_it() {
        let read = || serde_json::from_str::<ServiceSpec>(r#"{"replicas":3,"keep_ips":true,"later":{"a":1}}"#);
        let spec = crate::keeping_unknown_keys(read).unwrap();
        assert!(spec.replicas == 3 && spec.fields.keep_ips);
        assert_eq!(serde_json::json!(spec)["later"]["a"], 1);
        assert!(read().is_err());
    }

    #[test]
    fn traffic_is_flat_and_its_later_keys_are_left_out_at_their_defaults() {
        let text = r#"{"lb":"rr","source_ip":"masquerade","allow_from":["192.0.2.0/24"],"timeouts":{"udp_s":9}}"#;
        let spec: ServiceSpec = serde_json::from_str(text).unwrap();
        assert_eq!((spec.traffic.lb, spec.traffic.timeouts.udp_s), (Lb::Rr, Some(9)));
        let written = serde_json::to_value(&spec).unwrap();
        let plain = serde_json::to_value(ServiceSpec::default()).unwrap();
        assert_eq!(plain["lb"], "maglev");
        for key in ["source_ip", "allow_from", "timeouts"] {
            assert!(written.get(key).is_some() && plain.get(key).is_none(), "{key}");
        }
        let refused = serde_json::from_str::<ServiceSpec>(r#"{"traffic":{}}"#).unwrap_err();
        assert!(refused.to_string().contains("`allow_from`"), "{refused}");
    }
}
