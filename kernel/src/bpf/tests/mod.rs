//! Tests on the running kernel: they need root, and make mount and network namespaces of their own, which vanish with
//! the thread that a test runs in, however it ends.

mod detached;
mod flows;
mod guards;
mod ipvs_peer;
mod lab;
mod lifecycle;
mod packets;
mod probe;
mod programs;
mod traffic;
mod tunnel;
mod world;
