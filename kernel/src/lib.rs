//! The only package that uses netlink, bpf(2), setns and `unsafe` in user space.
//!
//! Each module wraps one kernel interface and holds no policy. The pure packages `overlay`, `mesh` and
//! `dns` decide what should exist, and pass plans as plain data. Calls are synchronous, and most act on the
//! calling thread's network namespace.
//!
//! | Purpose | Modules |
//! |---|---|
//! | Building the overlay network | [`fabric`], on top of [`rtnl`], [`netns`] and [`sysctl`] |
//! | Balancing, filtering and encrypting traffic | [`bpf`], [`ipvs`], [`firewall`], [`conntrack`], [`wireguard`] |
//! | Finding out what the host supports | [`features`], [`modules`], [`rights`], [`xfrm`] |
//! | Observing sockets and packets | [`sockdiag`], [`tap`], [`traffic`], [`underlay`] |
//! | Running processes | [`isolation`], [`cgroup`], [`pty`], [`lab_host`] |
//! | Socket helpers | [`datagrams`], [`peer_groups`], [`shared_port`], [`socket_activation`], [`socket_option`] |
//! | Tuning glibc | [`nss`] |
#![allow(clippy::disallowed_methods, reason = "the I/O shell may read the clock")]
#![allow(clippy::disallowed_types, reason = "this crate is outside the deterministic core")]

pub mod bpf;
pub mod cgroup;
pub mod conntrack;
pub mod datagrams;
mod erased_errors;
mod extent;
pub mod fabric;
pub mod features;
pub mod firewall;
pub mod ipvs;
pub mod isolation;
pub mod lab_host;
pub mod modules;
mod netlink;
pub mod netns;
pub mod nss;
mod offload;
pub mod peer_groups;
pub mod pty;
pub mod rights;
pub mod rtnl;
pub mod shared_port;
pub mod sockdiag;
pub mod socket_activation;
pub mod socket_option;
pub mod sysctl;
pub mod tap;
pub mod traffic;
pub mod underlay;
pub mod wireguard;
pub mod xfrm;

#[cfg(test)]
mod testing;

pub use erased_errors::explain;
pub use extent::Extent;
