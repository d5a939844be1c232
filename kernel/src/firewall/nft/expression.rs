//! Encodes the expressions of an nf_tables rule as netlink attributes.
//!
//! A rule is a small program: its expressions load packet fields into registers, compare them, and act.
//! Each is sent as its name and a nest of its own attributes.

use mesh::{
    Family,
    rules::nft::{Comparison, Expression, FlowKey, Header, MetaKey, Register, SocketKey, Verdict},
};

use super::uapi::*;
use crate::netlink::Writer;

/// TCP's option "maximum segment size": its kind, and the place of its value (RFC 9293, 3.2).
const TCPOPT_MSS: u8 = 2;
const MSS_OFFSET: u32 = 2;
const MSS_LEN: u32 = 2;
/// Where the header of IPv4 has its checksum.
const IPV4_CHECKSUM_OFFSET: u32 = 10;

/// Returns the kernel's number of the 32-bit register `index`.
fn register(index: Register) -> u32 {
    NFT_REG32_00 + index
}

/// Writes one expression of the type `name`, whose attributes `data` writes.
fn write_named(writer: &mut Writer, name: &str, data: impl FnOnce(&mut Writer)) {
    writer.nest(NFTA_LIST_ELEM, |writer| {
        writer.string(NFTA_EXPR_NAME, name).nest(NFTA_EXPR_DATA, data);
    });
}

/// Writes the attribute `kind` with a constant.
pub(super) fn write_value(writer: &mut Writer, kind: u16, bytes: &[u8]) {
    writer.nest(kind, |writer| {
        writer.bytes(NFTA_DATA_VALUE, bytes);
    });
}

fn meta_key(key: MetaKey) -> u32 {
    match key {
        MetaKey::Mark => NFT_META_MARK,
        MetaKey::In => NFT_META_IIFNAME,
        MetaKey::Out => NFT_META_OIFNAME,
        MetaKey::Family => NFT_META_NFPROTO,
        MetaKey::Transport => NFT_META_L4PROTO,
    }
}

fn conntrack_key(key: FlowKey) -> u32 {
    match key {
        FlowKey::State => NFT_CT_STATE,
        FlowKey::Direction => NFT_CT_DIRECTION,
        FlowKey::Status => NFT_CT_STATUS,
        FlowKey::FirstDestination(Family::V4) => NFT_CT_DST_IP,
        FlowKey::FirstDestination(Family::V6) => NFT_CT_DST_IP6,
        FlowKey::FirstDestinationPort => NFT_CT_PROTO_DST,
        FlowKey::ReplySource(Family::V4) => NFT_CT_SRC_IP,
        FlowKey::ReplySource(Family::V6) => NFT_CT_SRC_IP6,
    }
}

fn nfproto(family: Family) -> u32 {
    match family {
        Family::V4 => NFPROTO_IPV4.into(),
        Family::V6 => NFPROTO_IPV6.into(),
    }
}

