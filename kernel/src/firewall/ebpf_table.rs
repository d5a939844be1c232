//! Table `inet netd` of the eBPF data path, in the calling thread's namespace.
//!
//! ```text
//! table inet netd {
//!   set pools4, pools6     { addresses of all networks }
//!   set outside4, outside6 { those of networks that are not internal }
//!   chain tunnel  { type filter hook output      priority raw;    # our own VXLAN is not tracked
//!     udp dport PORT ip saddr VTEP notrack accept }
//!   chain spoof   { type filter hook prerouting  priority raw;    # a source in our pools comes from a task or not at all
//!     udp dport PORT ip daddr VTEP notrack accept
//!     ip saddr @pools4 iifname != "nv*" iifname != "lo" drop; the same for ip6 }
//!   chain guard   { type filter hook forward     priority filter; # tasks are reached through the overlay alone
//!     oifname "nv*" ct state & (established | related) == 0 drop
//!     oifname "nv*" accept; iifname "nv*" ip daddr @pools4 drop; iifname "nv*" ip6 daddr @pools6 drop
//!     iifname "nv*" udp dport PORT drop }
//!   chain outside { type nat    hook postrouting priority srcnat; # tasks reach the outside by their node's address
//!     oifname "nv*" accept; ip saddr @outside4 masquerade; ip6 saddr @outside6 masquerade }
//! }
//! ```

use std::{collections::BTreeSet, net::IpAddr};

use mesh::lower::ipvs::rules::{
    Hook, TableName, Transport,
    nft::{
        Change, Comparison, Expression, Field, FlowKey, Header, MetaKey, NftChain, NftRule, NftSet, NftTable, Verdict,
        change,
    },
};
use overlay::{Filter, Range, names::VETH_PREFIX};

use super::{
    FirewallError,
    nft::{
        Nft,
        clause::{DESTINATION_V4, DESTINATION_V6, SOURCE_V4, SOURCE_V6, equal, load, meta_is, rule},
        read::Unmarked,
    },
};

/// How the kernel's table compares with the wanted one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TableState {
    Absent,
    Different,
    Equal,
}

pub(crate) fn compare(wanted: Option<&Filter>) -> Result<TableState, FirewallError> {
    Ok(match (Nft::open(Unmarked::Adopt)?.observe()?, wanted) {
        (None, _) => TableState::Absent,
        (Some(held), Some(filter)) if change(Some(&held), &table(filter)) == Change::None => TableState::Equal,
        _ => TableState::Different,
    })
}

/// Makes the table hold `filter`. Returns `false` if it already did.
pub(crate) fn set(filter: &Filter) -> Result<bool, FirewallError> {
    Nft::open(Unmarked::Adopt)?.apply(table(filter))
}

/// Returns `false` if there was no table.
pub(crate) fn remove() -> Result<bool, FirewallError> {
    Nft::open(Unmarked::Adopt)?.remove()
}

const ACCEPT: Expression = Expression::Verdict(Verdict::Accept);
const DROP: Expression = Expression::Verdict(Verdict::Drop);
/// Bits of `NF_CT_STATE_BIT` (linux/netfilter/nf_conntrack_common.h): established 2, related 4.
const REPLY_STATES: u32 = 2 | 4;

fn table(filter: &Filter) -> NftTable {
    let from_task = meta_is(MetaKey::In, VETH_PREFIX.as_bytes());
    let to_task = meta_is(MetaKey::Out, VETH_PREFIX.as_bytes());
    let mut loopback = b"lo".to_vec();
    loopback.resize(libc::IFNAMSIZ, 0);
    let no_reply = [
        Expression::Flow(FlowKey::State, 0),
        Expression::And(0, REPLY_STATES.to_ne_bytes().to_vec()),
        equal(&[0; 4]),
    ];

    let mut tunnel = Vec::from_iter(filter.tunnel.map(|t| untracked(t, "saddr", (SOURCE_V4, SOURCE_V6))));
    let mut spoof = Vec::from_iter(
        filter
            .tunnel
            .map(|t| untracked(t, "daddr", (DESTINATION_V4, DESTINATION_V6))),
    );
    if let Some(((_, port), device)) = filter.tunnel.zip(filter.tunnel_device.as_deref()) {
        tunnel.insert(0, confined(port, "oifname", MetaKey::Out, device));
        spoof.insert(0, confined(port, "iifname", MetaKey::In, device));
    }
    // The names come last, since the kernel copies one for each comparison.
    let from_outside = [
        Expression::Meta(MetaKey::In, 0),
        Expression::Compare(0, Comparison::IsNot, VETH_PREFIX.into()),
        Expression::Meta(MetaKey::In, 0),
        Expression::Compare(0, Comparison::IsNot, loopback),
    ];
    for (ip, key, set) in [("ip", Field::V4, "pools4"), ("ip6", Field::V6, "pools6")] {
        let text = format!("{ip} saddr @{set} iifname != nv* iifname != lo drop");
        spoof.push(rule(&text, &[&source_in(key, set), &from_outside, &[DROP]]));
    }
    // Without the programs, the host would route packets between tasks to its gateway, past any encryption.
    let stray = |text, key, set| rule(text, &[&from_task, &destination_in(key, set), &[DROP]]);
    let mut guard = vec![
        rule(
            "oifname nv* ct state ! established,related drop",
            &[&to_task, &no_reply, &[DROP]],
        ),
        rule("oifname nv* accept", &[&to_task, &[ACCEPT]]),
        stray("iifname nv* ip daddr @pools4 drop", Field::V4, "pools4"),
        stray("iifname nv* ip6 daddr @pools6 drop", Field::V6, "pools6"),
    ];
    if let Some((_, port)) = filter.tunnel {
        // Masqueraded, it would pass as this node's VXLAN, at any address of another member.
        let text = format!("iifname nv* udp dport {port} drop");
        guard.push(rule(&text, &[&from_task, &to_udp_port(port), &[DROP]]));
        // A host that has lost its address would pass its peers' packets on to its gateway.
        guard.extend(
            filter
                .tunnel_device
                .as_deref()
                .map(|device| confined(port, "oifname", MetaKey::Out, device)),
        );
    }
    let masquerade = |text, key, set| rule(text, &[&source_in(key, set), &[Expression::Masquerade]]);
    let outside = vec![
        rule("oifname nv* accept", &[&to_task, &[ACCEPT]]),
        masquerade("ip saddr @outside4 masquerade", Field::V4, "outside4"),
        masquerade("ip6 saddr @outside6 masquerade", Field::V6, "outside6"),
    ];
    let sets = [
        ("pools4", address_set(Field::V4, &filter.pools)),
        ("pools6", address_set(Field::V6, &filter.pools)),
        ("outside4", address_set(Field::V4, &filter.outside)),
        ("outside6", address_set(Field::V6, &filter.outside)),
    ];
    let chains = [
        ("tunnel", NftChain::new(TableName::Raw, Hook::Output, tunnel)),
        ("spoof", NftChain::new(TableName::Raw, Hook::Prerouting, spoof)),
        ("guard", NftChain::new(TableName::Filter, Hook::Forward, guard)),
        ("outside", NftChain::new(TableName::Nat, Hook::Postrouting, outside)),
    ];
    NftTable {
        sets: sets.map(|(name, set)| (name.to_owned(), set)).into(),
        chains: chains.map(|(name, chain)| (name.to_owned(), chain)).into(),
    }
}

