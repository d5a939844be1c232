//! Tests on the running kernel; they need root. Each has private mount and network namespaces that vanish with its
//! thread.

mod detached;
mod floods;
mod flow_counters;
mod flows;
mod guards;
mod ipvs_peer;
mod kept_ports;
mod lab;
mod lifecycle;
mod migration;
mod mss;
mod options;
mod packets;
mod probe;
mod programs;
mod sctp;
mod traffic;
mod tunnel;
mod wider_build;
mod world;
