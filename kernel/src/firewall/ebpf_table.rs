//! Writes the few nf_tables rules that the eBPF data path needs, in the calling thread's namespace.
//!
//! Below, `nv*` are the host's ends of the tasks' veths. VTEP and PORT are this node's VXLAN address and
//! port, and WG is WireGuard's port.
//!
//! ```text
//! table inet netd {
//!   set pools4, pools6     { addresses of all networks }
//!   set claimed4, claimed6 { those that netd has given out }
//!   set seen4, seen6       { those that outside packets had as their source lately }
//!   set outside4, outside6 { those of networks that are not internal }
//!   chain tunnel  { type filter hook output      priority raw;    # our own tunnels are not tracked
//!     udp sport WG udp dport WG ip saddr VTEP notrack accept
//!     udp dport PORT ip saddr VTEP notrack accept }
//!   chain spoof   { type filter hook prerouting  priority raw;    # a claimed source comes from a task or not at all
//!     udp sport WG udp dport WG ip daddr VTEP notrack accept
//!     udp dport PORT ip daddr VTEP notrack accept
//!     ip saddr != @pools4 accept; iifname "nv*" accept; iifname "lo" accept
//!     update @seen4 { ip saddr }; ip saddr @claimed4 drop; the same for ip6
//!     meta mark 0x66000000 drop }
//!   chain guard   { type filter hook forward     priority filter; # tasks are reached through the overlay alone
//!     tcp flags syn iifname "nv*" tcp option maxseg size set rt mtu; the same for oifname
//!     oifname "nv*" ct state & (established | related) == 0 drop
//!     oifname "nv*" accept; iifname "nv*" ip daddr @pools4 drop; iifname "nv*" ip6 daddr @pools6 drop
//!     ct state invalid iifname "nv*" drop; iifname "nv*" udp dport PORT drop }
//!   chain outside { type nat    hook postrouting priority 300;    # tasks reach the outside by their node's address
//!     oifname "nv*" accept; ip saddr @outside4 iifname "nv*" masquerade; the same for ip6 }
//! }
//! ```

use std::{collections::BTreeSet, net::IpAddr};

use ebpf_abi::MARK_COLLIDING_CLIENT;
use mesh::{
    Family,
    rules::{
        Hook, TableName, Transport,
        nft::{
            Change, Comparison, Expression, Field, FlowKey, Header, MetaKey, NftChain, NftRule, NftSet, NftTable,
            Verdict, change, match_syn, match_udp_between, seen_set,
        },
    },
};
use overlay::{
    Filter, Range,
    names::{FILTER, NAT64, VETH_PREFIX},
};

use super::{
    FirewallError,
    nft::{
        Nft,
        clause::{
            DESTINATION_PORT, DESTINATION_V4, DESTINATION_V6, SOURCE_V4, SOURCE_V6, equal, has_dnat, is_invalid, load,
            meta_is, rule,
        },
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
        (Some(existing), Some(filter)) if change(Some(&existing), &build_table(filter)) == Change::None => {
            TableState::Equal
        }
        _ => TableState::Different,
    })
}

/// Makes the table hold `filter`. Returns `false` if it already did.
pub(crate) fn set(filter: &Filter) -> Result<bool, FirewallError> {
    Nft::open(Unmarked::Adopt)?.apply(build_table(filter))
}

/// A handle for frequent changes. It saves reading the table, and closing a socket, which waits for the kernel.
pub(crate) struct TableWriter(Nft);

impl TableWriter {
    pub(crate) fn open() -> Result<Self, FirewallError> {
        Nft::open(Unmarked::Adopt).map(TableWriter)
    }

    /// Like [`set`].
    pub(crate) fn set(&mut self, filter: &Filter) -> Result<bool, FirewallError> {
        self.0.apply(build_table(filter))
    }
}

/// Removes the table. Returns `false` if there was none.
pub(crate) fn remove() -> Result<bool, FirewallError> {
    Nft::open(Unmarked::Adopt)?.remove()
}

const ACCEPT: Expression = Expression::Verdict(Verdict::Accept);
const DROP: Expression = Expression::Verdict(Verdict::Drop);
/// Bits of `NF_CT_STATE_BIT` (linux/netfilter/nf_conntrack_common.h): established 2, related 4.
const REPLY_STATES: u32 = 2 | 4;