/// An interval set of the `ranges` that belong to the family of `key`.
fn address_set(key: Field, ranges: &BTreeSet<Range>) -> NftSet {
    let keys = ranges.iter().filter_map(|range| match (key, range) {
        (Field::V4, (IpAddr::V4(first), IpAddr::V4(last))) => Some((first.octets().into(), last.octets().into())),
        (Field::V6, (IpAddr::V6(first), IpAddr::V6(last))) => Some((first.octets().into(), last.octets().into())),
        _ => None,
    });
    NftSet {
        key: vec![key],
        value: Vec::new(),
        ranges: true,
        elements: keys.map(|keys| (keys, Vec::new())).collect(),
    }
}

/// Exempts this node's VXLAN packets from conntrack. `offsets` locate its address in an IPv4 and an IPv6 header.
fn untracked((address, port): (IpAddr, u16), side: &str, offsets: (u32, u32)) -> NftRule {
    let (ip, family, field, value) = match address {
        IpAddr::V4(a) => (
            "ip",
            libc::AF_INET,
            load(Header::Network, offsets.0, 4),
            equal(&a.octets()),
        ),
        IpAddr::V6(a) => (
            "ip6",
            libc::AF_INET6,
            load(Header::Network, offsets.1, 16),
            equal(&a.octets()),
        ),
    };
    rule(
        &format!("udp dport {port} {ip} {side} {address} notrack accept"),
        &[
            &to_udp_port(port),
            &meta_is(MetaKey::Family, &[family as u8]),
            &[field, value],
            &[Expression::NoTrack, ACCEPT],
        ],
    )
}

/// Drops tunnel packets on other devices. It names no address, since the VXLAN socket listens on all.
fn confined(port: u16, side: &str, key: MetaKey, device: &str) -> NftRule {
    let mut name = device.as_bytes().to_vec();
    name.resize(libc::IFNAMSIZ, 0);
    rule(
        &format!("udp dport {port} {side} != {device} drop"),
        &[
            &to_udp_port(port),
            &[
                Expression::Meta(key, 0),
                Expression::Compare(0, Comparison::IsNot, name),
                DROP,
            ],
        ],
    )
}

fn to_udp_port(port: u16) -> Vec<Expression> {
    let udp = meta_is(MetaKey::Transport, &[Transport::Udp.number()]);
    [udp, [load(Header::Transport, 2, 2), equal(&port.to_be_bytes())]].concat()
}

fn source_in(key: Field, set: &str) -> [Expression; 4] {
    address_in(key, (SOURCE_V4, SOURCE_V6), set)
}

fn destination_in(key: Field, set: &str) -> [Expression; 4] {
    address_in(key, (DESTINATION_V4, DESTINATION_V6), set)
}

/// `offsets` locate the address in an IPv4 and an IPv6 header.
fn address_in(key: Field, offsets: (u32, u32), set: &str) -> [Expression; 4] {
    let (family, offset) = match key {
        Field::V6 => (libc::AF_INET6, offsets.1),
        _ => (libc::AF_INET, offsets.0),
    };
    [
        Expression::Meta(MetaKey::Family, 0),
        equal(&[family as u8]),
        load(Header::Network, offset, key.length()),
        Expression::Lookup {
            set: set.to_owned(),
            key: 0,
            value: None,
        },
    ]
}
