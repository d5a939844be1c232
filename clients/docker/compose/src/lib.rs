//! Reads stack files as `docker stack` does.
//!
//! [`StackFile::load`] parses each file, replaces variables, checks the schema, expands short forms and merges the
//! files. [`StackFile::requests`] returns the bodies that Docker's client 28 sends for the result.
//!
//! The client's oddities are kept: if the bodies differed, changing from one command to the other would restart tasks.
//!
//! [`Project`] makes such bodies from the output of `docker compose config`.
//!
//! The modules follow the way of a document, which stays a `serde_json::Value` throughout:
//!
//! - `stack_file` drives the loading: `yaml`, `interpolation`, `schema`, `long_form` and `merge`.
//! - `project` rewrites Compose's output into such a loaded document.
//! - `requests` builds the bodies, with `service`, `mounts` and `files`.
//! - `tree`, `units`, `paths` and `namespace` hold shared helpers.

mod environment;
mod error;
mod files;
mod ignored;
mod image;
mod interpolation;
mod long_form;
mod merge;
mod mounts;
mod namespace;
mod paths;
mod port_addresses;
mod ports;
mod project;
mod requests;
mod schema;
mod service;
mod shell;
mod stack_file;
mod tree;
mod units;
mod yaml;

pub use error::Error;
pub use image::normalize as normalize_image;
pub use interpolation::Variables;
pub use namespace::{IMAGE_LABEL, PROJECT_LABEL, SERVICE_LABEL, STACK_LABEL};
pub use project::{Condition, Conversion, Dependency, Dialect, Hook, Origin, Project};
pub use requests::Requests;
pub use stack_file::{Options, StackFile, folder_of};
pub use yaml::parse as parse_yaml;

#[cfg(test)]
mod tests;
