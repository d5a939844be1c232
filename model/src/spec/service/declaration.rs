//! Declares [`ServiceSpec`]. Its JSON has the fields in the order of this file, which entity tags and ids depend on.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{EndpointMode, Mode};
use crate::{
    aliases::Aliases,
    defaults::is_default,
    field_set::{Field, FieldSet, field},
    ids::Name,
    spec::{
        self, Health, Job, Lb, Limits, PlacementSpec, PortSpec, Restart, RollingUpdate, RunSpec, SourceIp, Sticky,
        Timeouts,
    },
    unknown_keys::UnknownKeys,
};

/// Declares the specification from two lists of fields. The log stores the first by position, as `packed` describes,
/// and the second by name, as `crate::field_set` does.
macro_rules! service_spec {
    (
        positional {$(
            $(#[doc = $positional_doc:literal])*
            $(#[cfg_attr $schema:tt])?
            $(#[serde $omitted:tt])?
            pub $positional:ident: $positional_type:ty $(= $default:expr)?,
        )*}
        named {$(
            $(#[doc = $doc:literal])*
            $(#[cfg($cfg:meta)])?
            #[since $since:tt]
            $(#[$attribute:meta])*
            pub $named:ident: $type:ty,
        )*}
    ) => {
        /// Specification of a service.
        #[derive(Debug, Clone, PartialEq, Eq)]
        #[cfg_attr(feature = "schema", derive(schemars::JsonSchema), schemars(deny_unknown_fields, default))]
        pub struct ServiceSpec {
            $(
                $(#[doc = $positional_doc])*
                $(#[cfg_attr $schema])?
                $(#[cfg_attr(feature = "schema", schemars $omitted)])?
                pub $positional: $positional_type,
            )*
            $(
                $(#[doc = $doc])*
                $(#[cfg($cfg)])?
                $(#[$attribute])*
                #[cfg_attr(feature = "schema", schemars(skip_serializing_if = "is_default"))]
                pub $named: $type,
            )*
            /// See [`crate::keeping_unknown_keys`].
            #[doc(hidden)]
            #[cfg_attr(feature = "schema", schemars(skip))]
            pub unknown_keys: UnknownKeys,
        }

        /// Has the functions that read and write a specification as JSON. Its own traits choose between that and the
        /// binary form.
        #[derive(Serialize, Deserialize)]
        #[serde(remote = "ServiceSpec", deny_unknown_fields, default = "ServiceSpec::default")]
        #[serde(expecting = "struct ServiceSpec")]
        pub(super) struct AsJson {
            $($(#[serde $omitted])? $positional: $positional_type,)*
            $($(#[cfg($cfg)])? #[serde(skip_serializing_if = "is_default")] $named: $type,)*
            #[serde(skip)]
            unknown_keys: UnknownKeys,
        }

        impl Default for ServiceSpec {
            fn default() -> Self {
                ServiceSpec {
                    $($positional: or_default!($($default)?),)*
                    $($(#[cfg($cfg)])? $named: Default::default(),)*
                    unknown_keys: UnknownKeys::new(),
                }
            }
        }

        impl FieldSet for ServiceSpec {
            const FIELDS: &'static [Field<Self>] = &[$($(#[cfg($cfg)])? field!($named, $since),)*];

            fn json(&self) -> Option<String> {
                serde_json::to_string(&NamedFields::of(self)?).ok()
            }
        }

        pub(super) const KEYS: &[&str] = &[$(stringify!($positional),)* $($(#[cfg($cfg)])? stringify!($named),)*];

        /// The stored form of the named fields.
        #[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
        #[serde(deny_unknown_fields, default)]
        pub(in crate::spec) struct NamedFields {
            $($(#[cfg($cfg)])? #[serde(skip_serializing_if = "is_default")] $named: $type,)*
        }

        impl NamedFields {
            /// Returns `None` if none of them is set.
            pub(in crate::spec) fn of(spec: &ServiceSpec) -> Option<NamedFields> {
                let fields = NamedFields { $($(#[cfg($cfg)])? $named: Clone::clone(&spec.$named),)* };
                (!is_default(&fields)).then_some(fields)
            }

            pub(in crate::spec) fn move_into(self, spec: &mut ServiceSpec) {
                $($(#[cfg($cfg)])? { spec.$named = self.$named; })*
            }
        }
    };
}

macro_rules! or_default {
    () => {
        Default::default()
    };
    ($value:expr) => {
        $value
    };
}

service_spec! {
    // This list is closed. Append a new field to the next one.
    positional {
        /// Networks of the tasks. Default: the network `default`.
        pub networks: Vec<Name>,
        /// Replicated or global.
        pub mode: Mode,
        /// Number of tasks of a replicated service, 0 to 1,000,000.
        pub replicas: u32 = 1,
        /// Command and arguments of each task. Without it, an image and `runner`, netd places no tasks: an orchestrator
        /// attaches the endpoints.
        pub command: Vec<String>,
        /// Environment variables of the command, besides `NETD_SERVICE`, `NETD_SLOT` and `NETD_NODE`. Values may contain
        /// the same templates as `hostname`.
        pub env: BTreeMap<String, String>,
        /// Host name inside each task, with the templates `{{.Service}}`, `{{.Slot}}` and `{{.Node}}`. Default: the host's.
        /// Without `{{.Slot}}` all tasks have the same name. That causes no conflict, since only the task itself sees it.
        pub hostname: Option<String>,
        /// User-defined labels, for filters and runners. netd itself reads only those of HTTPS and of policy, and
        /// `netd.share-data`.
        pub labels: BTreeMap<String, String>,
        /// Published ports.
        pub publish: Vec<PortSpec>,
        /// Result of a DNS query for the service's name.
        pub endpoint_mode: EndpointMode,
        /// How new flows are spread over the tasks. Default: `maglev`.
        pub lb: Lb,
        /// Health check. Without it, a task is ready when it listens on the published ports.
        pub health: Option<Health>,
        /// Restart policy.
        pub restart: Restart,
        /// Policy of rolling updates.
        pub update: RollingUpdate,
        /// Policy of rollbacks.
        pub rollback: RollingUpdate,
        /// Constraints and preferences for nodes.
        pub placement: PlacementSpec,
        /// Time between SIGTERM and SIGKILL, ms.
        pub stop_grace_ms: u64 = 10_000,
        /// How long established flows may continue after a drain began, ms.
        pub drain_timeout_ms: u64 = 10_000,
        /// Whether endpoints may be attached manually (`netctl endpoint add --service`).
        pub attachable: bool = true,
        /// Source address that backends see on flows to a published port. Default: `preserve`, the client's.
        #[serde(skip_serializing_if = "is_default")]
        pub source_ip: SourceIp,
        /// Source prefixes that may use the published ports, at most 256. Empty: everybody. A node can always use its own
        /// ports, and tasks on the service's networks always can. Checked when a flow begins.
        #[cfg_attr(feature = "schema", schemars(with = "BTreeSet<String>"))]
        #[serde(skip_serializing_if = "is_default")]
        pub allow_from: BTreeSet<IpNet>,
        /// How long idle flows are remembered.
        #[serde(skip_serializing_if = "is_default")]
        pub timeouts: Timeouts,
        /// Keeps each client with one task. Default: every flow is balanced by itself.
        #[serde(skip_serializing_if = "is_default")]
        pub sticky: Option<Sticky>,
        /// Whether `tasks.NAME` and the names of single tasks also resolve to tasks that are not ready. Needed by database
        /// members that become ready only after they have found each other. The virtual address and published ports always
        /// use ready tasks only.
        #[serde(skip_serializing_if = "is_default")]
        pub names_before_ready: bool,
        /// Whether a task is ready without listening on a published port. Each port still prefers the tasks that listen.
        #[serde(skip_serializing_if = "is_default")]
        pub ports_optional: bool,
        /// Whether the next batch of an update starts after a second, while earlier ones are still being watched.
        #[serde(skip_serializing_if = "is_default")]
        pub monitor_overlaps: bool,
        /// Name of the program that starts the tasks. Default: `netd-run`. Other runners need no `command`.
        #[serde(skip_serializing_if = "is_default")]
        pub runner: Option<Name>,
        /// Resource limits of each task, for its runner to enforce.
        #[serde(skip_serializing_if = "is_default")]
        pub limits: Limits,
        /// Image, user, mounts, secrets and the like. Default: a plain process of root.
        #[serde(skip_serializing_if = "is_plain")]
        pub run: Option<Box<RunSpec>>,
        /// Makes the service a job, replicated or global as `mode` says. It cannot be added or removed later.
        #[serde(skip_serializing_if = "is_default")]
        pub job: Option<Job>,
        /// Text that programs keep with the service, 512 KiB at most. A change replaces no task.
        #[serde(skip_serializing_if = "is_default")]
        pub annotations: BTreeMap<String, String>,
        /// Further DNS names of the service, by network. Services that share one answer together.
        #[serde(skip_serializing_if = "is_default")]
        pub aliases: BTreeMap<Name, Aliases>,
    }

    named {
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
        /// `swarm` with an image, `ports_optional` and `monitor_overlaps`.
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
        /// The policy `stay-all`. It implies that `volumes` is `stay`, and once the upgrade is finished it means no more.
        /// Until then, a task keeps its unnamed volumes and those of its image only with this field.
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

fn is_plain(run: &Option<Box<RunSpec>>) -> bool {
    run.as_deref().is_none_or(is_default)
}
