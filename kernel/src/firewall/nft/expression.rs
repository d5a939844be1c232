//! Encodes the expressions of a rule (linux/netfilter/nf_tables.h).

use mesh::lower::ipvs::{
    Family,
    rules::nft::{Comparison, Expression, FlowKey, Header, MetaKey, Register, SocketKey, Verdict},
};

use crate::netlink::Writer;

/// `NFT_REG32_00`.
const REGISTERS: u32 = 8;

fn register(r: Register) -> u32 {
    REGISTERS + r
}

/// `NFTA_LIST_ELEM` with `NFTA_EXPR_NAME` and `NFTA_EXPR_DATA`.
fn named(w: &mut Writer, name: &str, data: impl FnOnce(&mut Writer)) {
    w.nest(1, |w| {
        w.string(1, name).nest(2, data);
    });
}

pub(super) fn value_of(w: &mut Writer, kind: u16, octets: &[u8]) {
    w.nest(kind, |w| {
        w.bytes(1, octets);
    });
}

/// `NFT_META_*`.
fn meta(key: MetaKey) -> u32 {
    match key {
        MetaKey::Mark => 3,
        MetaKey::In => 6,
        MetaKey::Out => 7,
        MetaKey::Family => 15,
        MetaKey::Transport => 16,
    }
}

/// `NFT_CT_*`.
fn flow(key: FlowKey) -> u32 {
    match key {
        FlowKey::State => 0,
        FlowKey::Direction => 1,
        FlowKey::Status => 2,
        FlowKey::FirstDestination(Family::V4) => 20,
        FlowKey::FirstDestination(Family::V6) => 22,
    }
}

/// `NFPROTO_IPV4`, `NFPROTO_IPV6`.
fn protocol(family: Family) -> u32 {
    match family {
        Family::V4 => 2,
        Family::V6 => 10,
    }
}

