//! Encodes SWIM messages: fixed layout, big endian, with every length checked.
//!
//! ```text
//! identity = node id (8), generation (8), IP version (1), address (4 or 16), port (2)
//! header   = source identity, its incarnation (2), destination identity, kind (1), arguments
//! update   = identity, incarnation (2), state (1)
//! ```
//!
//! foca frames a message as a header, optionally followed by a two-byte count and that many updates.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use bytes::{Buf, BufMut};
use foca::{Codec as _, Header, Identity, Message, State};
use model::ids::NodeId;
use serde::{Deserialize, Serialize};

// The kinds of message on the wire.
const PING: u8 = 1;
const ACK: u8 = 2;
const PING_REQ: u8 = 3;
const INDIRECT_PING: u8 = 4;
const INDIRECT_ACK: u8 = 5;
const FORWARDED_ACK: u8 = 6;
const ANNOUNCE: u8 = 7;
const FEED: u8 = 8;
const GOSSIP: u8 = 9;
const BROADCAST: u8 = 10;
const TURN_UNDEAD: u8 = 11;

// The states of a member on the wire.
const ALIVE: u8 = 1;
const SUSPECT: u8 = 2;
const DOWN: u8 = 3;

/// Size of the count that precedes a message's updates, in bytes.
const COUNT_LEN: usize = 2;

/// A SWIM identity: node, generation and address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Member {
    pub node: NodeId,
    /// Increases at each daemon start and after a false death. A node's highest generation wins.
    pub generation: u64,
    /// Gossip address (UDP and TCP).
    pub addr: SocketAddr,
}

impl Identity for Member {
    type Addr = NodeId;

    fn renew(&self) -> Option<Self> {
        Some(Member {
            generation: self.generation.checked_add(1)?,
            ..*self
        })
    }

    fn addr(&self) -> NodeId {
        self.node
    }

    fn win_addr_conflict(&self, other: &Self) -> bool {
        // The address only breaks ties, so that all nodes choose the same member.
        (self.generation, self.addr) > (other.generation, other.addr)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    #[error("buffer full")]
    Full,
    #[error("cut short")]
    Short,
    #[error("unknown kind {0}")]
    Kind(u8),
}

/// The codec given to foca.
#[derive(Debug, Clone, Copy, Default)]
pub struct Codec;

fn get_array<const N: usize>(buf: &mut impl Buf) -> Result<[u8; N], CodecError> {
    if buf.remaining() < N {
        return Err(CodecError::Short);
    }
    let mut out = [0; N];
    buf.copy_to_slice(&mut out);
    Ok(out)
}

fn get_u8(buf: &mut impl Buf) -> Result<u8, CodecError> {
    get_array::<1>(buf).map(|[byte]| byte)
}

pub(super) fn put_member(out: &mut Vec<u8>, member: &Member) {
    out.put_u64(member.node.0);
    out.put_u64(member.generation);
    match member.addr.ip() {
        IpAddr::V4(ip) => {
            out.put_u8(4);
            out.put_slice(&ip.octets());
        }
        IpAddr::V6(ip) => {
            out.put_u8(6);
            out.put_slice(&ip.octets());
        }
    }
    out.put_u16(member.addr.port());
}

fn get_member(buf: &mut impl Buf) -> Result<Member, CodecError> {
    let node = NodeId(u64::from_be_bytes(get_array(buf)?));
    let generation = u64::from_be_bytes(get_array(buf)?);
    let ip: IpAddr = match get_u8(buf)? {
        4 => Ipv4Addr::from(get_array::<4>(buf)?).into(),
        6 => Ipv6Addr::from(get_array::<16>(buf)?).into(),
        kind => return Err(CodecError::Kind(kind)),
    };
    let port = u16::from_be_bytes(get_array(buf)?);
    Ok(Member {
        node,
        generation,
        addr: SocketAddr::new(ip, port),
    })
}

/// Drops a message's last updates until it has at most `max_len` bytes. SWIM repeats each update.
///
/// foca's own limit cannot do that: it is the same for all peers, and also refuses longer messages that arrive.
pub(crate) fn truncate_updates(message: &mut Vec<u8>, max_len: usize) {
    if message.len() <= max_len {
        return;
    }

    let mut rest = &message[..max_len];
    if Codec.decode_header(&mut rest).is_err() || get_array::<COUNT_LEN>(&mut rest).is_err() {
        return;
    }

    let updates_start = max_len - rest.len();
    let mut count = 0u16;
    let mut end = updates_start;
    while Codec.decode_member(&mut rest).is_ok() {
        count += 1;
        end = max_len - rest.len();
    }

    message.truncate(end);
    message[updates_start - COUNT_LEN..updates_start].copy_from_slice(&count.to_be_bytes());
}

/// Encodes a ping whose only update marks `dst` itself as suspect. A living receiver answers with a higher
/// incarnation, which refutes the suspicion.
pub(super) fn ping_with_suspicion(
    src: Member,
    dst: Member,
    incarnation: u16,
    number: u8,
) -> Result<Vec<u8>, CodecError> {
    let header = Header {
        src,
        // foca does not expose this node's incarnation. The receiver ignores one that is too low.
        src_incarnation: 0,
        dst,
        message: Message::Ping(number),
    };

    let mut out = Vec::new();
    Codec.encode_header(&header, &mut out)?;
    out.put_u16(1);
    Codec.encode_member(&foca::Member::new(dst, incarnation, State::Suspect), &mut out)?;
    Ok(out)
}

/// Writes a message of an indirect probe, which names a third member.
fn put_indirect(out: &mut Vec<u8>, kind: u8, probe_number: u8, member: &Member) {
    out.put_slice(&[kind, probe_number]);
    put_member(out, member);
}

/// Writes all or nothing.
fn put_all(bytes: &[u8], mut buf: impl BufMut) -> Result<(), CodecError> {
    if buf.remaining_mut() < bytes.len() {
        return Err(CodecError::Full);
    }
    buf.put_slice(bytes);
    Ok(())
}

impl foca::Codec<Member> for Codec {
    type Error = CodecError;

