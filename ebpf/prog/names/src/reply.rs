//! Overwrites a DNS query with its reply (RFC 1035 4.1).
//!
//! [`from_entry`] and [`server_failure`] return the tc verdict, or `None` if they left the packet unchanged.
//! A failure after the first change drops the packet.

use core::mem::swap;

use aya_ebpf::helpers::generated::bpf_get_prandom_u32;
use ebpf_abi::names::{MAX_ADDRESSES, NameEntry, SOA, TTL, UDP_MAX};

use crate::{
    packet::{DROP, Headers, IP, Packet, QUESTION, UDP},
    query::{A, AAAA, CLASS_IN, OPT, OPT_LEN, Query},
};

// Values of the DNS header's flags field.
/// An authoritative response, with recursion available (QR, AA and RA).
const ANSWERED: u16 = 0x8480;
/// A response with recursion available (QR and RA), and the code "server failure".
const SERVFAIL: u16 = 0x8082;
/// "Recursion desired" and "checking disabled", which a reply copies from its query.
const RD_AND_CD: u16 = 0x0110;

/// A compression pointer to the question's name.
const QUESTION_NAME: u32 = 0xc00c;
const TYPE_SOA: u8 = 6;

// Lengths of records in bytes. A record's header has its name, type, class, TTL and data length. The name is
// `QUESTION_NAME` for an address, and the root (a zero byte) for the SOA.
const ADDRESS_HEADER_LEN: u32 = 12;
const SOA_HEADER_LEN: u32 = 11;
const A_LEN: u32 = ADDRESS_HEADER_LEN + 4;
const AAAA_LEN: u32 = ADDRESS_HEADER_LEN + 16;
const SOA_LEN: u32 = SOA_HEADER_LEN + SOA.len() as u32;

/// Replies with the entry's addresses, or with an SOA record if it has none of the queried type.
#[inline(always)]
pub(crate) fn from_entry(packet: Packet, headers: &mut Headers, query: &Query, entry: &NameEntry) -> Option<i32> {
    let (count, record_len) = match query.qtype {
        A => (entry.v4_count, A_LEN),
        AAAA => (entry.v6_count, AAAA_LEN),
        _ => (0, 0),
    };

    let written = if count == 0 {
        make_room(packet, headers, query.end + SOA_LEN)?;
        headers.authorities = 1u16.to_be();
        write_soa(packet, query.end)
    } else {
        make_room(packet, headers, query.end + u32::from(count) * record_len)?;
        headers.answers = u16::from(count).to_be();
        let [a, b, c] = entry.v6_prefix;
        match query.qtype {
            A => write_addresses(packet, query, [0; 4], &entry.v4, count.into()),
            _ => write_addresses(packet, query, [0, 0, 0, a, b, c, 0], &entry.v6_suffixes, count.into()),
        }
    };
    let verdict = written.and_then(|()| finish(packet, headers, query, ANSWERED));
    Some(verdict.unwrap_or(DROP))
}

/// Replies with SERVFAIL.
#[inline(always)]
pub(crate) fn server_failure(packet: Packet, headers: &mut Headers, query: &Query) -> Option<i32> {
    make_room(packet, headers, query.end)?;
    Some(finish(packet, headers, query, SERVFAIL).unwrap_or(DROP))
}

/// Resizes the packet for the records, and for an OPT record if the query had one.
#[inline(always)]
fn make_room(packet: Packet, headers: &Headers, records_end: u32) -> Option<()> {
    packet.resize(records_end + u32::from(u16::from_be(headers.additionals)) * OPT_LEN)
}