pub(in crate::firewall) fn write_expression(writer: &mut Writer, expression: &Expression) {
    match expression {
        Expression::Meta(key, to) => write_named(writer, "meta", |writer| {
            writer
                .be32(NFTA_META_DREG, register(*to))
                .be32(NFTA_META_KEY, meta_key(*key));
        }),
        Expression::SetMark(from) => write_named(writer, "meta", |writer| {
            writer
                .be32(NFTA_META_KEY, meta_key(MetaKey::Mark))
                .be32(NFTA_META_SREG, register(*from));
        }),
        Expression::Flow(key, to) => write_conntrack_load(writer, *key, *to),
        Expression::Payload {
            header,
            offset,
            length,
            to,
        } => write_named(writer, "payload", |writer| {
            let base = match header {
                Header::Network => NFT_PAYLOAD_NETWORK_HEADER,
                Header::Transport => NFT_PAYLOAD_TRANSPORT_HEADER,
            };
            writer
                .be32(NFTA_PAYLOAD_DREG, register(*to))
                .be32(NFTA_PAYLOAD_BASE, base)
                .be32(NFTA_PAYLOAD_OFFSET, *offset)
                .be32(NFTA_PAYLOAD_LEN, *length);
        }),
        // With `NFT_PAYLOAD_L4CSUM_PSEUDOHDR` the kernel finds the checksum itself.
        Expression::SetPort(offset, from) => write_named(writer, "payload", |writer| {
            writer
                .be32(NFTA_PAYLOAD_SREG, register(*from))
                .be32(NFTA_PAYLOAD_BASE, NFT_PAYLOAD_TRANSPORT_HEADER)
                .be32(NFTA_PAYLOAD_OFFSET, *offset)
                .be32(NFTA_PAYLOAD_LEN, 2)
                .be32(NFTA_PAYLOAD_CSUM_FLAGS, NFT_PAYLOAD_L4CSUM_PSEUDOHDR);
        }),
        Expression::SetAddress(family, offset, from) => write_set_address(writer, *family, *offset, *from),
        Expression::Socket(key, to) => write_named(writer, "socket", |writer| {
            let key = match key {
                SocketKey::Transparent => NFT_SOCKET_TRANSPARENT,
                SocketKey::Wildcard => NFT_SOCKET_WILDCARD,
            };
            writer.be32(NFTA_SOCKET_KEY, key).be32(NFTA_SOCKET_DREG, register(*to));
        }),
        Expression::And(operand, mask) => write_named(writer, "bitwise", |writer| {
            let length = u32::try_from(mask.len()).unwrap_or(0);
            writer
                .be32(NFTA_BITWISE_SREG, register(*operand))
                .be32(NFTA_BITWISE_DREG, register(*operand))
                .be32(NFTA_BITWISE_LEN, length);
            write_value(writer, NFTA_BITWISE_MASK, mask);
            write_value(writer, NFTA_BITWISE_XOR, &vec![0; mask.len()]);
        }),
        Expression::Compare(operand, operator, value) => write_named(writer, "cmp", |writer| {
            let operator = match operator {
                Comparison::Is => NFT_CMP_EQ,
                Comparison::IsNot => NFT_CMP_NEQ,
                Comparison::AtMost => NFT_CMP_LTE,
                Comparison::AtLeast => NFT_CMP_GTE,
            };
            writer
                .be32(NFTA_CMP_SREG, register(*operand))
                .be32(NFTA_CMP_OP, operator);
            write_value(writer, NFTA_CMP_DATA, value);
        }),
        Expression::Lookup { set, key, value } => write_named(writer, "lookup", |writer| {
            writer
                .string(NFTA_LOOKUP_SET, set)
                .be32(NFTA_LOOKUP_SREG, register(*key));
            if let Some(value) = value {
                writer.be32(NFTA_LOOKUP_DREG, register(*value));
            }
        }),
        Expression::Lacks { set, key } => write_named(writer, "lookup", |writer| {
            writer
                .string(NFTA_LOOKUP_SET, set)
                .be32(NFTA_LOOKUP_SREG, register(*key))
                .be32(NFTA_LOOKUP_FLAGS, NFT_LOOKUP_F_INV);
        }),
        Expression::Update { set, key } => write_named(writer, "dynset", |writer| {
            writer
                .string(NFTA_DYNSET_SET_NAME, set)
                .be32(NFTA_DYNSET_OP, NFT_DYNSET_OP_UPDATE)
                .be32(NFTA_DYNSET_SREG_KEY, register(*key));
        }),
        Expression::RouteMss(to) => write_route_mss(writer, register(*to)),
        Expression::SetMss(from) => write_named(writer, "exthdr", |writer| {
            writer
                .be32(NFTA_EXTHDR_OP, NFT_EXTHDR_OP_TCPOPT)
                .bytes(NFTA_EXTHDR_TYPE, &[TCPOPT_MSS])
                .be32(NFTA_EXTHDR_OFFSET, MSS_OFFSET)
                .be32(NFTA_EXTHDR_LEN, MSS_LEN)
                .be32(NFTA_EXTHDR_SREG, register(*from));
        }),
        Expression::Load(to, bytes) => write_named(writer, "immediate", |writer| {
            writer.be32(NFTA_IMMEDIATE_DREG, register(*to));
            write_value(writer, NFTA_IMMEDIATE_DATA, bytes);
        }),
        Expression::DestinationType(to) => write_named(writer, "fib", |writer| {
            writer
                .be32(NFTA_FIB_DREG, register(*to))
                .be32(NFTA_FIB_RESULT, NFT_FIB_RESULT_ADDRTYPE)
                .be32(NFTA_FIB_FLAGS, NFTA_FIB_F_DADDR);
        }),
        Expression::WayBack(to) => write_named(writer, "fib", |writer| {
            writer
                .be32(NFTA_FIB_DREG, register(*to))
                .be32(NFTA_FIB_RESULT, NFT_FIB_RESULT_OIF)
                .be32(NFTA_FIB_FLAGS, NFTA_FIB_F_SADDR | NFTA_FIB_F_IIF | NFTA_FIB_F_PRESENT);
        }),
        Expression::Source(family, address) => write_named(writer, "nat", |writer| {
            writer
                .be32(NFTA_NAT_TYPE, NFT_NAT_SNAT)
                .be32(NFTA_NAT_FAMILY, nfproto(*family))
                .be32(NFTA_NAT_REG_ADDR_MIN, register(*address));
        }),
        Expression::SourceRange(family, first, last) => write_named(writer, "nat", |writer| {
            writer
                .be32(NFTA_NAT_TYPE, NFT_NAT_SNAT)
                .be32(NFTA_NAT_FAMILY, nfproto(*family))
                .be32(NFTA_NAT_REG_ADDR_MIN, register(*first))
                .be32(NFTA_NAT_REG_ADDR_MAX, register(*last))
                .be32(NFTA_NAT_FLAGS, NF_NAT_RANGE_PERSISTENT);
        }),
        Expression::Destination(family, address, port) => write_named(writer, "nat", |writer| {
            writer
                .be32(NFTA_NAT_TYPE, NFT_NAT_DNAT)
                .be32(NFTA_NAT_FAMILY, nfproto(*family))
                .be32(NFTA_NAT_REG_ADDR_MIN, register(*address))
                .be32(NFTA_NAT_REG_PROTO_MIN, register(*port));
        }),
        Expression::DestinationAddress(family, address) => write_named(writer, "nat", |writer| {
            writer
                .be32(NFTA_NAT_TYPE, NFT_NAT_DNAT)
                .be32(NFTA_NAT_FAMILY, nfproto(*family))
                .be32(NFTA_NAT_REG_ADDR_MIN, register(*address));
        }),
        Expression::Masquerade => write_named(writer, "masq", |_| {}),
        Expression::Duplicate(address, device) => write_named(writer, "dup", |writer| {
            writer
                .be32(NFTA_DUP_SREG_ADDR, register(*address))
                .be32(NFTA_DUP_SREG_DEV, register(*device));
        }),
        Expression::NoTrack => write_named(writer, "notrack", |_| {}),
        Expression::SetZone(from) => write_named(writer, "ct", |writer| {
            writer
                .be32(NFTA_CT_KEY, NFT_CT_ZONE)
                .be32(NFTA_CT_SREG, register(*from));
        }),
        Expression::Verdict(verdict) => write_named(writer, "immediate", |writer| {
            let code = match verdict {
                Verdict::Accept => NF_ACCEPT,
                Verdict::Drop => NF_DROP,
                Verdict::Return => NFT_RETURN,
            };
            writer
                .be32(NFTA_IMMEDIATE_DREG, NFT_REG_VERDICT)
                .nest(NFTA_IMMEDIATE_DATA, |writer| {
                    writer.nest(NFTA_DATA_VERDICT, |writer| {
                        writer.be32(NFTA_VERDICT_CODE, code);
                    });
                });
        }),
    }
}

