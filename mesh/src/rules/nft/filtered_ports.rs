//! The rules that lead the clients of filtered ports through the host's forward hook, and back to the eBPF programs.
//!
//! See `mesh/src/filtered_ports.rs`. For the port 8080 of a service with the address VIP, they amount to:
//!
//! ```text
//! table inet netd-filter {
//!   chain early    { prerouting, before raw;        meta mark COPY ct zone set 0 }
//!   chain copies   { prerouting, before conntrack;  meta mark COPY tcp sport 8080 ip saddr set VIP }
//!   chain tracked  { prerouting, behind conntrack;  meta mark COPY drop; ct state invalid tcp dport 8080 drop }
//!   chain ports    { prerouting, nat;               tcp dport 8080 dnat to VIP }
//!   chain divert   { prerouting, behind nat;        ip daddr VIP ip daddr set 240.80.0.1 }
//!   chain routed   { forward, before all filters;   oifname nvh0 ip daddr set ct reply ip saddr }
//!   chain sources  { postrouting, nat;              oifname nvh0 snat to ip saddr }
//!   chain accepted { postrouting, behind nat;       oifname nvh0 ip daddr set ct original ip daddr meta mark set ACCEPTED }
//! }
//! ```

use std::{collections::BTreeSet, net::IpAddr};

use ebpf_abi::filtered_ports::{MARK_ACCEPTED, MARK_REPLY_COPY};
use model::Proto;

use super::{
    Comparison, Expression, Field, FlowKey, Header, MetaKey, NftChain, NftSet, NftTable, Register, Verdict,
    clause::{
        CONNTRACK_PRIORITY, DESTINATION_PORT, DESTINATION_V4, DESTINATION_V6, DNAT_PRIORITY, ORIGINAL_DIRECTION,
        SNAT_PRIORITY, SOURCE_PORT, SOURCE_V4, SOURCE_V6, equal, is_family, load, meta_is, rule,
    },
    lower::{compile_match, octets},
};
use crate::{
    Family,
    filtered_ports::FilteredPort,
    rules::{Device, Hook, Match, TableName},
};

/// The properties of the host that the table depends on.
#[derive(Debug, Clone, Copy)]
pub struct FilterTableOptions {
    /// The veth that leads back to the programs.
    pub device: &'static str,
    /// The IPv4 and the IPv6 address that the host routes into that veth.
    pub routed_destinations: [IpAddr; 2],
    /// Whether the kernel has conntrack's zones. Few hosts need the rule that uses them.
    pub has_zones: bool,
}