/// Writes `count` address records in shuffled order. `record` is their template: three words for the record's
/// header, then the address, whose last word comes from `last_words`.
///
/// Both the first position and the step are random, so that clients of a dead task fall back on different
/// ones.
#[inline(always)]
fn write_addresses<const WORDS: usize>(
    packet: Packet,
    query: &Query,
    mut record: [u32; WORDS],
    last_words: &[u32; MAX_ADDRESSES],
    count: u32,
) -> Option<()> {
    /// Eight steps, one in each byte. As primes above `MAX_ADDRESSES`, they visit every position for any `count`.
    const STEPS: u64 = u64::from_le_bytes([17, 19, 23, 29, 31, 37, 41, 53]);

    let len = 4 * WORDS as u32;
    // The header's 16-bit halves are: name, type; class, upper TTL; lower TTL, data length.
    record[0] = (QUESTION_NAME << 16 | u32::from(query.qtype)).to_be();
    record[1] = (u32::from(CLASS_IN) << 16 | TTL >> 16).to_be();
    record[2] = (TTL << 16 | (len - ADDRESS_HEADER_LEN)).to_be();

    // SAFETY: the helper takes no arguments, and has no preconditions.
    let random = unsafe { bpf_get_prandom_u32() };
    // The low three bits choose the step, and the others the start.
    let step = u32::from((STEPS >> (random % 8 * 8)) as u8);
    let mut position = random / 8;
    for (index, word) in last_words.iter().enumerate() {
        if index as u32 >= count {
            break;
        }
        position = (position + step).checked_rem(count)?;
        record[WORDS - 1] = *word;
        packet.write(query.end + position * len, &record, len)?;
    }
    Some(())
}

/// Writes the SOA record of a reply without addresses (RFC 2308).
#[inline(always)]
fn write_soa(packet: Packet, offset: u32) -> Option<()> {
    // The record's bytes, packed into words at compile time.
    const RECORD: [u64; 8] = {
        let [a, b, c, d] = TTL.to_be_bytes();
        let head = [0, 0, TYPE_SOA, 0, CLASS_IN as u8, a, b, c, d, 0, SOA.len() as u8];
        let mut words = [0; 8];
        let mut i = 0;
        while i < SOA_LEN as usize {
            let byte = if i < head.len() { head[i] } else { SOA[i - head.len()] };
            words[i / 8] |= (byte as u64) << (i % 8 * 8);
            i += 1;
        }
        words
    };

    let mut record = [0u64; 8];
    for (to, word) in record.iter_mut().zip(RECORD) {
        // The write is volatile, because a plain copy would need a map for the constant.
        // SAFETY: `to` is a mutable reference, so it is aligned and writable.
        unsafe { core::ptr::write_volatile(to, word) };
    }
    packet.write(offset, &record, SOA_LEN)
}

/// Writes the OPT record and the headers, and returns the verdict.
#[inline(always)]
fn finish(packet: Packet, headers: &mut Headers, query: &Query, flags: u16) -> Option<i32> {
    let len = packet.len();
    if headers.additionals != 0 {
        let [high, low] = UDP_MAX.to_be_bytes();
        // RFC 6891 6.1.2: root name, type (2 bytes), UDP size (2), extended code, version, flags (2), length (2).
        let opt = [0, 0, OPT as u8, high, low, 0, 0, query.dnssec_ok, 0, 0, 0];
        packet.write(len - OPT_LEN, &opt, OPT_LEN)?;
    }

    swap(&mut headers.source, &mut headers.destination);
    swap(&mut headers.source_port, &mut headers.destination_port);
    let ip_length = ((len - IP) as u16).to_be();
    headers.ip_checksum = adjust_checksum(headers.ip_checksum, headers.ip_length, ip_length);
    headers.ip_length = ip_length;
    headers.udp_length = ((len - UDP) as u16).to_be();
    // The checksum is optional over IPv4, and the packet never leaves memory.
    headers.udp_checksum = 0;
    headers.flags = (headers.flags & RD_AND_CD.to_be()) | flags.to_be();

    packet.write(IP, headers, QUESTION - IP)?;
    Some(packet.deliver())
}

/// Updates a checksum for one changed field (RFC 1624, equation 3).
#[inline(always)]
fn adjust_checksum(checksum: u16, old: u16, new: u16) -> u16 {
    let sum = u32::from(!checksum) + u32::from(!old) + u32::from(new);
    let sum = (sum & 0xffff) + (sum >> 16);
    !((sum + (sum >> 16)) as u16)
}
