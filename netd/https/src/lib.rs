//! Publishes services under public host names, with HTTPS.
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
//!
//! # Why the leader orders
//!
//! Replicated proxies cannot order for themselves, because the CA's challenge may reach another replica. Here every
//! replica answers any token with `TOKEN.THUMBPRINT`. The thumbprint is public, and the account's key stays with the
//! managers, in secrets that no task can mount:
//!
//! - `https.account` holds the account's key, as PKCS #8.
//! - `https.name.NAME` holds JSON: the certificate with its key, the open order with its key, and the times of the
//!   attempts.
//! - `https.placeholder` holds the self-signed certificate for names that have no other.
//!
//! # Why the proxy dials the VIP
//!
//! The proxy's upstream is the service's VIP, so netd's health checks, drains and preferences apply, also while netd is
//! down. A service without a VIP gets a new connection for each request, by its name.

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