    fn encode_header(&mut self, header: &Header<Member>, buf: impl BufMut) -> Result<(), CodecError> {
        let mut out = Vec::with_capacity(128);
        put_member(&mut out, &header.src);
        out.put_u16(header.src_incarnation);
        put_member(&mut out, &header.dst);

        match &header.message {
            Message::Ping(number) => out.put_slice(&[PING, *number]),
            Message::Ack(number) => out.put_slice(&[ACK, *number]),
            Message::PingReq { target, probe_number } => put_indirect(&mut out, PING_REQ, *probe_number, target),
            Message::IndirectPing { origin, probe_number } => {
                put_indirect(&mut out, INDIRECT_PING, *probe_number, origin)
            }
            Message::IndirectAck { target, probe_number } => {
                put_indirect(&mut out, INDIRECT_ACK, *probe_number, target)
            }
            Message::ForwardedAck { origin, probe_number } => {
                put_indirect(&mut out, FORWARDED_ACK, *probe_number, origin)
            }
            Message::Announce => out.put_u8(ANNOUNCE),
            Message::Feed => out.put_u8(FEED),
            Message::Gossip => out.put_u8(GOSSIP),
            Message::Broadcast => out.put_u8(BROADCAST),
            Message::TurnUndead => out.put_u8(TURN_UNDEAD),
        }
        put_all(&out, buf)
    }

    fn decode_header(&mut self, mut buf: impl Buf) -> Result<Header<Member>, CodecError> {
        let buf = &mut buf;
        let src = get_member(buf)?;
        let src_incarnation = u16::from_be_bytes(get_array(buf)?);
        let dst = get_member(buf)?;

        // Fields are evaluated as written, which is their order on the wire.
        let message = match get_u8(buf)? {
            PING => Message::Ping(get_u8(buf)?),
            ACK => Message::Ack(get_u8(buf)?),
            PING_REQ => Message::PingReq {
                probe_number: get_u8(buf)?,
                target: get_member(buf)?,
            },
            INDIRECT_PING => Message::IndirectPing {
                probe_number: get_u8(buf)?,
                origin: get_member(buf)?,
            },
            INDIRECT_ACK => Message::IndirectAck {
                probe_number: get_u8(buf)?,
                target: get_member(buf)?,
            },
            FORWARDED_ACK => Message::ForwardedAck {
                probe_number: get_u8(buf)?,
                origin: get_member(buf)?,
            },
            ANNOUNCE => Message::Announce,
            FEED => Message::Feed,
            GOSSIP => Message::Gossip,
            BROADCAST => Message::Broadcast,
            TURN_UNDEAD => Message::TurnUndead,
            other => return Err(CodecError::Kind(other)),
        };

        Ok(Header {
            src,
            src_incarnation,
            dst,
            message,
        })
    }

    fn encode_member(&mut self, member: &foca::Member<Member>, buf: impl BufMut) -> Result<(), CodecError> {
        let mut out = Vec::with_capacity(64);
        put_member(&mut out, member.id());
        out.put_u16(member.incarnation());
        out.put_u8(match member.state() {
            State::Alive => ALIVE,
            State::Suspect => SUSPECT,
            State::Down => DOWN,
        });
        put_all(&out, buf)
    }

    fn decode_member(&mut self, mut buf: impl Buf) -> Result<foca::Member<Member>, CodecError> {
        let buf = &mut buf;
        let id = get_member(buf)?;
        let incarnation = u16::from_be_bytes(get_array(buf)?);
        let state = match get_u8(buf)? {
            ALIVE => State::Alive,
            SUSPECT => State::Suspect,
            DOWN => State::Down,
            other => return Err(CodecError::Kind(other)),
        };
        Ok(foca::Member::new(id, incarnation, state))
    }
}
