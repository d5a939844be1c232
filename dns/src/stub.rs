//! The messages of a stub resolver: one question, and the addresses in its answer.

use std::net::{Ipv4Addr, Ipv6Addr};

/// Record types (RFC 1035 3.2.2, RFC 3596 2.1, RFC 2782).
pub const A: u16 = 1;
pub const AAAA: u16 = 28;
pub const SRV: u16 = 33;

/// A question (RFC 1035 4.1), recursion desired.
pub fn query(id: u16, name: &str, kind: u16) -> Option<Vec<u8>> {
    let mut out = id.to_be_bytes().to_vec();
    out.extend([1, 0, 0, 1, 0, 0, 0, 0, 0, 0]);
    for label in name.trim_end_matches('.').split('.') {
        let len = u8::try_from(label.len()).ok().filter(|l| (1..=63).contains(l))?;
        out.push(len);
        out.extend(label.as_bytes());
    }
    out.push(0);
    out.extend(kind.to_be_bytes());
    out.extend([0, 1]);
    (out.len() <= 12 + 255 + 4).then_some(out)
}

fn u16_at(m: &[u8], at: usize) -> Option<u16> {
    m.get(at..)?.first_chunk::<2>().map(|b| u16::from_be_bytes(*b))
}

/// Response code and the addresses of an answer: `host:port` of SRV records, addresses of A and AAAA. `None`: malformed.
pub fn records(query: &[u8], m: &[u8], kind: u16) -> Option<(u8, Vec<String>)> {
    let code = m.get(3)? & 15;
    if u16_at(m, 4)? != 1 || m.get(12..query.len())? != query.get(12..)? {
        // Some resolvers change the case of the name.
        let same = |a: &[u8], b: &[u8]| a.eq_ignore_ascii_case(b);
        if u16_at(m, 4)? != 1 || !same(m.get(12..query.len())?, query.get(12..)?) {
            return None;
        }
    }
    let mut at = query.len();
    let mut out = Vec::new();
    for _ in 0..u16_at(m, 6)? {
        at = name(m, at)?.1;
        let (of, class, len) = (u16_at(m, at)?, u16_at(m, at + 2)?, usize::from(u16_at(m, at + 8)?));
        at += 10;
        let data = m.get(at..at + len)?;
        if of == kind && class == 1 {
            match kind {
                A => out.push(Ipv4Addr::from(*data.first_chunk::<4>()?).to_string()),
                AAAA => out.push(format!("[{}]", Ipv6Addr::from(*data.first_chunk::<16>()?))),
                _ => {
                    let port = u16_at(data, 4)?;
                    let (target, _) = name(m, at + 6)?;
                    // A target of "." means that the service is not available (RFC 2782).
                    if !target.is_empty() {
                        out.push(format!("{target}:{port}"));
                    }
                }
            }
        }
        at += len;
    }
    Some((code, out))
}

/// Reads a name and returns its end offset. Terminates, because pointers must point backwards.
fn name(m: &[u8], mut at: usize) -> Option<(String, usize)> {
    let mut labels: Vec<String> = Vec::new();
    let mut end = None;
    let mut limit = at;
    loop {
        let len = usize::from(*m.get(at)?);
        match len {
            0 => return Some((labels.join("."), end.unwrap_or(at + 1))),
            1..=63 => {
                let label = m.get(at + 1..at + 1 + len)?;
                labels.push(String::from_utf8(label.to_vec()).ok()?);
                at += 1 + len;
                if labels.len() > 127 {
                    return None;
                }
            }
            0xc0.. => {
                let to = usize::from(u16_at(m, at)? & 0x3fff);
                end = end.or(Some(at + 2));
                if to >= limit {
                    return None;
                }
                (at, limit) = (to, to);
            }
            _ => return None,
        }
    }
}
