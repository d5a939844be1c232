//! The schema of stack files, versions 3.0 to 3.13, as a tree of [`Rule`]s with the root [`FILE`].
//!
//! Each row of a `Fields` has the keys, separated by spaces, the minor version that introduced them, and the
//! rule for their values. So `("init", 7, Bool)` allows a boolean `init` from version 3.7 on. A key that ends
//! with `*` matches by prefix.

use super::rule::Rule::{self, *};

pub(super) const FILE: Rule = Fields(&[
    ("version", 0, Text),
    ("services", 0, Named(&SERVICE)),
    ("networks", 0, Fields(&[("*", 0, Types(&[NETWORK, Null]))])),
    ("volumes", 0, Named(&Types(&[VOLUME, Null]))),
    ("secrets", 1, Named(&SECRET)),
    ("configs", 3, Named(&CONFIG)),
    ("x-*", 4, Any),
]);

const SCALARS: Rule = Fields(&[("*", 0, Types(&[Text, Number, Null]))]);
/// A mapping, or a list of `KEY=VALUE`.
const PAIRS: Rule = Forms(&[SCALARS, Set(&Text)]);
const DRIVER_OPTIONS: Rule = Fields(&[("*", 0, Types(&[Text, Number]))]);
const COMMAND: Rule = Forms(&[Text, List(&Text)]);

const SERVICE: Rule = Fields(&[
    ("image hostname user working_dir stop_signal restart", 0, Text),
    ("cgroup_parent container_name domainname ipc", 0, Text),
    ("mac_address network_mode userns_mode", 0, Text),
    ("isolation", 5, Text),
    ("cgroupns_mode", 9, Text),
    ("privileged read_only stdin_open tty", 0, Bool),
    ("init", 7, Bool),
    ("cap_add cap_drop depends_on devices", 0, Set(&Text)),
    ("external_links links security_opt", 0, Set(&Text)),
    ("dns dns_search env_file tmpfs", 0, Forms(&[Text, Set(&Text)])),
    ("environment extra_hosts labels sysctls", 0, PAIRS),
    ("command entrypoint", 0, COMMAND),
    ("build", 0, Forms(&[Text, BUILD])),
    ("configs", 3, List(&Forms(&[Text, FILE_REFERENCE]))),
    ("credential_spec", 3, CREDENTIAL_SPEC),
    ("deploy", 0, Types(&[DEPLOY, Null])),
    ("expose", 0, Set(&Types(&[Text, Number]))),
    ("healthcheck", 0, HEALTHCHECK),
    ("logging", 0, Fields(&[("driver", 0, Text), ("options", 0, SCALARS)])),
    ("networks", 0, Forms(&[Set(&Text), Named(&Forms(&[ATTACHMENT, Null]))])),
    ("oom_score_adj", 13, Integer),
    ("pid", 0, Types(&[Text, Null])),
    ("ports", 0, Set(&PORT)),
    ("secrets", 1, List(&Forms(&[Text, FILE_REFERENCE]))),
    ("shm_size", 0, Types(&[Number, Text])),
    ("stop_grace_period", 0, Duration),
    ("ulimits", 0, Fields(&[("*", 0, Forms(&[Integer, ULIMIT]))])),
    (
        "volumes",
        0,
        Changed(2, &Set(&Text), &List(&Forms(&[Text, Requires(&["type"], &MOUNT)]))),
    ),
    ("x-*", 7, Any),
]);

const BUILD: Rule = Fields(&[
    ("context dockerfile", 0, Text),
    ("args", 0, PAIRS),
    ("cache_from", 2, Set(&Text)),
    ("labels", 3, PAIRS),
    ("network target", 4, Text),
    ("shm_size", 5, Types(&[Integer, Text])),
    ("extra_hosts", 9, PAIRS),
    ("*", 11, Any),
]);

pub(super) const CREDENTIAL_SPEC: Rule = Fields(&[("file registry", 0, Text), ("config", 8, Text)]);
const FILE_REFERENCE: Rule = Fields(&[("source target uid gid", 0, Text), ("mode", 0, Number), ("*", 0, Any)]);
const ULIMIT: Rule = Requires(&["soft", "hard"], &Fields(&[("soft hard", 0, Integer)]));

const HEALTHCHECK: Rule = Fields(&[
    ("test", 0, COMMAND),
    ("disable", 0, Bool),
    ("retries", 0, Number),
    ("interval timeout", 0, Duration),
    ("start_period", 4, Duration),
    ("start_interval", 12, Duration),
]);

/// A service's settings for one network.
pub(super) const ATTACHMENT: Rule = Fields(&[
    ("aliases", 0, Set(&Text)),
    ("ipv4_address ipv6_address", 0, Text),
    ("driver_opts", 13, DRIVER_OPTIONS),
]);