fn write_conntrack_load(writer: &mut Writer, key: FlowKey, to: Register) {
    let direction = match key {
        FlowKey::FirstDestination(_) | FlowKey::FirstDestinationPort => Some(IP_CT_DIR_ORIGINAL),
        FlowKey::ReplySource(_) => Some(IP_CT_DIR_REPLY),
        FlowKey::State | FlowKey::Status | FlowKey::Direction => None,
    };
    write_named(writer, "ct", |writer| {
        writer
            .be32(NFTA_CT_DREG, register(to))
            .be32(NFTA_CT_KEY, conntrack_key(key));
        if let Some(direction) = direction {
            writer.bytes(NFTA_CT_DIRECTION, &[direction]);
        }
    });
}

fn write_set_address(writer: &mut Writer, family: Family, offset: u32, from: Register) {
    write_named(writer, "payload", |writer| {
        writer
            .be32(NFTA_PAYLOAD_SREG, register(from))
            .be32(NFTA_PAYLOAD_BASE, NFT_PAYLOAD_NETWORK_HEADER)
            .be32(NFTA_PAYLOAD_OFFSET, offset)
            .be32(NFTA_PAYLOAD_CSUM_FLAGS, NFT_PAYLOAD_L4CSUM_PSEUDOHDR);
        match family {
            Family::V4 => writer
                .be32(NFTA_PAYLOAD_LEN, 4)
                .be32(NFTA_PAYLOAD_CSUM_TYPE, NFT_PAYLOAD_CSUM_INET)
                .be32(NFTA_PAYLOAD_CSUM_OFFSET, IPV4_CHECKSUM_OFFSET),
            Family::V6 => writer.be32(NFTA_PAYLOAD_LEN, 16),
        };
    });
}

