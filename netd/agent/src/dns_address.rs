//! The address that tasks ask for names.

use std::net::Ipv4Addr;

/// The DNS server's address inside a task's namespace.
pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
