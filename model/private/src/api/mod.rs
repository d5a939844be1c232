//! Requests and answers on the sockets of netd and of runners.

mod runner;
mod volumes;

pub use released_model::api::*;
pub use runner::RunnerRequest;
pub use volumes::*;
