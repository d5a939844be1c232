//! Routes of HTTPS. A stock Caddy serves them, and the leader orders their certificates (docs/design/https.md).
//!
//! Only [`acme`] does input and output. The leader's loop is `https` in `netd-leader`.

pub mod acme;
mod bundle;
mod caddy;
mod certificate;
pub mod check;
mod order_record;
pub mod proxy;
mod routes;
#[cfg(test)]
mod tests;

pub use bundle::Bundle;
pub use certificate::Certificate;
pub use order_record::{Authority, OpenOrder, OrderFailure, OrderRecord};
pub use routes::{Route, Routes, Secrets, has_routes};