pub(super) fn expression(w: &mut Writer, e: &Expression) {
    match e {
        // NFTA_META_DREG 1, _KEY 2, _SREG 3.
        Expression::Meta(key, to) => named(w, "meta", |w| {
            w.be32(1, register(*to)).be32(2, meta(*key));
        }),
        Expression::SetMark(from) => named(w, "meta", |w| {
            w.be32(2, meta(MetaKey::Mark)).be32(3, register(*from));
        }),
        // NFTA_CT_DREG 1, _KEY 2, _DIRECTION 3 (0: original).
        Expression::Flow(key, to) => named(w, "ct", |w| {
            w.be32(1, register(*to)).be32(2, flow(*key));
            if matches!(key, FlowKey::FirstDestination(_)) {
                w.bytes(3, &[0]);
            }
        }),
        // NFTA_PAYLOAD_DREG 1, _BASE 2, _OFFSET 3, _LEN 4.
        Expression::Payload {
            header,
            offset,
            length,
            to,
        } => named(w, "payload", |w| {
            let base = match header {
                Header::Network => 1,
                Header::Transport => 2,
            };
            w.be32(1, register(*to)).be32(2, base).be32(3, *offset).be32(4, *length);
        }),
        // NFTA_PAYLOAD_SREG 5, _CSUM_FLAGS 8. With NFT_PAYLOAD_L4CSUM_PSEUDOHDR 1 the kernel finds the checksum itself.
        Expression::SetPort(offset, from) => named(w, "payload", |w| {
            w.be32(5, register(*from))
                .be32(2, 2)
                .be32(3, *offset)
                .be32(4, 2)
                .be32(8, 1);
        }),
        // NFTA_SOCKET_KEY 1, _DREG 2.
        Expression::Socket(key, to) => named(w, "socket", |w| {
            let key = match key {
                SocketKey::Transparent => 0,
                SocketKey::Wildcard => 2,
            };
            w.be32(1, key).be32(2, register(*to));
        }),
        // NFTA_BITWISE_SREG 1, _DREG 2, _LEN 3, _MASK 4, _XOR 5.
        Expression::And(at, mask) => named(w, "bitwise", |w| {
            let length = u32::try_from(mask.len()).unwrap_or(0);
            w.be32(1, register(*at)).be32(2, register(*at)).be32(3, length);
            value_of(w, 4, mask);
            value_of(w, 5, &vec![0; mask.len()]);
        }),
        // NFTA_CMP_SREG 1, _OP 2, _DATA 3.
        Expression::Compare(at, how, with) => named(w, "cmp", |w| {
            let how = match how {
                Comparison::Is => 0,
                Comparison::IsNot => 1,
                Comparison::AtMost => 3,
                Comparison::AtLeast => 5,
            };
            w.be32(1, register(*at)).be32(2, how);
            value_of(w, 3, with);
        }),
        // NFTA_LOOKUP_SET 1, _SREG 2, _DREG 3.
        Expression::Lookup { set, key, value } => named(w, "lookup", |w| {
            w.string(1, set).be32(2, register(*key));
            if let Some(value) = value {
                w.be32(3, register(*value));
            }
        }),
        // NFTA_IMMEDIATE_DREG 1, _DATA 2.
        Expression::Load(to, octets) => named(w, "immediate", |w| {
            w.be32(1, register(*to));
            value_of(w, 2, octets);
        }),
        // NFTA_FIB_DREG 1, _RESULT 2 (NFT_FIB_RESULT_OIF 1, _ADDRTYPE 3), _FLAGS 3 (NFTA_FIB_F_SADDR 1, _DADDR 2,
        // _IIF 8, _PRESENT 32).
        Expression::DestinationType(to) => named(w, "fib", |w| {
            w.be32(1, register(*to)).be32(2, 3).be32(3, 2);
        }),
        Expression::WayBack(to) => named(w, "fib", |w| {
            w.be32(1, register(*to)).be32(2, 1).be32(3, 1 | 8 | 32);
        }),
        // NFTA_NAT_TYPE 1 (NFT_NAT_SNAT 0, _DNAT 1), _FAMILY 2, _REG_ADDR_MIN 3, _REG_PROTO_MIN 5.
        Expression::Source(family, address) => named(w, "nat", |w| {
            w.be32(1, 0).be32(2, protocol(*family)).be32(3, register(*address));
        }),
        Expression::Destination(family, address, port) => named(w, "nat", |w| {
            w.be32(1, 1)
                .be32(2, protocol(*family))
                .be32(3, register(*address))
                .be32(5, register(*port));
        }),
        Expression::DestinationAddress(family, address) => named(w, "nat", |w| {
            w.be32(1, 1).be32(2, protocol(*family)).be32(3, register(*address));
        }),
        Expression::Masquerade => named(w, "masq", |_| {}),
        Expression::NoTrack => named(w, "notrack", |_| {}),
        // Register 0 is the verdict; NFTA_DATA_VERDICT 2, NFTA_VERDICT_CODE 1; NFT_RETURN is -5.
        Expression::Verdict(v) => named(w, "immediate", |w| {
            let code = match v {
                Verdict::Accept => 1u32,
                Verdict::Drop => 0,
                Verdict::Return => (-5i32).cast_unsigned(),
            };
            w.be32(1, 0).nest(2, |w| {
                w.nest(2, |w| {
                    w.be32(1, code);
                });
            });
        }),
    }
}

pub(super) fn counter(w: &mut Writer) {
    named(w, "counter", |_| {});
}

/// `-m udp --dport`: iptables before 1.8.8 overlooks a native comparison of ports, and would save a rule that lets in all of
/// UDP.
pub(super) fn udp_match(w: &mut Writer, port: u16) {
    // NFTA_MATCH_NAME, _REV, _INFO.
    named(w, "match", |w| {
        w.string(1, "udp").be32(2, 0).bytes(3, &udp_ports(port));
    });
}

/// `struct xt_udp`: source ports, destination ports, inversion; padded.
pub(in crate::firewall) fn udp_ports(port: u16) -> [u8; 16] {
    let mut info = [0u8; 16];
    let ports = [0, u16::MAX, port, port].map(u16::to_ne_bytes);
    info.iter_mut()
        .zip(ports.as_flattened())
        .for_each(|(to, from)| *to = *from);
    info
}
