//! Maps a network's host offsets to addresses, and back.
//!
//! The offsets run through the IPv4 subnets in their order, and each subnet begins with a new block. The first IPv6 subnet
//! has room for all of them. So a new subnet changes no address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

use super::Network;

/// Addresses in a block.
pub const BLOCK: u32 = 16;

pub(super) fn subnet_size(subnet: Ipv4Net) -> u32 {
    subnet.hostmask().to_bits().saturating_add(1)
}

impl Network {
    /// Most entries of `further_subnets`. Each costs every task a route or two filters.
    pub const MAX_FURTHER_SUBNETS: usize = 32;
    /// Most offsets: those of a /8, and of the smallest IPv6 subnet, a /104.
    pub const MAX_SIZE: u32 = 1 << 24;

    /// All subnets of both families.
    pub fn subnets(&self) -> impl Iterator<Item = IpNet> {
        let first = [Some(IpNet::V4(self.subnet)), self.subnet6.map(IpNet::V6)];
        first.into_iter().flatten().chain(self.further_subnets.iter().copied())
    }

    pub fn subnet_of(&self, address: impl Into<IpAddr>) -> Option<IpNet> {
        let address: IpAddr = address.into();
        self.subnets().find(|subnet| subnet.contains(&address))
    }

    /// The address with the prefix length of its subnet, as an interface has it.
    pub fn with_prefix(&self, address: impl Into<IpAddr>) -> IpNet {
        let address: IpAddr = address.into();
        match self.subnet_of(address) {
            Some(subnet) => IpNet::new_assert(address, subnet.prefix_len()),
            None => address.into(),
        }
    }

    /// The IPv4 subnets, each with its first offset.
    pub fn subnet_offsets(&self) -> impl Iterator<Item = (u32, Ipv4Net)> {
        let mut next = 0u32;
        self.subnets().filter_map(move |subnet| {
            let IpNet::V4(subnet) = subnet else { return None };
            let first = next;
            next = next.saturating_add(subnet_size(subnet).max(BLOCK));
            Some((first, subnet))
        })
    }

    /// The last subnet that begins at or before `offset`.
    fn subnet_at(&self, offset: u32) -> (u32, Ipv4Net) {
        let begun = self.subnet_offsets().take_while(|(first, _)| *first <= offset);
        begun.last().unwrap_or((0, self.subnet))
    }

    /// Host offsets are below this. With one IPv4 subnet, it is the number of its addresses.
    pub fn size(&self) -> u32 {
        let (first, subnet) = self.subnet_at(u32::MAX);
        first.saturating_add(subnet_size(subnet))
    }

    /// Whether an endpoint or a VIP may have this offset. That excludes each subnet's own and broadcast address, and
    /// the rest of the block of a /29.
    pub fn is_host(&self, offset: u32) -> bool {
        let (first, subnet) = self.subnet_at(offset);
        (1..subnet_size(subnet) - 1).contains(&(offset - first))
    }

    pub fn v4(&self, offset: u32) -> Ipv4Addr {
        let (first, subnet) = self.subnet_at(offset);
        Ipv4Addr::from(u32::from(subnet.network()).wrapping_add(offset - first))
    }

    pub fn v6(&self, offset: u32) -> Option<Ipv6Addr> {
        self.subnet6
            .map(|n| Ipv6Addr::from(u128::from(n.network()) + u128::from(offset)))
    }

    /// `None` if the address is outside the subnets.
    pub fn offset(&self, a: Ipv4Addr) -> Option<u32> {
        let (first, subnet) = self.subnet_offsets().find(|(_, subnet)| subnet.contains(&a))?;
        first.checked_add(u32::from(a) - u32::from(subnet.network()))
    }

    /// Like [`Network::offset`], for both families. `None` for an IPv6 address without an IPv4 counterpart.
    pub fn offset_of(&self, address: IpAddr) -> Option<u32> {
        match address {
            IpAddr::V4(a) => self.offset(a),
            IpAddr::V6(a) => {
                let offset = a.to_bits().checked_sub(self.subnet6?.network().to_bits())?;
                u32::try_from(offset)
                    .ok()
                    .filter(|offset| self.offset(self.v4(*offset)) == Some(*offset))
            }
        }
    }

    /// The prefixes of a block. The IPv4 one ends with its subnet.
    pub fn block(&self, number: u32) -> (Ipv4Net, Option<Ipv6Net>) {
        let at = number.saturating_mul(BLOCK);
        let v4 = Ipv4Net::new_assert(self.v4(at), self.subnet_at(at).1.prefix_len().max(28));
        (v4, self.v6(at).map(|a| Ipv6Net::new_assert(a, 124)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_offsets_are_exactly_the_hosts_of_all_subnets() {
        let json = r#"{"vni": 4096, "subnet": "10.9.0.0/24", "subnet6": "fd09::/104", "internal": false,
            "further_subnets": ["10.8.0.8/29", "fd08::/64", "10.7.0.0/23", "10.8.0.0/29"]}"#;
        let network: Network = serde_json::from_str(json).unwrap();
        let (firsts, subnets): (Vec<u32>, Vec<Ipv4Net>) = network.subnet_offsets().unzip();
        assert_eq!(firsts, [0, 256, 272, 784]);
        assert_eq!((network.size(), network.block_numbers()), (792, 1..50));
        let offsets = || (0..1000).filter(|offset| network.is_host(*offset));
        assert!(
            offsets()
                .map(|offset| network.v4(offset))
                .eq(subnets.iter().flat_map(Ipv4Net::hosts))
        );
        for offset in offsets() {
            let address = network.v4(offset);
            let (v4, v6) = network.block(offset / BLOCK);
            assert_eq!(network.offset(address), Some(offset));
            assert!(v4.contains(&address) && v6.unwrap().contains(&network.v6(offset).unwrap()));
            assert!(
                network.with_prefix(address).contains(&IpNet::V4(v4)),
                "{v4} exceeds its subnet"
            );
        }
        assert_eq!(network.offset(Ipv4Addr::new(10, 8, 0, 16)), None);
    }
}
