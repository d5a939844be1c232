//! As much of DNS (RFC 1035) as A and AAAA records need.

use std::net::IpAddr;

use netmodel::protocol::Ending;
use netmodel::spec::Family;
use netmodel::spec::machines::{FOREIGN_NAME, INTERNET};

const HEADER_BYTES: usize = 12;
const CLASS_IN: [u8; 2] = [0, 1];
const NAME_ERROR: u8 = 3;

fn record_type(family: Family) -> [u8; 2] {
    match family {
        Family::V4 => [0, 1],
        Family::V6 => [0, 28],
    }
}

fn encode_name(name: &str) -> Vec<u8> {
    let mut bytes = Vec::new();
    for label in name.split('.') {
        bytes.push(label.len() as u8);
        bytes.extend(label.bytes());
    }
    bytes.push(0);
    bytes
}

/// Returns the position after the name that begins at `position`.
fn skip_name(message: &[u8], mut position: usize) -> Option<usize> {
    loop {
        match *message.get(position)? {
            0 => return Some(position + 1),
            0xc0.. => return Some(position + 2),
            length => position += 1 + usize::from(length),
        }
    }
}

pub(crate) fn query(id: u16, name: &str, family: Family) -> Vec<u8> {
    let recursive_with_one_question = [1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    [
        &id.to_be_bytes()[..],
        &recursive_with_one_question,
        &encode_name(name),
        &record_type(family),
        &CLASS_IN,
    ]
    .concat()
}

/// What a lookup has found. Returns `None` if the response is malformed.
pub(crate) fn ending(response: &[u8]) -> Option<Ending> {
    Some(match response.get(3)? & 0x0f {
        0 => Ending::Resolved(addresses(response)?),
        NAME_ERROR => Ending::NoSuchName,
        code => Ending::Failed(format!("response code {code}")),
    })
}

fn addresses(response: &[u8]) -> Option<Vec<IpAddr>> {
    let number_at = |position: usize| Some(u16::from_be_bytes(*response.get(position..)?.first_chunk()?));
    let mut position = skip_name(response, HEADER_BYTES)? + 4;

    let mut addresses = Vec::new();
    for _ in 0..number_at(6)? {
        // The type, class and TTL of a record take 8 bytes. The length of its data follows.
        position = skip_name(response, position)? + 8;
        let length = usize::from(number_at(position)?);
        let data = response.get(position + 2..position + 2 + length)?;
        position += 2 + length;

        let v4 = <[u8; 4]>::try_from(data).map(IpAddr::from);
        addresses.push(v4.or(<[u8; 16]>::try_from(data).map(IpAddr::from)).ok()?);
    }
    Some(addresses)
}

/// The response of a resolver that knows only [`FOREIGN_NAME`].
pub(crate) fn respond(query: &[u8]) -> Option<Vec<u8>> {
    let name_end = skip_name(query, HEADER_BYTES)?;
    let mut response = query.get(..name_end + 4)?.to_vec();
    let is_known = query[HEADER_BYTES..name_end].eq_ignore_ascii_case(&encode_name(FOREIGN_NAME));
    response[2] |= 0x80;
    response[3] = if is_known { 0x80 } else { 0x80 | NAME_ERROR };
    response[6..HEADER_BYTES].fill(0);

    let is_asked = |address: &IpAddr| query[name_end..name_end + 2] == record_type(Family::of(*address));
    if let Some(address) = INTERNET.iter().find(is_asked).filter(|_| is_known) {
        let data = match address {
            IpAddr::V4(v4) => v4.octets().to_vec(),
            IpAddr::V6(v6) => v6.octets().to_vec(),
        };
        response[7] = 1;
        response.extend([0xc0, HEADER_BYTES as u8]);
        response.extend(record_type(Family::of(address)));
        response.extend(CLASS_IN);
        // With a TTL of 0, no cache hides the way that a later query takes.
        response.extend(0u32.to_be_bytes());
        response.extend((data.len() as u16).to_be_bytes());
        response.extend(data);
    }
    Some(response)
}
