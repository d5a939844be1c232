//! Translates Swarm's services to netd's, and back.
//!
//! A write enters at `operations`, which calls netd. `request` parses the body into the types of `wire`, validates
//! it with `check`, translates it with `convert`, and applies the `netd.*` labels. `render` builds responses.
//!
//! Neither specification can express all of the other. `spec_annotation` keeps the part that only Swarm has, and
//! `merge` the part that only netd has.

mod check;
mod container;
mod convert;
mod credentials;
mod defaults;
mod deployment;
mod doubts;
mod field_labels;
mod host_access;
mod label_warnings;
mod labels;
mod merge;
mod mounts;
mod named_orders;
mod networks;
mod operations;
mod options;
mod placement;
mod policies;
mod port_addresses;
mod prefer;
mod privileges;
mod render;
mod request;
mod spec_annotation;
mod stack;
#[cfg(test)]
mod tests;
mod udp_replies;
mod wire;

pub use credentials::decode_login;
pub use defaults::insert_defaults;
pub use deployment::confirm_sibling;
pub use label_warnings::label_warnings;
pub use model::handover::Deployment;
pub use netd_deployments::logins::credentials_of;
pub use networks::network_warnings;
pub use operations::{Options, apply, create, remove, remove_with_stack, rollback, update};
pub use render::{Ids, is_visible, mode, name, spec, task_template, to_docker, update_state};
pub use request::{is_edited_copy, short_ports, translate, translate_update};
pub use stack::StackTranslator;
pub use udp_replies::lost_udp_replies;
