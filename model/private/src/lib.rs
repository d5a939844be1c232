//! The types of netd's own programs, which know this package as `model`.
//!
//! It re-exports `netd-model`, whose released types are frozen. An item that is declared here hides the released one of
//! its name, and may change in any release. So copy a frozen type here when it must change, and no sooner.
//!
//! [`api`] has the requests and responses of the sockets, [`row`] the records of gossip, [`problem`] what is wrong as
//! a value, and [`reasons`] the typed causes of failures. The other modules hold rules on which several programs must
//! agree.

pub mod address_set;
pub mod api;
pub mod bypass;
pub mod data_rules;
pub mod data_sharing;
pub mod databases;
pub mod directory_origin;
pub mod egress;
pub mod format;
pub mod handover;
pub mod https;
pub mod kept_ports;
pub mod link_local;
pub mod open_databases;
pub mod port_hosts;
pub mod problem;
pub mod proxy_reach;
pub mod pushed_image;
pub mod reasons;
pub mod rivalry;
pub mod row;
pub mod storage;
pub mod task_data;
pub mod text;
mod tunnel_abilities;
pub mod verdict;

pub use released_model::*;
pub use row::{EndpointRow, NodeRow, Row, RowBody};
pub use tunnel_abilities::TunnelAbilities;

/// The label by which Docker marks the services, networks, secrets and configs of a stack. Its value is the stack's name.
pub const STACK_LABEL: &str = "com.docker.stack.namespace";

/// Marks a service that netctl scales to 0 before each update in order to run its `pre_start`, and the jobs of its steps.
pub const PRE_START_LABEL: &str = "netd.stack.pre-start";

/// Whether a service with these labels is the job of a step of `pre_start`.
pub fn is_pre_start_job(labels: &std::collections::BTreeMap<String, String>) -> bool {
    labels.get(PRE_START_LABEL).is_some_and(|value| value == "job")
}
