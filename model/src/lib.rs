//! The vocabulary of netd: ids, specifications, the intent, rows, and the types of the socket's API.
//!
//! [`api`] has the requests and responses of the sockets, [`row`] the records of gossip, [`problem`] what is wrong as
//! a value, and [`reasons`] the typed causes of failures. Beside this plain data and its validation, there are only
//! the rules on which several programs must agree, such as [`data_rules`] and [`https`].

pub mod address_set;
mod aliases;
pub mod api;
pub mod bypass;
mod caller_role;
mod copy_on_write;
pub mod data_rules;
pub mod data_sharing;
pub mod databases;
mod defaults;
pub mod directory_origin;
pub mod egress;
pub mod encryption;
pub mod error;
pub mod failed_starts;
mod field_set;
pub mod fields;
pub mod floating;
pub mod format;
pub mod handover;
pub mod hint;
pub mod https;
pub mod ids;
pub mod intent;
mod json_only;
pub mod json_text;
pub mod kept_ports;
pub mod ledger;
pub mod limits;
pub mod link_local;
pub mod map;
pub mod new_ports;
pub mod open_databases;
mod outage;
pub mod port_hosts;
pub mod problem;
pub mod proxy_port;
pub mod proxy_reach;
pub mod pushed_image;
pub mod reasons;
pub mod register;
mod release;
pub mod replica_files;
pub mod rivalry;
pub mod row;
pub mod settings;
pub mod slots;
pub mod spec;
pub mod stamps;
pub mod storage;
pub mod task_data;
pub mod text;
mod tunnel_abilities;
pub mod units;
mod unknown_keys;
mod value_set;
pub mod verdict;

pub use copy_on_write::Shared;
pub use error::{ApiError, Code};
pub use ids::{BadValue, Device, EndpointId, Mac, Name, NodeId, Proto, Vni};
pub use intent::{Annotations, Intent, Meta};
pub use map::Map;
pub use outage::Outage;
pub use release::Release;
pub use row::{EndpointRow, EndpointState, NodeRow, Row, RowBody, RowKey};
pub use settings::ClusterSettings;
pub use spec::{NetworkSpec, PortRange, PortSpec, PublishAddress, PublishMode, ServiceSpec};
pub use tunnel_abilities::TunnelAbilities;
pub use unknown_keys::keeping_unknown_keys;

/// The label by which Docker marks the services, networks, secrets and configs of a stack. Its value is the stack's name.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";

/// Holds the image of a stack's service as its file names it, without a digest.
pub const IMAGE_LABEL: &str = "com.docker.stack.image";

/// Marks a service that a deployment scales to 0 in order to run its `pre_start`, and the jobs of its steps.
pub const PRE_START_LABEL: &str = "netd.stack.pre-start";

/// Whether a service with these labels is the job of a step of `pre_start`.
pub fn is_pre_start_job(labels: &std::collections::BTreeMap<String, String>) -> bool {
    labels.get(PRE_START_LABEL).is_some_and(|value| value == "job")
}
