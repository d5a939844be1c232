//! Sets of IP addresses of both families.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnet::{IpNet, Ipv4Net, Ipv6Net};

/// Sorted ranges, each with its first and last address. They neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AddressSet(Vec<(IpAddr, IpAddr)>);

impl AddressSet {
    /// All of IPv4, and all of IPv6.
    pub fn families() -> [AddressSet; 2] {
        [IpNet::V4(Ipv4Net::default()), IpNet::V6(Ipv6Net::default())].map(AddressSet::from)
    }

    /// Skips ranges that are empty or span both families.
    pub fn of_ranges(ranges: impl IntoIterator<Item = (IpAddr, IpAddr)>) -> AddressSet {
        let mut ranges = Vec::from_iter(ranges);
        ranges.retain(|(first, last)| first <= last && first.is_ipv4() == last.is_ipv4());
        ranges.sort();
        ranges.dedup_by(|(first, last), (_, end)| {
            let joins = first <= end || step(*end, 1) == Some(*first);
            if joins {
                *end = *last.max(end);
            }
            joins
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

    pub fn without(&self, other: &AddressSet) -> AddressSet {
        self.complement().union(other).complement()
    }

    pub fn intersection(&self, other: &AddressSet) -> AddressSet {
        self.without(&other.complement())
    }

    pub fn complement(&self) -> AddressSet {
        let mut gaps = Vec::new();
        for (lowest, highest) in AddressSet::families().into_iter().flat_map(|family| family.0) {
            let mut start = Some(lowest);
            for (first, last) in self.0.iter().filter(|(first, _)| first.is_ipv4() == lowest.is_ipv4()) {
                gaps.extend(start.zip(step(*first, -1)));
                start = step(*last, 1);
            }
            gaps.extend(start.zip(Some(highest)));
        }
        AddressSet(gaps)
    }

    /// The fewest subnets that cover exactly this set.
    pub fn subnets(&self) -> impl Iterator<Item = IpNet> {
        self.0.iter().flat_map(|&(first, last)| {
            let largest_at = move |start: IpAddr| {
                let mut subnets = (0..=128).filter_map(|length| IpNet::new(start, length).ok());
                subnets.find(|subnet| subnet.network() == start && subnet.broadcast() <= last)
            };
            std::iter::successors(largest_at(first), move |subnet| {
                largest_at(step(subnet.broadcast(), 1)?)
            })
        })
    }
}

impl From<IpNet> for AddressSet {
    fn from(subnet: IpNet) -> AddressSet {
        AddressSet(vec![(subnet.network(), subnet.broadcast())])
    }
}

/// `None` beyond the ends of the family.
fn step(address: IpAddr, by: i32) -> Option<IpAddr> {
    Some(match address {
        IpAddr::V4(a) => Ipv4Addr::from_bits(a.to_bits().checked_add_signed(by)?).into(),
        IpAddr::V6(a) => Ipv6Addr::from_bits(a.to_bits().checked_add_signed(by.into())?).into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_is_written_with_the_fewest_subnets() {
        let set = |text: &str| {
            text.split(' ').fold(AddressSet::default(), |all, net| {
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
            let subnets = Vec::from_iter(set(whole).without(&set(part)).subnets().map(|net| net.to_string()));
            assert_eq!(subnets.join(" "), rest);
        }
    }
}
