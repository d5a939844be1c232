//! Table `inet netd-nat64`, which leads IPv6 clients to the translator on the eBPF data path (docs/design/nat64.md).
//!
//! It changes with the published ports, and so stands apart from that data path's fixed table.

use mesh::lower::ipvs::rules::{Rules, nft::build_table};

use super::{
    FirewallError,
    nft::{Nft, message::NAT64_TABLE, read::Unmarked},
};

/// The table in the namespace of the thread that has opened it.
pub struct Nat64Table(Nft);

impl Nat64Table {
    pub fn open() -> Result<Self, FirewallError> {
        Nft::open_named(NAT64_TABLE, Unmarked::Adopt).map(Nat64Table)
    }

    /// Makes the table hold `rules`, or removes it if there are none. Returns whether that needed a write.
    pub fn apply(&mut self, rules: &Rules) -> Result<bool, FirewallError> {
        self.0.apply(build_table(rules))
    }

    pub fn exists(&mut self) -> Result<bool, FirewallError> {
        Ok(self.0.observe()?.is_some())
    }
}
