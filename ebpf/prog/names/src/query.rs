//! Parses a plain query: one question, and at most an OPT record (RFC 1035 4.1, RFC 6891).

use core::hint::black_box;

use ebpf_abi::names::{MAX_NAME, NameKey};

use crate::packet::{Headers, Packet, QUESTION};

pub(crate) const A: u16 = 1;
pub(crate) const AAAA: u16 = 28;
pub(crate) const OPT: u16 = 41;
const DS: u16 = 43;
const DNSKEY: u16 = 48;
pub(crate) const CLASS_IN: u16 = 1;
/// Bytes of an OPT record without options.
pub(crate) const OPT_LEN: u32 = 11;

const QR_AND_OPCODE: u16 = 0xf800u16.to_be();
const ONE: u16 = 1u16.to_be();
/// Enough for the reverse name of an IPv6 address.
const MAX_LABELS: u32 = 36;

pub(crate) struct Query {
    /// Offset of the first byte after the question.
    pub(crate) end: u32,
    pub(crate) qtype: u16,
    class: u16,
    /// The DO bit, in its byte of the OPT record.
    pub(crate) dnssec_ok: u8,
}

impl Query {
    #[inline(always)]
    pub(crate) fn parse(packet: Packet, headers: &Headers) -> Option<Query> {
        let unexpected =
            (headers.flags & QR_AND_OPCODE) | headers.answers | headers.authorities | (headers.additionals & !ONE);
        if unexpected != 0 || headers.questions != ONE {
            return None;
        }
        let name_end = skip_name(packet)?;
        let [qtype, class] = packet.read::<[u16; 2]>(name_end)?;
        let mut query = Query {
            end: name_end + 4,
            qtype: u16::from_be(qtype),
            class: u16::from_be(class),
            dnssec_ok: 0,
        };
        let mut len = query.end;
        if headers.additionals != 0 {
            let opt = packet.read::<[u8; OPT_LEN as usize]>(len)?;
            // The root, type OPT, version 0.
            let [0, 0, 41, _, _, _, 0, flags, _, high, low] = opt else {
                return None;
            };
            query.dnssec_ok = flags & 0x80;
            len += OPT_LEN + u32::from(u16::from_be_bytes([high, low]));
        }
        (len == packet.len()).then_some(query)
    }

    /// Copies the name into an empty key. Returns `None` for a long name, and for types that netd refuses or forwards.
    #[inline(always)]
    pub(crate) fn read_name(&self, packet: Packet, key: &mut NameKey) -> Option<()> {
        let last = self.end - 4 - QUESTION - 1;
        let is_special = matches!(self.qtype, 0 | OPT | DS | DNSKEY | 249..=255);
        if self.class != CLASS_IN || is_special || last >= MAX_NAME as u32 {
            return None;
        }
        // Older verifiers learn the range only from a mask.
        let len = (black_box(last) & (MAX_NAME as u32 - 1)) + 1;
        packet.read_into(QUESTION, &mut key.name, len)?;
        for word in &mut key.name {
            *word = lower_case(*word);
        }
        Some(())
    }
}

#[inline(always)]
fn skip_name(packet: Packet) -> Option<u32> {
    let mut offset = QUESTION;
    for _ in 0..MAX_LABELS {
        let len: u8 = packet.read(offset)?;
        offset += 1 + u32::from(len);
        match len {
            0 => return Some(offset),
            1..64 => {}
            _ => return None,
        }
    }
    None
}

/// Folds eight bytes at once. The lengths of labels are below `A`, so they stay.
#[inline(always)]
fn lower_case(word: u64) -> u64 {
    const EACH: u64 = 0x0101_0101_0101_0101;
    let ascii = word & (0x7f * EACH);
    let from_a = ascii + u64::from(0x80 - b'A') * EACH;
    let past_z = ascii + u64::from(0x7f - b'Z') * EACH;
    word | (from_a & !past_z & !word & (0x80 * EACH)) >> 2
}
