//! Set operations on IPv4 and IPv6 addresses, used to work out which clients a host's firewall refuses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// A set of addresses, stored as sorted inclusive ranges that neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddressSet(Vec<(IpAddr, IpAddr)>);

impl AddressSet {
    /// Returns the set of all IPv4 addresses, and that of all IPv6 addresses.
    pub fn families() -> [AddressSet; 2] {
        [IpNet::V4(Ipv4Net::default()), IpNet::V6(Ipv6Net::default())].map(AddressSet::from)
    }

    /// Builds a set from inclusive ranges in any order. Skips those that are empty or span both families.
    pub fn of_ranges(ranges: impl IntoIterator<Item = (IpAddr, IpAddr)>) -> AddressSet {
        let mut ranges = Vec::from_iter(ranges);
        ranges.retain(|(first, last)| first <= last && first.is_ipv4() == last.is_ipv4());
        ranges.sort();

        // Merge each range into its predecessor if they overlap or touch.
        ranges.dedup_by(|(first, last), (_, previous_last)| {
            let merges = first <= previous_last || checked_offset(*previous_last, 1) == Some(*first);
            if merges {
                *previous_last = *last.max(previous_last);
            }
            merges
        });
        AddressSet(ranges)
    }

    pub fn ranges(&self) -> &[(IpAddr, IpAddr)] {
        &self.0
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn union(&self, other: &AddressSet) -> AddressSet {
        AddressSet::of_ranges(self.0.iter().chain(&other.0).copied())
    }

    /// Returns the set difference.
    pub fn without(&self, other: &AddressSet) -> AddressSet {
        self.complement().union(other).complement()
    }

    pub fn intersection(&self, other: &AddressSet) -> AddressSet {
        self.without(&other.complement())
    }

    /// Returns all addresses of both families that are not in this set.
    pub fn complement(&self) -> AddressSet {
        let mut gaps = Vec::new();
        for (lowest, highest) in AddressSet::families().into_iter().flat_map(|family| family.0) {
            // `None` once a range has reached the family's highest address.
            let mut gap_start = Some(lowest);
            for (first, last) in self.0.iter().filter(|(first, _)| first.is_ipv4() == lowest.is_ipv4()) {
                if let (Some(start), Some(end)) = (gap_start, checked_offset(*first, -1)) {
                    gaps.push((start, end));
                }
                gap_start = checked_offset(*last, 1);
            }
            if let Some(start) = gap_start {
                gaps.push((start, highest));
            }
        }
        AddressSet(gaps)
    }
}

impl From<IpNet> for AddressSet {
    fn from(subnet: IpNet) -> AddressSet {
        AddressSet(vec![(subnet.network(), subnet.broadcast())])
    }
}

/// Adds `by` to an address. Returns `None` beyond the ends of its family.
fn checked_offset(address: IpAddr, by: i32) -> Option<IpAddr> {
    Some(match address {
        IpAddr::V4(address) => Ipv4Addr::from_bits(address.to_bits().checked_add_signed(by)?).into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits().checked_add_signed(by.into())?).into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_keeps_the_rest_of_both_families() {
        let set = |text: &str| {
            text.split_whitespace().fold(AddressSet::default(), |all, net| {
                all.union(&net.parse::<IpNet>().unwrap().into())
            })
        };
        for (whole, part, rest) in [
            ("0.0.0.0/0 ::/0", "64.0.0.0/2", "0.0.0.0/2 128.0.0.0/1 ::/0"),
            ("10.0.0.0/25 10.0.0.128/25 10.0.0.7/32", "::/0", "10.0.0.0/24"),
            (
                "255.255.255.254/31 ::/127",
                "255.255.255.254/32 ::1/128",
                "255.255.255.255/32 ::/128",
            ),
            ("10.0.0.0/8", "0.0.0.0/0", ""),
        ] {
            assert_eq!(set(whole).without(&set(part)), set(rest));
        }
    }
}
