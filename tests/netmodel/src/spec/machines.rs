//! The machines around the cluster. They are the same in every run.
//!
//! Three nodes and a neighbour share one link. Its router has a further address, which stands for the internet.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Family {
    V4,
    V6,
}

impl Family {
    pub const BOTH: [Family; 2] = [Family::V4, Family::V6];

    pub fn of(address: IpAddr) -> Family {
        if address.is_ipv4() { Family::V4 } else { Family::V6 }
    }
}

/// At most one value for each address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ByFamily<T> {
    pub v4: Option<T>,
    pub v6: Option<T>,
}

impl<T: Copy> ByFamily<T> {
    pub fn get(&self, family: Family) -> Option<T> {
        match family {
            Family::V4 => self.v4,
            Family::V6 => self.v6,
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = T> + use<T> {
        self.v4.into_iter().chain(self.v6)
    }
}

pub type Addresses = ByFamily<IpAddr>;

impl Addresses {
    const fn both(v4: Ipv4Addr, v6: Ipv6Addr) -> Addresses {
        ByFamily {
            v4: Some(IpAddr::V4(v4)),
            v6: Some(IpAddr::V6(v6)),
        }
    }

    pub fn contains(&self, address: IpAddr) -> bool {
        self.get(Family::of(address)) == Some(address)
    }
}

const fn on_link(position: u8) -> Addresses {
    Addresses::both(
        Ipv4Addr::new(198, 18, 0, position),
        Ipv6Addr::new(0xfd18, 0, 0, 0, 0, 0, 0, position as u16),
    )
}

/// A machine on the nodes' link that is not in the cluster.
pub const NEIGHBOUR: Addresses = on_link(101);
/// A machine behind the link's router.
pub const INTERNET: Addresses =
    Addresses::both(Ipv4Addr::new(198, 19, 0, 1), Ipv6Addr::new(0xfd19, 0, 0, 0, 0, 0, 0, 1));
/// A mock of a cloud's metadata service. The router has these addresses itself, and no route that leaves the lab.
pub const METADATA: Addresses = Addresses::both(
    Ipv4Addr::new(169, 254, 7, 7),
    Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254),
);
/// The nodes' resolver, on the router.
pub const RESOLVER: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 18, 0, 1));
/// The addresses that a cluster may have as floating ones.
pub const FLOATING: Addresses = on_link(80);
pub const LOOPBACK: Addresses = Addresses::both(Ipv4Addr::LOCALHOST, Ipv6Addr::LOCALHOST);

/// A container on a bridge of [`CONTAINER_HOST`], which masquerades it as Docker does. netd does not know it.
pub const CONTAINER: IpAddr = IpAddr::V4(Ipv4Addr::new(172, 17, 0, 2));
pub const CONTAINER_HOST: Node = Node(2);

/// The node whose netctl and API the rig uses. It is the only manager.
pub const MANAGER: Node = Node(1);

/// The host that may ban [`NEIGHBOUR`] in `DOCKER-USER`: from [`BANNED_TCP_PORTS`], and from all of UDP.
pub const FIREWALL_HOST: Node = Node(3);
pub const BANNED_TCP_PORTS: RangeInclusive<u16> = 8000..=8099;
/// With the ban comes a rule for IPv4 alone, which admits only the lab's machines to this TCP port.
pub const LIMITED_TCP_PORT: u16 = 10_000;

/// The port on which each node's host has a program of its own.
pub const HOST_PORT: u16 = 7000;
/// The ports on which the machines outside listen.
pub const OUTSIDE_PORTS: [u16; 2] = [80, 81];

/// The only name that [`RESOLVER`] knows. Its addresses are [`INTERNET`].
pub const FOREIGN_NAME: &str = "www.example.org";

/// The multicast groups that every task joins, on each of its networks.
pub const GROUPS: Addresses = Addresses::both(
    Ipv4Addr::new(239, 1, 1, 1),
    Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0x1234),
);
pub const GROUP_PORT: u16 = 5353;

/// A node, by its number from 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Node(pub u8);

impl Node {
    pub const ALL: [Node; 3] = [Node(1), Node(2), Node(3)];

    /// The addresses that the node uses for the cluster.
    pub fn first_addresses(self) -> Addresses {
        on_link(10 + self.0)
    }

    /// Further addresses on the same device.
    pub fn second_addresses(self) -> Addresses {
        on_link(20 + self.0)
    }

    pub fn addresses(self, family: Family) -> impl Iterator<Item = IpAddr> {
        let both = [self.first_addresses(), self.second_addresses()];
        both.into_iter().filter_map(move |addresses| addresses.get(family))
    }
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}
