//! The firewall marks by which the packet rules tell IPVS the service of a packet.

/// A firewall mark: `MARK_BASE + index`, the index being the log's number for (service, target port, protocol).
pub type Mark = u32;

/// First mark of services (docs/design/contracts.md, "IPVS numbers").
pub const MARK_BASE: Mark = 0x6e00_0000;
