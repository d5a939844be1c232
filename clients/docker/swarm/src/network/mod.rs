//! Translates Docker's networks of the scope `swarm`.
//!
//! `request` converts the body of a creation, `answer` renders responses, `target` resolves names and ids, and
//! `operations` calls netd.
//!
//! A network with another driver than overlay, such as macvlan, is created in each node's dockerd. netd backs it
//! with an overlay as well, which provides service names and published ports.
//!
//! netd's network `default` appears as `ingress`. The predefined `host` and `bridge` have ids, but no network of netd.

mod annotation;
mod answer;
mod ipam;
mod operations;
mod request;
mod target;
#[cfg(test)]
mod tests;

pub(crate) use annotation::has_local_driver;
pub use annotation::{docker_network, driver, has_encrypted_option, is_attachable, unmet_protection};
pub use answer::{addresses, in_task, to_docker};
pub use operations::{Created, create, list, remove};
pub use request::{Creation, from_docker};
pub use target::{BRIDGE_ID, HOST_ID, Target, find, id, is_ingress, name};
