//! Decides which offsets of a network may be given out.
//!
//! An *offset* numbers an address across the subnets of its network, and stands for both its IPv4 and its IPv6 form.
//! netd chooses only *dynamic* offsets by itself: those within the network's `--ip-range`s that are not reserved as a
//! gateway or `--aux-address`. A user may also ask for a *fixed* address outside these ranges.

use std::{collections::BTreeSet, net::IpAddr, ops::Range};

use ipnet::Ipv4Net;
use model::{
    ApiError, Code, Intent, Name, Vni,
    intent::{BLOCK, Network},
    limits::MAX_IPAM_ENTRIES,
    spec::Ipam,
};

/// The prefix length of the smallest IPv4 subnet. A /29 has six addresses for hosts.
pub const LONGEST_PREFIX: u8 = 29;
/// The longest prefix with pools of VIPs and blocks. A smaller network allocates single addresses from the start.
pub const LONGEST_WITH_POOLS: u8 = 24;

/// A network with its ranges and reserved addresses.
#[derive(Debug)]
pub struct AddressSpace<'a> {
    pub name: &'a Name,
    pub network: &'a Network,
    ipam: Option<&'a Ipam>,
    reserved: BTreeSet<u32>,
    /// The offsets that netd chooses from, reserved ones included.
    ranges: Vec<Range<u32>>,
}

