//! The JSON types of Swarm's `ServiceSpec`, and helpers to convert their values.
//!
//! The reference of Docker's Engine API describes the fields. All durations are in nanoseconds.

use std::collections::BTreeMap;

use model::api::Payload;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};

use crate::{Error, Result, json::is_default};

type Labels = BTreeMap<String, String>;

/// Declares a serde struct for each JSON object.
///
/// A field's key is its name in PascalCase, unless a literal follows the name, as in `tty "TTY": bool`. Every field is
/// optional when read. When written, empty fields are omitted like Go's `omitempty`, except those in the
/// `always` block.
macro_rules! objects {
    ($($name:ident { $($field:ident $($key:literal)?: $type:ty),* $(,)? }
        $(always { $($kept:ident $($kept_key:literal)?: $kept_type:ty),* })?;)*) => {$(
        #[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
        #[serde(default, rename_all = "PascalCase")]
        pub(super) struct $name {
            $(#[serde(skip_serializing_if = "is_default" $(, rename = $key)?)] pub(super) $field: $type,)*
            $($($(#[serde(rename = $kept_key)])? pub(super) $kept: $kept_type,)*)?
        }
    )*};
}

objects! {
    Spec {
        name: String,
        update_config: Option<UpdateConfig>,
        rollback_config: Option<UpdateConfig>,
        networks: Vec<Attachment>,
        endpoint_spec: Option<EndpointSpec>,
    } always { labels: Labels, task_template: TaskTemplate, mode: Mode };

    TaskTemplate {
        resources: Option<Resources>,
        restart_policy: Option<RestartPolicy>,
        placement: Option<Placement>,
        networks: Vec<Attachment>,
        log_driver: Option<Driver>,
        runtime: String,
    } always { container_spec: ContainerSpec, force_update: u64 };

    ContainerSpec {
        image: String,
        labels: Labels,
        command: Vec<String>,
        args: Vec<String>,
        hostname: String,
        env: Vec<String>,
        dir: String,
        user: String,
        groups: Vec<String>,
        privileges: Option<Privileges>,
        init: Option<bool>,
        stop_signal: String,
        tty "TTY": bool,
        open_stdin: bool,
        read_only: bool,
        mounts: Vec<Mount>,
        stop_grace_period: Option<i64>,
        healthcheck: Option<Healthcheck>,
        hosts: Vec<String>,
        dns_config "DNSConfig": Option<DnsConfig>,
        secrets: Vec<SecretReference>,
        configs: Vec<ConfigReference>,
        isolation: String,
        sysctls: Labels,
        capability_add: Vec<String>,
        capability_drop: Vec<String>,
        ulimits: Vec<Ulimit>,
        oom_score_adj: i32,
    };

    Privileges {
        credential_spec: Option<Labels>,
        selinux "SELinuxContext": Option<SelinuxContext>,
        seccomp: Option<Profile>,
        app_armor: Option<Profile>,
    } always { no_new_privileges: bool };
    SelinuxContext {} always { disable: bool, user: String, role: String, kind "Type": String, level: String };
    Profile { mode: String, profile: Payload };

    Mount {
        kind "Type": String,
        source: String,
        target: String,
        read_only: bool,
        consistency: String,
        bind_options: Option<BindOptions>,
        volume_options: Option<VolumeOptions>,
        tmpfs_options: Option<TmpfsOptions>,
    };
    BindOptions {
        propagation: String,
        non_recursive: bool,
        create_mountpoint: bool,
        read_only_non_recursive: bool,
        read_only_force_recursive: bool,
    };
    VolumeOptions { no_copy: bool, labels: Labels, subpath: String, driver_config: Option<Driver> };
    TmpfsOptions { size_bytes: u64, mode: u32, options: Vec<Vec<String>> };
    Driver { name: String, options: Labels };

    Healthcheck {
        test: Vec<String>,
        interval: i64,
        timeout: i64,
        start_period: i64,
        start_interval: i64,
        retries: u32,
    };
    DnsConfig { nameservers: Vec<String>, search: Vec<String>, options: Vec<String> };

    SecretReference { file: Option<FileTarget>, secret_name: String };
    ConfigReference { file: Option<FileTarget>, config_name: String };
    FileTarget {} always { name: String, uid "UID": String, gid "GID": String, mode: u32 };
    Ulimit {} always { name: String, hard: i64, soft: i64 };

    Resources {
        limits: Option<Amounts>,
        reservations: Option<Amounts>,
        swap_bytes: Option<i64>,
        memory_swappiness: Option<i64>,
    };
    Amounts { nano_cpus "NanoCPUs": u64, memory_bytes: u64, pids: i64, generic_resources: Vec<GenericResource> };
    GenericResource { discrete_resource_spec: Option<DiscreteResource> };
    DiscreteResource { kind: String, value: i64 };

    RestartPolicy { condition: String, delay: Option<i64>, window: Option<i64> } always { max_attempts: u64 };
    Placement { constraints: Vec<String>, preferences: Vec<Preference>, max_replicas: u32, platforms: Vec<Platform> };
    Preference {} always { spread: Spread };
    Spread {} always { spread_descriptor: String };
    Platform { architecture: String, os "OS": String };

    Attachment { target: String, aliases: Vec<String>, driver_opts: Labels };

    Mode {
        replicated: Option<Replicated>,
        global: Option<Global>,
        replicated_job: Option<ReplicatedJob>,
        global_job: Option<Global>,
    };
    Replicated { replicas: Option<u32> };
    Global {};
    ReplicatedJob { max_concurrent: Option<u32>, total_completions: Option<u32> };

    UpdateConfig {
        delay: i64,
        failure_action: String,
        monitor: i64,
        order: String,
    } always { parallelism: u32, max_failure_ratio: f64 };

    EndpointSpec { mode: String, ports: Vec<Port> };
    Port { name: String, protocol: String, target_port: u16, published_port: u16, publish_mode: String };
}

/// Maps an empty value to `None`, since Go's clients cannot tell it from an absent one.
pub(super) fn non_default<T: Default + PartialEq>(value: T) -> Option<T> {
    (!is_default(&value)).then_some(value)
}

/// Converts to milliseconds. Rounds up, so that a short duration does not become 0, which means "unset".
pub(super) fn to_ms(ns: i64) -> u64 {
    ns.max(0).cast_unsigned().div_ceil(1_000_000)
}

pub(super) fn to_ns(ms: u64) -> i64 {
    i64::try_from(ms.saturating_mul(1_000_000)).unwrap_or(i64::MAX)
}

/// Parses one of netd's enums whose serde names equal Swarm's keywords. `refusal` starts the error's message.
pub(super) fn from_word<T: DeserializeOwned>(word: &str, refusal: &str) -> Result<T> {
    T::deserialize(Value::from(word)).map_err(|_| Error::invalid(format!("{refusal}: {word:?}")))
}

/// Returns the keyword of such an enum: the inverse of [`from_word`].
pub(super) fn to_word(value: impl Serialize) -> String {
    json!(value).as_str().unwrap_or_default().to_owned()
}