/// The source or the destination address of a packet.
struct AddressField {
    /// nft's name for it.
    name: &'static str,
    offset_v4: u32,
    offset_v6: u32,
}

const SOURCE: AddressField = AddressField {
    name: "saddr",
    offset_v4: SOURCE_V4,
    offset_v6: SOURCE_V6,
};
const DESTINATION: AddressField = AddressField {
    name: "daddr",
    offset_v4: DESTINATION_V4,
    offset_v6: DESTINATION_V6,
};

fn tunnel_rules(filter: &Filter) -> Vec<NftRule> {
    let mut rules = Vec::from_iter(notrack_wireguard(filter, SOURCE));
    if let Some((address, port)) = filter.tunnel {
        if let Some(device) = &filter.tunnel_device {
            rules.push(confine_tunnel(port, "oifname", MetaKey::Out, device));
        }
        rules.push(notrack_tunnel(address, port, SOURCE));
    }
    rules
}

fn spoof_rules(filter: &Filter) -> Vec<NftRule> {
    let mut rules = Vec::from_iter(notrack_wireguard(filter, DESTINATION));
    if let Some((address, port)) = filter.tunnel {
        if let Some(device) = &filter.tunnel_device {
            rules.push(confine_tunnel(port, "iifname", MetaKey::In, device));
        }
        rules.push(notrack_tunnel(address, port, DESTINATION));
    }

    // Most packets leave here, after one lookup.
    for (ip, key, set) in [("ip", Field::V4, "pools4"), ("ip6", Field::V6, "pools6")] {
        let lacks = Expression::Lacks {
            set: set.to_owned(),
            key: 0,
        };
        rules.push(rule(
            &format!("{ip} saddr != @{set} accept"),
            &[&load_address(key, SOURCE), &[lacks, ACCEPT]],
        ));
    }
    rules.push(rule(
        "iifname nv* accept",
        &[&is_task_veth(filter, MetaKey::In), &[ACCEPT]],
    ));
    rules.push(rule(
        "iifname lo accept",
        &[&meta_is(MetaKey::In, &padded_name("lo")), &[ACCEPT]],
    ));

    for (ip, family, key, claimed) in [
        ("ip", Family::V4, Field::V4, "claimed4"),
        ("ip6", Family::V6, Field::V6, "claimed6"),
    ] {
        let (set, _) = seen_set(family);
        let text = format!("update @{set} {{ {ip} saddr }}");
        rules.push(rule(
            &text,
            &[&load_address(key, SOURCE), &[Expression::Update { set, key: 0 }]],
        ));
        rules.push(rule(
            &format!("{ip} saddr @{claimed} drop"),
            &[&source_in(key, claimed), &[DROP]],
        ));
    }

    let is_refused = meta_is(MetaKey::Mark, &MARK_COLLIDING_CLIENT.to_ne_bytes());
    rules.push(rule(
        &format!("meta mark {MARK_COLLIDING_CLIENT:#x} drop"),
        &[&is_refused, &[DROP]],
    ));
    rules
}

/// Matches if the input or output device, as `key` says, is the host's end of a task's veth.
fn is_task_veth(filter: &Filter, key: MetaKey) -> Vec<Expression> {
    let mut clause = meta_is(key, VETH_PREFIX.as_bytes()).to_vec();
    for device in &filter.foreign_devices {
        clause.extend([
            Expression::Meta(key, 0),
            Expression::Compare(0, Comparison::IsNot, padded_name(device)),
        ]);
    }
    clause
}

/// A device's name as the kernel stores it. Without the padding it would match as a prefix.
fn padded_name(device: &str) -> Vec<u8> {
    let mut name = device.as_bytes().to_vec();
    name.resize(libc::IFNAMSIZ, 0);
    name
}

/// Clamps the MSS of a task's connections to the outside. The route to the task has the MTU of its network.
fn clamp_mss(side: &str, device: &[Expression]) -> NftRule {
    rule(
        &format!("tcp flags syn {side} nv* tcp option maxseg size set rt mtu"),
        &[&match_syn(), device, &[Expression::RouteMss(0), Expression::SetMss(0)]],
    )
}