/// A chain's name, type, hook and priority.
#[derive(Clone, Copy)]
struct Chain(&'static str, TableName, Hook, i32);

const EARLY: Chain = Chain("early", TableName::Filter, Hook::Prerouting, -LATE);
const COPIES: Chain = Chain("copies", TableName::Filter, Hook::Prerouting, CONNTRACK_PRIORITY - 1);
const TRACKED: Chain = Chain("tracked", TableName::Filter, Hook::Prerouting, CONNTRACK_PRIORITY + 2);
const PORTS: Chain = Chain("ports", TableName::Nat, Hook::Prerouting, DNAT_PRIORITY - 1);
const DIVERT: Chain = Chain("divert", TableName::Filter, Hook::Prerouting, LATE);
const ROUTED: Chain = Chain("routed", TableName::Filter, Hook::Forward, -LATE);
const SOURCES: Chain = Chain("sources", TableName::Nat, Hook::Postrouting, SNAT_PRIORITY - 1);
const ACCEPTED: Chain = Chain("accepted", TableName::Filter, Hook::Postrouting, LATE);
/// A priority behind the usual ones, so that other programs' chains see only the translated destination.
const LATE: i32 = 1000;

/// The registers for the destination that the host's rules see. The longest key takes the first six.
const ADDRESS: Register = 8;
const PORT: Register = 12;

const ACCEPT: Expression = Expression::Verdict(Verdict::Accept);
const DROP: Expression = Expression::Verdict(Verdict::Drop);

/// The offsets of one end's address and port in their headers.
#[derive(Clone, Copy)]
struct End {
    address: u32,
    port: u32,
}

/// What differs between IPv4 and IPv6.
struct Layout {
    family: Family,
    /// Ends the names of the sets.
    version: u8,
    address: Field,
    source: End,
    destination: End,
}

const LAYOUTS: [Layout; 2] = [
    Layout {
        family: Family::V4,
        version: 4,
        address: Field::V4,
        source: End {
            address: SOURCE_V4,
            port: SOURCE_PORT,
        },
        destination: End {
            address: DESTINATION_V4,
            port: DESTINATION_PORT,
        },
    },
    Layout {
        family: Family::V6,
        version: 6,
        address: Field::V6,
        source: End {
            address: SOURCE_V6,
            port: SOURCE_PORT,
        },
        destination: End {
            address: DESTINATION_V6,
            port: DESTINATION_PORT,
        },
    },
];

/// Builds the table for `ports`. It is empty if there are none.
pub fn filter_table(ports: &BTreeSet<FilteredPort>, options: FilterTableOptions) -> NftTable {
    let mut table = NftTable::default();
    for (layout, routed_destination) in LAYOUTS.iter().zip(options.routed_destinations) {
        let of_family = Vec::from_iter(ports.iter().filter(|port| Family::of(port.to) == layout.family));
        if of_family.is_empty() {
            continue;
        }

        let mut builder = Builder {
            table: &mut table,
            layout,
            veth: Device::named(options.device),
        };
        if options.has_zones {
            // Many hosts exempt `lo` from conntrack. Such a rule skips a packet that already has a zone.
            let set_default_zone = [Expression::Load(0, vec![0; 2]), Expression::SetZone(0)];
            builder.add(EARLY, "keep copies tracked", &[&is_copy(), &set_default_zone]);
        }
        builder.add(TRACKED, "drop copies", &[&is_copy(), &[DROP]]);
        builder.add_single_ports(&of_family, true);
        builder.add_single_ports(&of_family, false);
        for range in of_family.iter().filter(|port| port.target.is_none()) {
            builder.add_range(range);
        }
        builder.route_into_veth(&of_family, routed_destination);
        builder.restore_accepted_packets();
    }
    table
}

/// Adds the sets and rules of one family.
struct Builder<'a> {
    table: &'a mut NftTable,
    layout: &'a Layout,
    veth: Device,
}