/// Loads the routes' MSS, and converts it from the host's byte order to the network's.
fn write_route_mss(writer: &mut Writer, register: u32) {
    write_named(writer, "rt", |writer| {
        writer.be32(NFTA_RT_DREG, register).be32(NFTA_RT_KEY, NFT_RT_TCPMSS);
    });
    write_named(writer, "byteorder", |writer| {
        writer
            .be32(NFTA_BYTEORDER_SREG, register)
            .be32(NFTA_BYTEORDER_DREG, register)
            .be32(NFTA_BYTEORDER_OP, NFT_BYTEORDER_HTON)
            .be32(NFTA_BYTEORDER_LEN, MSS_LEN)
            .be32(NFTA_BYTEORDER_SIZE, MSS_LEN);
    });
}

pub(in crate::firewall) fn write_counter(writer: &mut Writer) {
    write_named(writer, "counter", |_| {});
}

/// Writes iptables' `-m udp --dport`. iptables before 1.8.8 overlooks a native comparison of ports, and
/// would save a rule that lets in all of UDP.
pub(super) fn write_udp_match(writer: &mut Writer, port: u16) {
    write_named(writer, "match", |writer| {
        writer
            .string(NFTA_MATCH_NAME, "udp")
            .be32(NFTA_MATCH_REV, 0)
            .bytes(NFTA_MATCH_INFO, &udp_ports(port));
    });
}

/// Encodes a `struct xt_udp` that matches any source port and the destination `port`.
pub(in crate::firewall) fn udp_ports(port: u16) -> [u8; 16] {
    let mut info = [0u8; 16];
    let ports = [0, u16::MAX, port, port].map(u16::to_ne_bytes);
    info.iter_mut()
        .zip(ports.as_flattened())
        .for_each(|(to, from)| *to = *from);
    info
}
