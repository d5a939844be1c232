//! Steps with the real programs on the hosts of a lab. The stories, the demo and the benches share them.
//!
//! They need root. A step that fails ends its story with the last lines of every daemon's log.

pub mod behaviours;
pub mod containers;
pub mod costs;
mod dns;
pub mod docker_api;
pub mod encryption;
pub mod exec;
mod flows;
pub mod forward;
pub mod half_alive;
pub mod hangs;
pub mod https;
pub mod load;
pub mod managers;
mod networks;
mod nodes;
mod reboot;
mod services;
pub mod sites;
pub mod ssh;
pub mod stores;
mod story;
pub mod swarm;
mod trace;
mod traffic;
pub mod vpn;
pub mod web_server;

pub use dns::*;
pub use flows::*;
pub use networks::*;
pub use nodes::*;
pub use reboot::reboot;
pub use services::*;
pub use story::*;
pub use trace::*;
pub use traffic::*;