impl Builder<'_> {
    fn add(&mut self, Chain(name, kind, hook, priority): Chain, purpose: &str, clauses: &[&[Expression]]) {
        let chain = self.table.chains.entry(name.to_owned()).or_insert_with(|| NftChain {
            priority,
            ..NftChain::new(kind, hook, Vec::new())
        });
        let is_of_family = is_family(self.layout.family);
        chain.rules.push(rule(purpose, &[&is_of_family, &clauses.concat()]));
    }

    fn is_to_veth(&self) -> Vec<Expression> {
        compile_match(&Match::Out(self.veth.clone()))
    }

    /// Adds a set, or with a `value` a map. Returns its whole name.
    fn add_set(
        &mut self,
        name: &str,
        key: &[Field],
        value: Option<Field>,
        elements: impl Iterator<Item = (Vec<u8>, Vec<u8>)>,
    ) -> String {
        let name = format!("{name}{}", self.layout.version);
        let set = NftSet {
            key: key.to_vec(),
            value: Vec::from_iter(value),
            elements: elements.map(|(key, value)| ((key.clone(), key), value)).collect(),
            ..NftSet::default()
        };
        self.table.sets.insert(name.clone(), set);
        name
    }

    /// Adds either the single ports that are bound to an address, or the others.
    fn add_single_ports(&mut self, ports: &[&FilteredPort], are_bound: bool) {
        let layout = self.layout;
        let ports = ports
            .iter()
            .filter(|port| port.target.is_some() && port.on.is_some() == are_bound);
        if ports.clone().next().is_none() {
            return;
        }

        let mut key = vec![Field::Transport, Field::Port];
        key.extend(are_bound.then_some(layout.address));
        let suffix = if are_bound { "_bound" } else { "" };
        let addresses = ports.clone().map(|port| (encode_key(port), octets(port.to)));
        let addresses = self.add_set(&format!("addresses{suffix}"), &key, Some(layout.address), addresses);
        let targets = ports
            .clone()
            .filter_map(|port| Some((encode_key(port), port.target?.to_be_bytes().to_vec())));
        let targets = self.add_set(&format!("targets{suffix}"), &key, Some(Field::Port), targets);
        let all = self.add_set(
            &format!("ports{suffix}"),
            &key,
            None,
            ports.map(|port| (encode_key(port), Vec::new())),
        );

        let look_up = |end: End, set: &str, value| {
            let mut clause = vec![
                Expression::Meta(MetaKey::Transport, 0),
                Expression::Payload {
                    header: Header::Transport,
                    offset: end.port,
                    length: 2,
                    to: 1,
                },
            ];
            clause.extend(are_bound.then(|| layout.load_address(end, 2)));
            clause.push(Expression::Lookup {
                set: set.to_owned(),
                key: 0,
                value,
            });
            clause
        };
        let find_destination = |end| {
            [
                look_up(end, &addresses, Some(ADDRESS)),
                look_up(end, &targets, Some(PORT)),
            ]
            .concat()
        };

        let dnat = Expression::Destination(layout.family, ADDRESS, PORT);
        self.add(
            PORTS,
            "translate ports",
            &[&is_to_host(), &find_destination(layout.destination), &[dnat]],
        );
        let set_source = [
            layout.set_address(layout.source),
            Expression::SetPort(SOURCE_PORT, PORT),
            ACCEPT,
        ];
        self.add(
            COPIES,
            "translate copies",
            &[&is_copy(), &find_destination(layout.source), &set_source],
        );
        self.drop_invalid(&look_up(layout.destination, &all, None));
    }

    fn add_range(&mut self, range: &FilteredPort) {
        let layout = self.layout;
        let is_in_range = |end: End| {
            let mut clause = meta_is(MetaKey::Transport, &[range.proto.number()]).to_vec();
            clause.extend([
                load(Header::Transport, end.port, 2),
                Expression::Compare(0, Comparison::AtLeast, range.first.to_be_bytes().to_vec()),
                Expression::Compare(0, Comparison::AtMost, range.last.to_be_bytes().to_vec()),
            ]);
            if let Some(on) = range.on {
                clause.extend([layout.load_address(end, 0), equal(&octets(on))]);
            }
            clause
        };
        let load_destination = Expression::Load(ADDRESS, octets(range.to));

        let dnat = [
            load_destination.clone(),
            Expression::DestinationAddress(layout.family, ADDRESS),
        ];
        self.add(
            PORTS,
            "translate a range",
            &[&is_in_range(layout.destination), &is_to_host(), &dnat],
        );
        let set_source = [load_destination, layout.set_address(layout.source), ACCEPT];
        self.add(
            COPIES,
            "translate a range's copies",
            &[&is_copy(), &is_in_range(layout.source), &set_source],
        );
        self.drop_invalid(&is_in_range(layout.destination));
    }

    /// An acknowledgement is invalid if it overtakes the copy of its reply. It gets no DNAT, so the host would reset
    /// the connection.
    fn drop_invalid(&mut self, is_filtered: &[Expression]) {
        self.add(
            TRACKED,
            "drop invalid packets",
            &[&compile_match(&Match::Invalid), is_filtered, &is_to_host(), &[DROP]],
        );
    }

    /// Gives the translated packets `routed_destination` while their route is looked up.
    fn route_into_veth(&mut self, ports: &[&FilteredPort], routed_destination: IpAddr) {
        let layout = self.layout;
        let destinations = ports.iter().map(|port| (octets(port.to), Vec::new()));
        let set = self.add_set("destinations", &[layout.address], None, destinations);

        let divert = [
            Expression::Flow(FlowKey::Direction, 0),
            equal(&[ORIGINAL_DIRECTION]),
            layout.load_address(layout.destination, 0),
            Expression::Lookup {
                set,
                key: 0,
                value: None,
            },
            Expression::Load(ADDRESS, octets(routed_destination)),
            layout.set_address(layout.destination),
        ];
        self.add(DIVERT, "choose the veth", &[&has_dnat(), &divert]);

        // The veth's route may be missing, or the host may have put a policy rule before the table `local`.
        let is_misrouted = [
            layout.load_address(layout.destination, 0),
            equal(&octets(routed_destination)),
        ];
        let undo = [
            Expression::Flow(FlowKey::ReplySource(layout.family), ADDRESS),
            layout.set_address(layout.destination),
        ];
        self.add(ROUTED, "show the translated destination", &[&self.is_to_veth(), &undo]);
        self.add(ROUTED, "drop misrouted packets", &[&is_misrouted, &[DROP]]);
    }

    /// Gives the packets that enter the veth the addresses with which they have arrived.
    fn restore_accepted_packets(&mut self) {
        let layout = self.layout;
        // Docker would masquerade its containers, which allow lists must judge by their own addresses.
        let keep_source = [
            layout.load_address(layout.source, ADDRESS),
            Expression::Source(layout.family, ADDRESS),
        ];
        self.add(
            SOURCES,
            "keep the source",
            &[&self.is_to_veth(), &has_dnat(), &keep_source],
        );

        let load_address = Expression::Flow(FlowKey::FirstDestination(layout.family), ADDRESS);
        let restore_address = [load_address, layout.set_address(layout.destination)];
        self.add(
            ACCEPTED,
            "restore the address",
            &[&self.is_to_veth(), &has_dnat(), &restore_address],
        );

        // Each rule names its protocol, or nft could not load its own listing of this table again.
        for proto in [Proto::Tcp, Proto::Udp, Proto::Sctp] {
            let mut accept = meta_is(MetaKey::Transport, &[proto.number()]).to_vec();
            if proto != Proto::Sctp {
                accept.push(Expression::Flow(FlowKey::FirstDestinationPort, PORT));
                accept.push(Expression::SetPort(DESTINATION_PORT, PORT));
            }
            accept.extend([
                Expression::Load(0, MARK_ACCEPTED.to_ne_bytes().to_vec()),
                Expression::SetMark(0),
                ACCEPT,
            ]);
            self.add(
                ACCEPTED,
                "restore the port, and mark",
                &[&self.is_to_veth(), &has_dnat(), &accept],
            );
        }
    }
}

impl Layout {
    fn load_address(&self, end: End, to: Register) -> Expression {
        Expression::Payload {
            header: Header::Network,
            offset: end.address,
            length: self.address.length(),
            to,
        }
    }

    /// Writes the register [`ADDRESS`] into the packet.
    fn set_address(&self, end: End) -> Expression {
        Expression::SetAddress(self.family, end.address, ADDRESS)
    }
}

fn is_copy() -> Vec<Expression> {
    compile_match(&Match::Marked(MARK_REPLY_COPY))
}

fn is_to_host() -> Vec<Expression> {
    compile_match(&Match::Local)
}

fn has_dnat() -> Vec<Expression> {
    compile_match(&Match::Translated)
}

/// Encodes protocol, port and any bound address. Each field fills whole registers.
fn encode_key(port: &FilteredPort) -> Vec<u8> {
    let [high, low] = port.first.to_be_bytes();
    let mut key = vec![port.proto.number(), 0, 0, 0, high, low, 0, 0];
    key.extend(port.on.into_iter().flat_map(octets));
    key
}
