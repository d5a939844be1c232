//! Shared vocabulary of netd: ids, specs, intent, rows, and the types of the socket API.
//!
//! Plain data and its validation. Decisions are made in other packages. Terms: network, service, task, slot, endpoint,
//!  backend, VIP, VNI, published port.

mod aliases;
pub mod api;
mod caller_role;
mod copy_on_write;
pub mod datapath_features;
mod defaults;
pub mod encryption;
pub mod error;
mod field_set;
pub mod fields;
pub mod floating;
pub mod hint;
pub mod ids;
pub mod intent;
mod json_only;
pub mod json_text;
pub mod ledger;
pub mod map;
pub mod new_ports;
mod outage;
pub mod proxy_port;
pub mod register;
mod release;
pub mod replica_files;
pub mod row;
pub mod settings;
pub mod spec;
pub mod stamps;
pub mod text;
pub mod units;
mod unknown_keys;
mod value_set;

pub use copy_on_write::Shared;
pub use datapath_features::Feature;
pub use error::{ApiError, Code};
pub use ids::{BadValue, Device, EndpointId, Mac, Name, NodeId, Proto, Vni};
pub use intent::{Annotations, Intent, Meta};
pub use map::Map;
pub use outage::Outage;
pub use release::Release;
pub use row::{EndpointRow, EndpointState, NodeRow, Row, RowBody, RowKey};
pub use settings::ClusterSettings;
pub use spec::{NetworkSpec, PortRange, PortSpec, PublishAddress, PublishMode, ServiceSpec};
pub use unknown_keys::keeping_unknown_keys;
#[cfg(debug_assertions)]
pub use value_set::ExampleValue;

/// Copy-on-write values.
pub mod shared {
    pub use crate::copy_on_write::Shared;
}
