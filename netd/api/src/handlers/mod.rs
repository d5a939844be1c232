//! The handlers of the routes, with one module for each noun of the API.
//!
//! When a handler runs, `pipeline` has authorised the request, and `forward` has brought it to the right node.

pub(crate) mod addresses;
pub(crate) mod assignments;
pub(crate) mod attachments;
pub(crate) mod cluster;
pub(crate) mod cluster_upgrade;
pub(crate) mod datapath;
pub(crate) mod deployments;
pub(crate) mod diagnosis;
pub(crate) mod doctor;
pub(crate) mod encryption;
pub(crate) mod endpoints;
pub(crate) mod exec;
pub(crate) mod files;
pub(crate) mod flows;
pub(crate) mod https;
pub(crate) mod https_traffic;
pub(crate) mod images;
pub(crate) mod internal;
mod named_orders;
pub(crate) mod networks;
pub(crate) mod node_access;
pub(crate) mod nodes;
pub(crate) mod placement;
pub(crate) mod policy;
pub(crate) mod ports;
pub(crate) mod problems;
pub(crate) mod recovery;
mod service_json;
pub(crate) mod service_update;
pub(crate) mod services;
pub(crate) mod settings;
pub(crate) mod stacks;
pub(crate) mod status;
pub(crate) mod streams;
pub(crate) mod subnets;
pub(crate) mod task_files;
pub(crate) mod task_ports;
pub(crate) mod tasks;
pub(crate) mod trace;
pub(crate) mod volumes;
pub(crate) mod watch;
