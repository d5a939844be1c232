//! Parses a plain query: one question, and at most an OPT record (RFC 1035 4.1, RFC 6891).

use core::hint::black_box;

use ebpf_abi::names::{MAX_NAME, NameEntry, NameKey, rank};

use crate::packet::{Headers, Packet, QUESTION};

pub(crate) const A: u16 = 1;
const MX: u16 = 15;
pub(crate) const AAAA: u16 = 28;
pub(crate) const OPT: u16 = 41;
const DS: u16 = 43;
const DNSKEY: u16 = 48;
const TKEY: u16 = 249;
const ANY: u16 = 255;
pub(crate) const CLASS_IN: u16 = 1;
/// Bytes of an OPT record without options.
pub(crate) const OPT_LEN: u32 = 11;

const QR_AND_OPCODE: u16 = 0xf800u16.to_be();
/// A section count of 1, in network byte order.
const ONE: u16 = 1u16.to_be();
/// Enough for the reverse name of an IPv6 address.
const MAX_LABELS: u32 = 36;
/// Bytes of a question behind its name.
const TYPE_AND_CLASS_LEN: u32 = 4;
const DNSSEC_OK: u8 = 0x80;
const OPT_LOW_BYTE: u8 = OPT as u8;

pub(crate) struct Query {
    /// Offset of the first byte after the question.
    pub(crate) end: u32,
    pub(crate) qtype: u16,
    class: u16,
    /// The DO bit, in its byte of the OPT record.
    pub(crate) dnssec_ok: u8,
}

impl Query {
    /// Parses the question. Returns `None` if the packet is anything but a plain query.
    #[inline(always)]
    pub(crate) fn parse(packet: Packet, headers: &Headers) -> Option<Query> {
        // A standard query has no QR bit, opcode 0, and no record other than at most one additional.
        let unexpected =
            (headers.flags & QR_AND_OPCODE) | headers.answers | headers.authorities | (headers.additionals & !ONE);
        if unexpected != 0 || headers.questions != ONE {
            return None;
        }

        let name_end = skip_name(packet)?;
        let [qtype, class] = packet.read::<[u16; 2]>(name_end)?;
        let mut query = Query {
            end: name_end + TYPE_AND_CLASS_LEN,
            qtype: u16::from_be(qtype),
            class: u16::from_be(class),
            dnssec_ok: 0,
        };

        let mut len = query.end;
        if headers.additionals != 0 {
            let opt = packet.read::<[u8; OPT_LEN as usize]>(len)?;
            // The owner (root), type (2 bytes), UDP size (2), extended code, version (0), flags (2) and length (2).
            let [0, 0, OPT_LOW_BYTE, _, _, _, 0, flags, _, high, low] = opt else {
                return None;
            };
            query.dnssec_ok = flags & DNSSEC_OK;
            len += OPT_LEN + u32::from(u16::from_be_bytes([high, low]));
        }
        (len == packet.len()).then_some(query)
    }

    /// Copies the name into an empty key. Returns `None` for a long name, and for types that netd refuses or forwards.
    #[inline(always)]
    pub(crate) fn read_name(&self, packet: Packet, key: &mut NameKey) -> Option<()> {
        let last_index = self.end - TYPE_AND_CLASS_LEN - QUESTION - 1;
        let is_special = matches!(self.qtype, 0 | OPT | DS | DNSKEY | TKEY..=ANY);
        if self.class != CLASS_IN || is_special || last_index >= MAX_NAME as u32 {
            return None;
        }

        // The mask changes nothing after the check above, but older verifiers learn the range only from a mask.
        // `black_box` keeps the compiler from removing it.
        const { assert!(MAX_NAME.is_power_of_two()) };
        let len = (black_box(last_index) & (MAX_NAME as u32 - 1)) + 1;
        packet.read_into(QUESTION, &mut key.name, len)?;
        for word in &mut key.name {
            *word = lower_case(*word);
        }
        Some(())
    }

    /// Whether netd may forward this query although the table has its name: an alias with a dot can be a public
    /// domain, whose other records must stay visible.
    #[inline(always)]
    pub(crate) fn may_be_forwarded(&self, key: &NameKey, entry: &NameEntry) -> bool {
        let [first_label_len, ..] = key.name[0].to_ne_bytes();
        // A single label stands between its length and the root's zero.
        let has_dot = self.end != QUESTION + 1 + u32::from(first_label_len) + 1 + TYPE_AND_CLASS_LEN;
        !matches!(self.qtype, A | AAAA | MX) && entry.rank == rank::ALIAS && has_dot
    }
}

/// Returns the offset behind the question's name, or `None` if it is compressed, truncated or has too many
/// labels.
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

/// Converts eight bytes to lower case at once. The lengths of labels are below the letter A, so they stay.
#[inline(always)]
fn lower_case(word: u64) -> u64 {
    const EACH_BYTE: u64 = 0x0101_0101_0101_0101;
    // Each sum sets a byte's top bit if the byte has reached the bound. Shifted by two, that is the case bit
    // 0x20.
    let ascii = word & (0x7f * EACH_BYTE);
    let from_a = ascii + u64::from(0x80 - b'A') * EACH_BYTE;
    let past_z = ascii + u64::from(0x7f - b'Z') * EACH_BYTE;
    word | (from_a & !past_z & !word & (0x80 * EACH_BYTE)) >> 2
}