const PORT: Rule = Changed(
    2,
    &Port(&Types(&[Text, Number])),
    &Forms(&[Port(&Number), Port(&Text), LONG_PORT]),
);
const LONG_PORT: Rule = Fields(&[("target published", 0, Integer), ("mode protocol", 0, Text)]);

const MOUNT: Rule = Fields(&[
    ("type source target consistency", 0, Text),
    ("read_only", 0, Bool),
    ("bind", 0, Fields(&[("propagation", 0, Text), ("*", 0, Any)])),
    (
        "volume",
        0,
        Fields(&[("nocopy", 0, Bool), ("subpath", 0, Text), ("*", 0, Any)]),
    ),
    ("tmpfs", 6, Fields(&[("size", 0, Unsigned), ("*", 0, Any)])),
]);

const DEPLOY: Rule = Fields(&[
    ("mode", 0, Text),
    ("replicas", 0, Integer),
    ("labels", 0, PAIRS),
    ("endpoint_mode", 2, Text),
    ("update_config", 0, ROLLOUT),
    ("rollback_config", 7, ROLLOUT),
    ("resources", 0, RESOURCES),
    ("restart_policy", 0, RESTART_POLICY),
    ("placement", 0, PLACEMENT),
]);

/// `update_config` and `rollback_config`.
pub(super) const ROLLOUT: Rule = Fields(&[
    ("parallelism", 0, Integer),
    ("delay monitor", 0, Duration),
    ("failure_action", 0, Text),
    ("max_failure_ratio", 0, Number),
    ("order", 4, Word(&["start-first", "stop-first"])),
]);

const RESOURCES: Rule = Fields(&[("limits", 0, LIMITS), ("reservations", 0, RESERVATIONS)]);
const LIMITS: Rule = Fields(&[("cpus memory", 0, Text), ("pids", 9, Integer)]);
const RESERVATIONS: Rule = Fields(&[("cpus memory", 0, Text), ("generic_resources", 5, List(&GENERIC))]);
pub(super) const GENERIC: Rule = Fields(&[("discrete_resource_spec", 0, DISCRETE)]);
const DISCRETE: Rule = Fields(&[("kind", 0, Text), ("value", 0, Number)]);

pub(super) const RESTART_POLICY: Rule = Fields(&[
    ("condition", 0, Text),
    ("delay window", 0, Duration),
    ("max_attempts", 0, Integer),
]);

pub(super) const PLACEMENT: Rule = Fields(&[
    ("constraints", 0, List(&Text)),
    ("preferences", 3, List(&Fields(&[("spread", 0, Text)]))),
    ("max_replicas_per_node", 8, Integer),
]);

const EXTERNAL: Rule = Types(&[Bool, Fields(&[("name", 0, Text)])]);
const EXTERNAL_FILE: Rule = Types(&[Bool, Fields(&[("name", 0, Text), ("*", 0, Any)])]);

const NETWORK: Rule = Fields(&[
    ("name", 5, Text),
    ("driver", 0, Text),
    ("driver_opts", 0, DRIVER_OPTIONS),
    ("ipam", 0, Fields(&[("driver", 0, Text), ("config", 0, List(&POOL))])),
    ("external", 0, EXTERNAL),
    ("internal", 0, Bool),
    ("attachable", 2, Bool),
    ("labels", 0, PAIRS),
    ("x-*", 7, Any),
]);
/// Docker's client knows only `subnet`. The other keys are those of Compose.
pub(super) const POOL: Rule = Fields(&[
    ("subnet ip_range gateway", 0, Text),
    ("aux_addresses", 0, Fields(&[("*", 0, Text)])),
]);

const VOLUME: Rule = Fields(&[
    ("name", 4, Text),
    ("driver", 0, Text),
    ("driver_opts", 0, DRIVER_OPTIONS),
    ("external", 0, EXTERNAL),
    ("labels", 0, PAIRS),
    ("x-*", 7, Any),
]);

const SECRET: Rule = Fields(&[
    ("name", 5, Text),
    ("file", 0, Text),
    ("external", 0, EXTERNAL_FILE),
    ("labels", 0, PAIRS),
    ("driver template_driver", 8, Text),
    ("driver_opts", 8, DRIVER_OPTIONS),
    ("x-*", 7, Any),
]);

const CONFIG: Rule = Fields(&[
    ("name", 5, Text),
    ("file", 0, Text),
    ("external", 0, EXTERNAL_FILE),
    ("labels", 0, PAIRS),
    ("template_driver", 8, Text),
    ("x-*", 7, Any),
]);
