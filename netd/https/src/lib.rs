//! Publishes services under public host names, with HTTPS (docs/design/https.md).
//!
//! A *route* leads from a host name, or a path below it, to a service. An unmodified Caddy, the *proxy*, serves all
//! routes, and the cluster's leader orders their certificates.
//!
//! - [`check`] validates a service's routes, and [`Routes`] collects those of the cluster.
//! - [`proxy`] defines the proxy's service, and [`Bundle`] packs its configuration and certificates.
//! - [`OrderRecord`] schedules the orders for a name, and [`acme`] places them with the CA. For a DNS challenge,
//!   [`lego`] defines a job that places the order.
//! - [`traffic`] counts the requests of each route, from the proxy's access log.
//!
//! Only [`acme`] does I/O. The loop that drives all this is `https` in `netd-leader`.

pub mod acme;
mod archive;
mod authority;
mod bundle;
mod caddy;
mod certificate;
pub mod check;
mod due_work;
pub mod env_file;
mod external_account;
pub mod lego;
pub mod open_paths;
mod order_record;
pub mod password;
pub mod placeholder;
pub mod proxy;
#[cfg(test)]
mod reach_tests;
mod redirects;
mod renewal;
mod routes;
mod secrets;
mod site;
mod status;
#[cfg(test)]
mod tests;
pub mod traffic;
mod upstream;

use model::https::moves;

pub use authority::{Authority, check_settings};
pub use bundle::Bundle;
pub use certificate::{Certificate, CertificateError};
pub use due_work::CertificateWork;
pub use external_account::{ExternalAccount, ExternalAccountError};
pub use order_record::{OpenOrder, OrderFailure, OrderRecord};
pub use renewal::{RenewalInfo, RenewalWindow};
pub use routes::{Route, Routes, has_routes};
pub use secrets::Secrets;
pub use site::Site;
