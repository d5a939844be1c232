//! The limits of what users may ask for.
//!
//! A test in `cluster` writes them to docs/reference/limits.md, together with those that belong to a type, such as
//! [`crate::ServiceSpec::MAX_REPLICAS`]. The state machine checks many of them, and all managers must agree on its
//! results. So a higher value needs a new format, and an entry in `cluster::stored::RaisedLimits`.

/// The networks of one service. The routes in each task grow with the square of their number, to 17,000 for each
/// family at this limit, and a node must write them within the timeout of an attach.
pub const MAX_SERVICE_NETWORKS: usize = 128;
/// The entries in each list of a service, such as its labels, mounts or files. Also the labels of a node.
pub const MAX_LIST_ENTRIES: usize = 2048;
/// The name or the value of a service's label.
pub const MAX_LABEL_BYTES: usize = 256 << 10;
/// The name or the value of a node's label.
pub const MAX_NODE_LABEL_BYTES: usize = 4 << 10;
/// The time between a task's stop signal and SIGKILL.
pub const MAX_STOP_GRACE_MS: u64 = 365 * 24 * 3600 * 1000;
/// The time in which a draining task may finish its connections.
pub const MAX_DRAIN_TIMEOUT_MS: u64 = 24 * 3600 * 1000;
/// The ranges of ports that one service publishes.
pub const MAX_PORT_RANGES: usize = 256;
/// The constraints of a service, and the services in each of its lists `near`, `apart` and `after`.
pub const MAX_CONSTRAINTS: usize = 64;
/// The text of one constraint.
pub const MAX_CONSTRAINT_BYTES: usize = 512;
/// The labels over which a service spreads its tasks.
pub const MAX_SPREAD_LABELS: usize = 8;
/// The Go templates in a service's settings. Each has its own budget of work.
pub const MAX_TEMPLATES: usize = 128;
/// The consecutive failures that one of netd's own health checks tolerates. Docker's checks have no limit.
pub const MAX_HEALTH_RETRIES: u32 = 100;
/// The attempts of a restart policy, unless its scope is the slot.
pub const MAX_RESTART_ATTEMPTS: u32 = 1_000;
/// The fixed addresses of a service's tasks, and its fixed VIPs.
pub const MAX_FIXED_ADDRESSES: usize = 1024;
/// The link-local addresses that one service opens.
pub const MAX_LINK_LOCAL_ADDRESSES: usize = 16;
/// One alias. It leaves room for a network's name within the 253 characters of a DNS name.
pub const MAX_ALIAS_BYTES: usize = 189;
/// All [`crate::row::Aliases`] on one network, with a separator each. The largest row must fit into one datagram.
pub const MAX_TOTAL_ALIAS_BYTES: usize = 480;

/// The stored fields of one object, as JSON. With a service's annotations they fit into one command.
pub const MAX_FIELDS_BYTES: usize = 256 << 10;
/// The annotations of a service.
pub const MAX_SERVICE_ANNOTATION_BYTES: usize = 512 << 10;
/// The annotations of the cluster or a node, and those of a network together with its labels.
pub const MAX_ANNOTATION_BYTES: usize = 64 << 10;
/// All annotations of a cluster, with the variables, commands and labels of its services.
pub const MAX_TOTAL_TEXT_BYTES: usize = 16 << 20;

/// The secrets and configs of a cluster together.
pub const MAX_FILES: usize = 10_000;
/// All secrets and configs with their labels. A backup with them must fit into one response.
pub const MAX_TOTAL_FILE_BYTES: usize = 32 << 20;
/// The files of one task. They travel in one message.
pub const MAX_TASK_FILE_BYTES: usize = 8 << 20;
/// The labels of one file. With the largest config they fit into one command.
pub const MAX_FILE_LABEL_BYTES: usize = 16 << 10;
/// The annotations of one file. With the largest config and its labels they fit into one command.
pub const MAX_FILE_ANNOTATION_BYTES: usize = 4 << 10;

/// The address ranges of a network, and its reserved addresses.
pub const MAX_IPAM_ENTRIES: usize = 1024;
/// The DNS servers of an attached container. A query may wait for each in turn.
pub const MAX_DNS_SERVERS: usize = 32;
/// The floating addresses of a cluster. Each costs its link two or three broadcasts a second.
pub const MAX_FLOATING_ADDRESSES: usize = 16;
/// The constraints of one floating address.
pub const MAX_FLOATING_CONSTRAINTS: usize = 16;
/// The rules of a cluster's policy, typed ones and those of services together.
pub const MAX_POLICY_RULES: usize = 16_384;
/// The text of all typed rules. Each change sends all of it to each node.
pub const MAX_TYPED_RULE_BYTES: usize = 192 << 10;

/// The names that a cluster serves over HTTPS. All certificates and routes must fit into the files of one task.
pub const MAX_HTTPS_NAMES: usize = 250;
/// The HTTPS routes of a cluster.
pub const MAX_HTTPS_ROUTES: usize = 500;
/// The path of one route.
pub const MAX_ROUTE_PATH_BYTES: usize = 256;
/// The URL to which one route redirects.
pub const MAX_REDIRECT_BYTES: usize = 2048;
/// The headers that one route sets. A long Content-Security-Policy has about 2 KiB.
pub const MAX_ROUTE_HEADER_BYTES: usize = 4096;
/// The users in the password file of one route.
pub const MAX_ROUTE_USERS: usize = 100;
/// The networks that the HTTPS proxy joins. It needs more than its own only if that one is internal.
pub const MAX_PROXY_NETWORKS: usize = 16;
/// The prefixes of the proxies whose forwarding headers count.
pub const MAX_TRUSTED_PROXIES: usize = 256;

/// The deployments of one stack that wait or run.
pub const MAX_OPEN_DEPLOYMENTS: usize = 16;
/// The replicas of a service whose tasks one response lists. Pages have no such limit.
pub const MAX_UNPAGED_REPLICAS: u32 = 100_000;
/// The tasks whose logs one request reads, including past ones. Their positions must fit into the next request.
pub const MAX_LOGGED_TASKS: usize = 10_000;
