//! The address to which tasks send DNS queries.

use std::net::Ipv4Addr;

/// The standard port of DNS.
pub(crate) const DNS_PORT: u16 = 53;

/// The DNS server's address inside a task's namespace. Docker's embedded DNS server uses the same one.
pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 11);