fn guard_rules(filter: &Filter) -> Vec<NftRule> {
    let from_task = is_task_veth(filter, MetaKey::In);
    let to_task = is_task_veth(filter, MetaKey::Out);
    // Such a packet is not masqueraded, so another node would report the task's address as a collision.
    let is_invalid = is_invalid();
    let no_reply = [
        Expression::Flow(FlowKey::State, 0),
        Expression::And(0, REPLY_STATES.to_ne_bytes().to_vec()),
        equal(&[0; 4]),
    ];

    // Without the programs, the host would route packets between tasks to its gateway, past any encryption.
    let drop_stray = |text, key, set| rule(text, &[&from_task, &destination_in(key, set), &[DROP]]);
    let mut rules = vec![
        clamp_mss("iifname", &from_task),
        clamp_mss("oifname", &to_task),
        rule(
            "oifname nv* ct state ! established,related drop",
            &[&to_task, &no_reply, &[DROP]],
        ),
        rule("oifname nv* accept", &[&to_task, &[ACCEPT]]),
        rule("ct state invalid iifname nv* drop", &[&is_invalid, &from_task, &[DROP]]),
        drop_stray("iifname nv* ip daddr @pools4 drop", Field::V4, "pools4"),
        drop_stray("iifname nv* ip6 daddr @pools6 drop", Field::V6, "pools6"),
    ];

    if filter.filters_ports {
        let to_programs = meta_is(MetaKey::Out, &padded_name(FILTER));
        let text = format!("oifname {FILTER} ct status dnat accept");
        rules.insert(0, rule(&text, &[&to_programs, &has_dnat(), &[ACCEPT]]));
    }
    if filter.nat64 {
        // The final zero keeps the name from matching as a prefix.
        let to_translator = meta_is(MetaKey::Out, format!("{NAT64}\0").as_bytes());
        // The translator's own table checks this too, but a kernel may refuse that table.
        let has_dnat = has_dnat();
        let for_translator = [
            rule(
                &format!("oifname {NAT64} iifname nv* ct status dnat accept"),
                &[&to_translator, &from_task, &has_dnat, &[ACCEPT]],
            ),
            // Allow lists admit a service's own subnets. With br_netfilter, DNAT comes before the programs' check of
            // sources.
            rule(
                &format!("oifname {NAT64} ip6 saddr @pools6 drop"),
                &[&to_translator, &source_in(Field::V6, "pools6"), &[DROP]],
            ),
            rule(
                &format!("oifname {NAT64} ct status dnat accept"),
                &[&to_translator, &has_dnat, &[ACCEPT]],
            ),
        ];
        rules.splice(0..0, for_translator);
    }
    if let Some((_, port)) = filter.tunnel {
        // Masqueraded, it would pass as this node's VXLAN, at any address of another member.
        let text = format!("iifname nv* udp dport {port} drop");
        rules.push(rule(&text, &[&from_task, &to_udp_port(port), &[DROP]]));
        // A host that has lost its address would pass its peers' packets on to its gateway.
        if let Some(device) = &filter.tunnel_device {
            rules.push(confine_tunnel(port, "oifname", MetaKey::Out, device));
        }
    }
    rules
}

fn outside_rules(filter: &Filter) -> Vec<NftRule> {
    let from_task = is_task_veth(filter, MetaKey::In);
    let to_task = is_task_veth(filter, MetaKey::Out);
    let masquerade = |text, key, set| rule(text, &[&source_in(key, set), &from_task, &[Expression::Masquerade]]);
    vec![
        rule("oifname nv* accept", &[&to_task, &[ACCEPT]]),
        masquerade("ip saddr @outside4 iifname nv* masquerade", Field::V4, "outside4"),
        masquerade("ip6 saddr @outside6 iifname nv* masquerade", Field::V6, "outside6"),
    ]
}

