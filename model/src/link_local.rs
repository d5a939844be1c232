//! Parses and validates the link-local addresses that a service *opens* for its tasks.
//!
//! Tasks cannot reach 169.254.0.0/16 by default. A service lists the single addresses that they need there, such
//! as that of a cloud's metadata service. The same holds for [`IPV6_METADATA`] and [`ALIBABA_METADATA`].

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use crate::{Intent, ServiceSpec, format, limits::MAX_LINK_LOCAL_ADDRESSES};

/// The unique local addresses at which clouds serve a host's metadata. `ebpf_abi::metadata` has the same list.
pub const IPV6_METADATA: [Ipv6Addr; 6] = [
    // AWS
    Ipv6Addr::new(0xfd00, 0xec2, 0, 0, 0, 0, 0, 0x254),
    // Google Cloud
    Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254),
    // Oracle Cloud
    Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe),
    // Akamai
    Ipv6Addr::new(0xfd00, 0xa9fe, 0xa9fe, 0, 0, 0, 0, 1),
    // Scaleway
    Ipv6Addr::new(0xfd00, 0x42, 0, 0, 0, 0, 0, 0x42),
    // Alibaba Cloud
    Ipv6Addr::new(0xfd00, 0x100, 0, 0, 0, 0, 0x100, 0x200),
];

/// The only IPv4 metadata address outside 169.254.0.0/16. `ebpf_abi::metadata` has it too.
///
/// It is open to all until the upgrade is finished.
pub const ALIBABA_METADATA: Ipv4Addr = Ipv4Addr::new(100, 100, 100, 200);

/// The hint for an error of [`parse`] or [`check`].
pub const HINT: &str = "name single addresses in 169.254.0.0/16, or a cloud's metadata address";

/// The tasks' default gateway. It answers inside each task's network, so no packet to it reaches the host.
const TASK_GATEWAY: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);

/// Why a service cannot open a list of addresses.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LinkLocalError {
    #[error("\"{0:.80}\" is not a single address in 169.254.0.0/16")]
    NotAnAddress(String),
    #[error("a service may open {MAX_LINK_LOCAL_ADDRESSES} link-local addresses at most, not {0}")]
    TooMany(usize),
    #[error("{TASK_GATEWAY} cannot be opened: it is the gateway of tasks")]
    Gateway,
    #[error("{0} is not in 169.254.0.0/16, which is the range that tasks need opened")]
    OutsideRange(Ipv4Addr),
    #[error("{0} cannot be opened: IPv6 forwards no link-local address")]
    NotForwarded(Ipv6Addr),
    #[error("{0} is no known metadata address, so tasks reach it already")]
    AlreadyOpen(Ipv6Addr),
}

/// Parses a list that is separated by commas or spaces, or the word `none`.
pub fn parse(text: &str) -> Result<BTreeSet<IpAddr>, LinkLocalError> {
    let mut addresses = BTreeSet::new();
    if text.trim().eq_ignore_ascii_case("none") {
        return Ok(addresses);
    }

    for word in text.split(',').flat_map(str::split_whitespace) {
        match word
            .trim_end_matches(if word.contains(':') { "/128" } else { "/32" })
            .parse()
        {
            Ok(address) => addresses.insert(address),
            Err(_) => return Err(LinkLocalError::NotAnAddress(word.to_owned())),
        };
    }

    check(&addresses)?;
    Ok(addresses)
}

/// Checks that a service may open all of these addresses.
pub fn check(addresses: &BTreeSet<IpAddr>) -> Result<(), LinkLocalError> {
    let count = addresses.iter().filter(|address| address.is_ipv4()).count();
    if count > MAX_LINK_LOCAL_ADDRESSES {
        return Err(LinkLocalError::TooMany(count));
    }

    addresses.iter().try_for_each(|address| match *address {
        IpAddr::V4(TASK_GATEWAY) => Err(LinkLocalError::Gateway),
        address if can_be_closed(address) => Ok(()),
        IpAddr::V4(v4) => Err(LinkLocalError::OutsideRange(v4)),
        IpAddr::V6(v6) if v6.is_unicast_link_local() => Err(LinkLocalError::NotForwarded(v6)),
        IpAddr::V6(v6) => Err(LinkLocalError::AlreadyOpen(v6)),
    })
}

/// Whether `address` is of a kind that tasks reach only if their service opens it.
pub fn can_be_closed(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => address.is_link_local() || address == ALIBABA_METADATA,
        IpAddr::V6(address) => IPV6_METADATA.contains(&address),
    }
}

/// The addresses of both families that a service has opened.
pub fn opened(spec: &ServiceSpec) -> impl Iterator<Item = IpAddr> {
    let v4 = spec.allow_link_local.iter().copied().map(IpAddr::V4);
    v4.chain(spec.allow_link_local_v6.iter().copied().map(IpAddr::V6))
}

/// Replaces the addresses that a service has opened.
pub fn set(spec: &mut ServiceSpec, addresses: &BTreeSet<IpAddr>) {
    spec.allow_link_local.clear();
    spec.allow_link_local_v6.clear();
    for address in addresses {
        match *address {
            IpAddr::V4(address) => spec.allow_link_local.insert(address),
            IpAddr::V6(address) => spec.allow_link_local_v6.insert(address),
        };
    }
}

/// The metadata addresses outside 169.254.0.0/16 that are closed now. One in the subnet of a network is an ordinary address there.
pub fn closed_metadata(intent: &Intent) -> BTreeSet<IpAddr> {
    let mut closed = BTreeSet::from(IPV6_METADATA.map(IpAddr::V6));
    if format::is_finished(&intent.fields.cluster) {
        closed.insert(ALIBABA_METADATA.into());
    }
    closed.retain(|address| {
        intent
            .networks
            .values()
            .all(|network| network.subnet_of(*address).is_none())
    });
    closed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_is_read_or_refused_with_its_cause() {
        for (text, count) in [
            ("169.254.7.7", 1),
            (" 169.254.7.7/32, 169.254.7.8\r\n", 2),
            ("169.254.7.7 FD00:EC2::254/128", 2),
            ("None", 0),
            ("", 0),
        ] {
            assert_eq!(parse(text).map(|all| all.len()), Ok(count), "{text}");
        }
        let many: String = (1..18).map(|last| format!("169.254.7.{last} ")).collect();
        for (text, cause) in [
            ("169.254.0.0/16", "single"),
            ("10.0.0.1", "not in"),
            ("fe80::7", "forwards no"),
            ("100.100.100.201", "not in 169.254.0.0/16"),
            ("fd00:ec2::254/32", "single"),
            ("fd00::7", "already"),
            ("169.254.1.1", "gateway"),
            (&many, "16"),
        ] {
            assert!(parse(text).unwrap_err().to_string().contains(cause), "{text}");
        }
    }
}
