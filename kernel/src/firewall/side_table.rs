//! The tables that stand beside the fixed one of the eBPF data path, because they change with services and tasks.
//!
//! They hold rules that the IPVS data path has among those of its host.

use mesh::rules::{Rules, nft::build_table};

use super::{
    FirewallError,
    nft::{
        Nft,
        message::{EGRESS_TABLE, NAT64_TABLE},
        read::Unmarked,
    },
};

/// One of these tables, in the namespace of the thread that has opened it.
pub struct SideTable(Nft);

impl SideTable {
    /// Opens `inet netd-nat64`, which leads IPv6 clients to the translator (docs/design/nat64.md).
    pub fn open_nat64() -> Result<Self, FirewallError> {
        Nft::open_named(NAT64_TABLE, Unmarked::Adopt).map(SideTable)
    }

    /// Opens `inet netd-egress`, which gives tasks their egress addresses (docs/design/egress.md).
    pub fn open_egress() -> Result<Self, FirewallError> {
        Nft::open_named(EGRESS_TABLE, Unmarked::Adopt).map(SideTable)
    }

    /// Makes the table hold `rules`, or removes it if there are none. Returns whether that needed a write.
    pub fn apply(&mut self, rules: &Rules) -> Result<bool, FirewallError> {
        self.0.apply(build_table(rules))
    }

    /// Replaces some entries of the lists that [`Self::apply`] has written, at a cost that does not depend on the others.
    /// [`NftTable::replace_elements`] states the conditions for `before` and `after`.
    ///
    /// Returns whether that needed a write, or `None` if the caller must apply all rules.
    ///
    /// [`NftTable::replace_elements`]: mesh::rules::nft::NftTable::replace_elements
    pub fn replace_entries(&mut self, before: &Rules, after: &Rules) -> Option<bool> {
        self.0.replace_elements(&build_table(before), &build_table(after))
    }

    pub fn exists(&mut self) -> Result<bool, FirewallError> {
        Ok(self.0.observe()?.is_some())
    }
}