fn build_table(filter: &Filter) -> NftTable {
    let sets = [
        ("pools4", address_set(Field::V4, &filter.pools)),
        ("pools6", address_set(Field::V6, &filter.pools)),
        ("claimed4", address_set(Field::V4, &filter.claimed)),
        ("claimed6", address_set(Field::V6, &filter.claimed)),
        ("outside4", address_set(Field::V4, &filter.outside)),
        ("outside6", address_set(Field::V6, &filter.outside)),
    ];
    let chains = [
        (
            "tunnel",
            NftChain::new(TableName::Raw, Hook::Output, tunnel_rules(filter)),
        ),
        (
            "spoof",
            NftChain::new(TableName::Raw, Hook::Prerouting, spoof_rules(filter)),
        ),
        (
            "guard",
            NftChain::new(TableName::Filter, Hook::Forward, guard_rules(filter)),
        ),
        (
            "outside",
            NftChain::new(TableName::Nat, Hook::Postrouting, outside_rules(filter)),
        ),
    ];
    let sets = sets.map(|(name, set)| (name.to_owned(), set));
    NftTable {
        sets: sets.into_iter().chain([Family::V4, Family::V6].map(seen_set)).collect(),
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
        dynamic: false,
        elements: keys.map(|keys| (keys, Vec::new())).collect(),
    }
}

/// Exempts this node's VXLAN packets from conntrack. They have its `address` in `field`.
fn notrack_tunnel(address: IpAddr, port: u16, field: AddressField) -> NftRule {
    notrack(&format!("udp dport {port}"), &to_udp_port(port), address, field)
}

/// Exempts WireGuard's packets from conntrack. They have this node's data-path address in `field`.
fn notrack_wireguard(filter: &Filter, field: AddressField) -> Option<NftRule> {
    let (address, _) = filter.tunnel?;
    let untracked = filter.untracked_wireguard?;
    let (text, datagram) = match_udp_between(untracked.port, untracked.only_udp_length);
    Some(notrack(&text, &datagram, address, field))
}

/// Accepts the packets that match `clause` and have `address` in `field`, and exempts them from conntrack. `text` is
/// the clause in nft's syntax.
fn notrack(text: &str, clause: &[Expression], address: IpAddr, field: AddressField) -> NftRule {
    let (ip, family) = if address.is_ipv4() {
        ("ip", libc::AF_INET)
    } else {
        ("ip6", libc::AF_INET6)
    };
    let has_address = match address {
        IpAddr::V4(address) => [load(Header::Network, field.offset_v4, 4), equal(&address.octets())],
        IpAddr::V6(address) => [load(Header::Network, field.offset_v6, 16), equal(&address.octets())],
    };
    rule(
        &format!("{text} {ip} {} {address} notrack accept", field.name),
        &[
            clause,
            &meta_is(MetaKey::Family, &[family as u8]),
            &has_address,
            &[Expression::NoTrack, ACCEPT],
        ],
    )
}

/// Drops tunnel packets on other devices. It names no address, since the VXLAN socket listens on all.
fn confine_tunnel(port: u16, side: &str, key: MetaKey, device: &str) -> NftRule {
    let name = padded_name(device);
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
    [
        udp,
        [load(Header::Transport, DESTINATION_PORT, 2), equal(&port.to_be_bytes())],
    ]
    .concat()
}

fn source_in(key: Field, set: &str) -> [Expression; 4] {
    address_in(key, SOURCE, set)
}

fn destination_in(key: Field, set: &str) -> [Expression; 4] {
    address_in(key, DESTINATION, set)
}

/// Matches packets of the family of `key` whose `field` is in `set`.
fn address_in(key: Field, field: AddressField, set: &str) -> [Expression; 4] {
    let [load_family, compare_family, load_field] = load_address(key, field);
    let lookup = Expression::Lookup {
        set: set.to_owned(),
        key: 0,
        value: None,
    };
    [load_family, compare_family, load_field, lookup]
}

/// Matches packets of the family of `key`, and loads their `field`.
fn load_address(key: Field, field: AddressField) -> [Expression; 3] {
    let (family, offset) = match key {
        Field::V6 => (libc::AF_INET6, field.offset_v6),
        _ => (libc::AF_INET, field.offset_v4),
    };
    [
        Expression::Meta(MetaKey::Family, 0),
        equal(&[family as u8]),
        load(Header::Network, offset, key.length()),
    ]
}
