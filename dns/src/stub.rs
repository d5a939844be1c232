//! Encodes the query and parses the response of a stub resolver.
//!
//! netd is a DNS client when it discovers managers, and when it traces a connection by name. The callers do the I/O.

use std::net::{Ipv4Addr, Ipv6Addr};

use crate::wire::{self, CLASS_IN, HEADER_LEN, MAX_LABEL_LEN, MAX_LABELS, NAME_MAX, POINTER_TAG, Reader, flag};

/// Record types (RFC 1035 3.2.2, RFC 3596 2.1, RFC 2782).
pub const A: u16 = 1;
pub const AAAA: u16 = 28;
pub const SRV: u16 = 33;

/// Encodes a recursive query for the records of type `kind` (RFC 1035 4.1). Returns `None` for an invalid name.
pub fn encode_query(id: u16, name: &str, kind: u16) -> Option<Vec<u8>> {
    let mut message = vec![0; HEADER_LEN];
    wire::set_header(&mut message, id, flag::RD, 0, wire::ONE_QUESTION);

    for label in name.trim_end_matches('.').split('.') {
        let len = u8::try_from(label.len())
            .ok()
            .filter(|len| (1..=MAX_LABEL_LEN).contains(len))?;
        message.push(len);
        message.extend(label.as_bytes());
    }
    message.push(0);
    if message.len() > HEADER_LEN + NAME_MAX {
        return None;
    }

    message.extend(kind.to_be_bytes());
    message.extend(CLASS_IN.to_be_bytes());
    Some(message)
}

/// Parses the response to `query` into its response code and its answers of type `kind`.
///
/// An A record becomes `192.0.2.1`, an AAAA record `[2001:db8::1]`, and an SRV record `host:port`. Returns `None`
/// if the response is malformed, or has another question.
pub fn parse_response(query: &[u8], response: &[u8], kind: u16) -> Option<(u8, Vec<String>)> {
    let mut reader = Reader::new(response, 0);
    let header = reader.header()?;
    let [question_count, answer_count, ..] = header.counts;

    // Some resolvers change the case of the name.
    let question = query.get(HEADER_LEN..)?;
    if question_count != 1 || !reader.take(question.len())?.eq_ignore_ascii_case(question) {
        return None;
    }

    let mut answers = Vec::new();
    for _ in 0..answer_count {
        let (_owner, owner_end) = read_name(response, reader.offset)?;
        reader.offset = owner_end;
        let record = reader.record_fields()?;
        if record.rtype != kind || record.class != CLASS_IN {
            continue;
        }

        match kind {
            A => answers.push(Ipv4Addr::from(*record.data.first_chunk::<4>()?).to_string()),
            AAAA => answers.push(format!("[{}]", Ipv6Addr::from(*record.data.first_chunk::<16>()?))),
            _ => {
                let (target, port) = read_srv(response, record.data, reader.offset - record.data.len())?;
                // A target of "." means that the service is not available (RFC 2782).
                if !target.is_empty() {
                    answers.push(format!("{target}:{port}"));
                }
            }
        }
    }
    Some((header.rcode(), answers))
}

/// Reads the target and port from an SRV record's `data`, which starts at `data_offset` in `message`.
fn read_srv(message: &[u8], data: &[u8], data_offset: usize) -> Option<(String, u16)> {
    let mut fields = Reader::new(data, 0);
    let _priority = fields.u16()?;
    let _weight = fields.u16()?;
    let port = fields.u16()?;
    let (target, _) = read_name(message, data_offset + fields.offset)?;
    Some((target, port))
}

/// Reads the possibly compressed name at `offset`. Returns it with dots, and the offset of the next field.
fn read_name(message: &[u8], offset: usize) -> Option<(String, usize)> {
    let mut reader = Reader::new(message, offset);
    let mut labels = Vec::new();
    let mut after_first_pointer = None;
    // Each pointer must lead further back than the last, which rules out loops.
    let mut lowest_offset = offset;

    loop {
        match reader.u8()? {
            0 => return Some((labels.join("."), after_first_pointer.unwrap_or(reader.offset))),
            len @ 1..=MAX_LABEL_LEN => {
                labels.push(std::str::from_utf8(reader.take(len.into())?).ok()?);
                if labels.len() > MAX_LABELS {
                    return None;
                }
            }
            high @ POINTER_TAG.. => {
                let target = usize::from(u16::from_be_bytes([high & !POINTER_TAG, reader.u8()?]));
                if target >= lowest_offset {
                    return None;
                }
                after_first_pointer.get_or_insert(reader.offset);
                lowest_offset = target;
                reader.offset = target;
            }
            _ => return None,
        }
    }
}