impl<'a> AddressSpace<'a> {
    pub fn of(intent: &'a Intent, vni: Vni) -> Option<AddressSpace<'a>> {
        let (name, network) = intent.network_by_vni(vni)?;
        Some(AddressSpace::new(intent, name, network))
    }

    pub fn new(intent: &'a Intent, name: &'a Name, network: &'a Network) -> AddressSpace<'a> {
        let ipam = intent.fields.networks.get(name).map(|fields| &fields.ipam);
        let reserved = ipam.into_iter().flat_map(Ipam::reserved);

        let mut ranges = Vec::new();
        for subnet in subnets(network) {
            let hosts = host_offsets(network, subnet);
            let configured = ipam.into_iter().flat_map(|ipam| &ipam.ip_ranges);
            let mut parts: Vec<Ipv4Net> = configured.copied().filter(|range| subnet.contains(range)).collect();
            if parts.is_empty() {
                parts.push(subnet);
            }
            let parts = parts.into_iter().map(|part| offset_range(network, part));
            ranges.extend(parts.map(|part| part.start.max(hosts.start)..part.end.min(hosts.end)));
        }

        AddressSpace {
            name,
            network,
            ipam,
            reserved: reserved.filter_map(|address| network.offset_of(address)).collect(),
            ranges,
        }
    }

    /// Whether netd may choose this offset by itself.
    pub fn is_dynamic(&self, offset: u32) -> bool {
        !self.reserved.contains(&offset) && self.ranges.iter().any(|range| range.contains(&offset))
    }

    /// The blocks that may have dynamic offsets, except those below `lowest`.
    pub(super) fn blocks_from(&self, lowest: u32) -> impl Iterator<Item = u32> {
        self.ranges
            .iter()
            .flat_map(move |range| lowest.max(range.start / BLOCK)..range.end.div_ceil(BLOCK))
    }

    /// The dynamic offsets of one block.
    pub fn dynamic_in(&self, block: u32) -> impl Iterator<Item = u32> {
        offsets_of(block).filter(|offset| self.is_dynamic(*offset))
    }

    /// The number of dynamic offsets.
    pub fn capacity(&self) -> u32 {
        let ranges = self.ranges.iter().filter(|range| !range.is_empty());
        let counts = ranges.map(|range| range.len() - self.reserved.range(range.clone()).count());
        counts.sum::<usize>() as u32
    }

    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.network.subnet_of(address).is_some()
    }

    /// The offset of an address that a user asks for.
    pub fn fixed_offset(&self, address: IpAddr) -> Result<u32, ApiError> {
        match self.network.offset_of(address) {
            Some(offset) => self.check_fixed(offset).map(|()| offset),
            None if self.contains(address) => {
                let last = self.network.v6(self.network.size() - 2).map_or(address, IpAddr::V6);
                Err(self.invalid(format!(
                    "{address} has no IPv4 counterpart in the network {self}, whose IPv6 addresses end at {last}"
                )))
            }
            None => Err(self.invalid(format!("{address} is outside the network {self}"))),
        }
    }

    /// Checks that a user may ask for this offset: it must be a host address, and not reserved.
    pub(super) fn check_fixed(&self, offset: u32) -> Result<(), ApiError> {
        let role = if self.reserved.contains(&offset) {
            let mut named = self.ipam.into_iter().flat_map(|ipam| &ipam.aux_addresses);
            match named.find(|(address, _)| self.network.offset_of(**address) == Some(offset)) {
                Some((_, name)) => format!("the --aux-address {name}"),
                None => "the gateway".to_owned(),
            }
        } else if self.network.is_host(offset) {
            return Ok(());
        } else {
            "the first or the last address".to_owned()
        };

        let address = self.network.v4(offset);
        Err(self.invalid(format!("{address} is {} of the network {self}", role.trim_end())))
    }

    /// Validates the ranges and reserved addresses of a new network.
    pub(crate) fn check(&self) -> Result<(), ApiError> {
        let Some(ipam) = self.ipam else { return Ok(()) };
        if ipam.ip_ranges.len().max(ipam.reserved().count()) > MAX_IPAM_ENTRIES {
            let message = format!("a network has at most {MAX_IPAM_ENTRIES} ranges and as many reserved addresses");
            return refuse(message, "leave the addresses outside one --ip-range");
        }

        for range in &ipam.ip_ranges {
            if range.trunc() != *range {
                return refuse(
                    format!("the range {range} has host bits set"),
                    &format!("--ip-range {}", range.trunc()),
                );
            }
            if !subnets(self.network).any(|subnet| subnet.contains(range)) {
                return refuse(
                    format!("the range {range} is outside the network {self}"),
                    "give a --subnet that contains it",
                );
            }
            if let Some(other) = ipam
                .ip_ranges
                .iter()
                .find(|other| *other != range && other.contains(range))
            {
                return refuse(
                    format!("the ranges {range} and {other} overlap"),
                    "leave out one of them",
                );
            }
        }

        match ipam.reserved().find(|address| !self.contains(*address)) {
            Some(address) => refuse(
                format!("{address} is outside the network {self}"),
                "give a --subnet that contains it",
            ),
            None if self.capacity() == 0 => refuse(
                format!("the network {self} would have no address to give out"),
                "give a larger --ip-range",
            ),
            None => Ok(()),
        }
    }

    fn invalid(&self, message: String) -> ApiError {
        let hint = format!("choose another address\nnetctl network inspect {}", self.name);
        ApiError::new(Code::Invalid, message, hint)
    }
}

/// Shows the name and the subnets: `app (10.77.0.0/24)`.
impl std::fmt::Display for AddressSpace<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let all: Vec<String> = self.network.subnets().map(|subnet| subnet.to_string()).collect();
        write!(f, "{} ({})", self.name, all.join(", "))
    }
}

fn refuse(message: String, hint: &str) -> Result<(), ApiError> {
    Err(ApiError::new(Code::Invalid, message, hint))
}

/// All offsets of a block.
pub(super) fn offsets_of(block: u32) -> Range<u32> {
    let first = block.saturating_mul(BLOCK);
    first..first.saturating_add(BLOCK)
}

fn subnets(network: &Network) -> impl Iterator<Item = Ipv4Net> {
    network.subnet_offsets().map(|(_, subnet)| subnet)
}

fn offset_range(network: &Network, part: Ipv4Net) -> Range<u32> {
    let ends = network.offset(part.network()).zip(network.offset(part.broadcast()));
    ends.map_or(0..0, |(first, last)| first..last.saturating_add(1))
}

/// The offsets of a subnet, without its own address and its broadcast address.
fn host_offsets(network: &Network, subnet: Ipv4Net) -> Range<u32> {
    let all = offset_range(network, subnet);
    all.start + 1..all.end.saturating_sub(1)
}
