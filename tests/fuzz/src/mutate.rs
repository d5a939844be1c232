//! Mutations that tend to break parsers: wrong lengths, boundary values, and missing, repeated or spliced parts.

use rand::{RngExt, rngs::StdRng, seq::IndexedRandom};
use serde_json::Value;

/// Longest input in bytes. Inputs of full frame size cost more time than they are worth.
const MAX: usize = 64 << 10;

/// Boundary values.
const EDGES: &[u64] = &[
    0,
    1,
    2,
    0x7f,
    0x80,
    0xff,
    0x100,
    0x7fff,
    0x8000,
    0xffff,
    0x1_0000,
    0x7fff_ffff,
    0x8000_0000,
    0xffff_fffe,
    0xffff_ffff,
    1 << 40,
    i64::MAX as u64,
    1 << 63,
    u64::MAX - 1,
    u64::MAX,
];

/// Pieces of text that parsers trip over.
const WORDS: &[&str] = &[
    "null",
    "true",
    "[]",
    "{}",
    "\"\"",
    "-1",
    "0",
    "1e999",
    "18446744073709551615",
    "18446744073709551616",
    "4294967295",
    "65535",
    "65536",
    "\\u0000",
    "\\ud800",
    "\u{fffd}",
    "::",
    "::ffff:0:0",
    "0.0.0.0/0",
    "255.255.255.255",
    "::/0",
    "[",
    "]",
    "{",
    "}",
    ",",
    ":",
    "/",
    "%",
    "[1:99999999]",
    "-----BEGIN CERTIFICATE-----",
    "\n",
    "\0",
    " ",
    "\"\":",
    "0.0.0.0/32",
    "::/128",
    "999999999999h",
    "é",
];

/// A changed copy of one of `seeds`.
pub(crate) fn mutated(seeds: &[Vec<u8>], rng: &mut StdRng) -> Vec<u8> {
    let mut out = seeds.choose(rng).cloned().unwrap_or_default();
    let changes = 0..rng.random_range(1..=6);
    match serde_json::from_slice::<Value>(&out) {
        // Changed bytes rarely leave JSON valid, and so rarely reach the code behind its parser.
        Ok(mut json) if rng.random() => {
            changes.step_by(2).for_each(|_| change_value(&mut json, rng));
            out = json.to_string().into_bytes();
        }
        _ => changes.for_each(|_| change(&mut out, seeds, rng)),
    }
    out.truncate(MAX);
    out
}

/// Changes one value, mostly within its type.
fn change_value(json: &mut Value, rng: &mut StdRng) {
    let mut all = leaves(json);
    let leaf = all.swap_remove(rng.random_range(0..all.len()));
    let edge = EDGES.choose(rng).copied().unwrap_or(0);
    let word = WORDS.choose(rng).copied().unwrap_or_default();
    *leaf = match (leaf.take(), rng.random_range(0..4)) {
        (Value::String(text), 1..) => {
            let mut bytes = text.into_bytes();
            change(&mut bytes, &[], rng);
            String::from_utf8_lossy(&bytes).into()
        }
        (Value::Number(_), 1) => edge.cast_signed().into(),
        (Value::Number(_), 2..) => edge.into(),
        (Value::Bool(flag), 1..) => (!flag).into(),
        _ => serde_json::from_str(word).unwrap_or_else(|_| word.into()),
    };
}

/// Never empty: an empty list or object is a leaf itself.
fn leaves(json: &mut Value) -> Vec<&mut Value> {
    if json.as_array().is_some_and(Vec::is_empty) || json.as_object().is_some_and(|map| map.is_empty()) {
        return vec![json];
    }
    match json {
        Value::Array(items) => items.iter_mut().flat_map(leaves).collect(),
        Value::Object(map) => map.values_mut().flat_map(leaves).collect(),
        leaf => vec![leaf],
    }
}

/// A position in `0..=len`, biased towards the start, where headers are.
fn position(len: usize, rng: &mut StdRng) -> usize {
    match rng.random_range(0..4) {
        0 => rng.random_range(0..=len.min(16)),
        _ => rng.random_range(0..=len),
    }
}

/// A short piece of `0..len`.
fn piece(len: usize, rng: &mut StdRng) -> std::ops::Range<usize> {
    let from = position(len, rng);
    let most = (len - from).min(if rng.random_range(0..8) == 0 { len } else { 16 });
    from..from + rng.random_range(0..=most)
}

fn change(out: &mut Vec<u8>, seeds: &[Vec<u8>], rng: &mut StdRng) {
    let at = position(out.len(), rng);
    match rng.random_range(0..12) {
        0 => {
            if let Some(b) = out.get_mut(at) {
                *b ^= 1 << rng.random_range(0..8);
            }
        }
        1 => {
            if let Some(b) = out.get_mut(at) {
                *b = rng.random();
            }
        }
        2 => {
            // Change a byte to a nearby value.
            if let Some(b) = out.get_mut(at) {
                *b = b.wrapping_add_signed(rng.random_range(-4..=4));
            }
        }
        3 => {
            let edge = EDGES.choose(rng).copied().unwrap_or(0);
            write(out, at, &number(edge, rng));
        }
        4 => {
            let edge = EDGES.choose(rng).copied().unwrap_or(0);
            insert(out, at, &number(edge, rng));
        }
        5 => drop(out.drain(piece(out.len(), rng))),
        6 => {
            let copy = out[piece(out.len(), rng)].to_vec();
            insert(out, at, &copy);
        }
        7 => out.truncate(at),
        8 => {
            let noise: Vec<u8> = (0..rng.random_range(1..16)).map(|_| rng.random()).collect();
            insert(out, at, &noise);
        }
        9 => {
            let word = WORDS.choose(rng).copied().unwrap_or_default();
            match rng.random() {
                true => write(out, at, word.as_bytes()),
                false => insert(out, at, word.as_bytes()),
            }
        }
        10 => number_in_text(out, rng),
        _ => {
            // Splice the tail of another example onto this one.
            let other = seeds.choose(rng).cloned().unwrap_or_default();
            let from = position(other.len(), rng);
            out.truncate(at);
            out.extend_from_slice(&other[from..]);
        }
    }
}

/// Encodes `n` in a randomly chosen format.
fn number(n: u64, rng: &mut StdRng) -> Vec<u8> {
    let (big, little) = (n.to_be_bytes(), n.to_le_bytes());
    match rng.random_range(0..7) {
        0 => vec![little[0]],
        1 => big[6..].to_vec(),
        2 => big[4..].to_vec(),
        3 => big.to_vec(),
        4 => little[..4].to_vec(),
        5 => little.to_vec(),
        _ => varint(n),
    }
}

/// postcard's encoding: seven bits per byte, lowest first.
fn varint(mut n: u64) -> Vec<u8> {
    let mut out = Vec::new();
    while n >= 0x80 {
        out.push(u8::try_from(n & 0x7f).unwrap_or(0) | 0x80);
        n >>= 7;
    }
    out.push(u8::try_from(n).unwrap_or(0));
    out
}

fn write(out: &mut [u8], at: usize, bytes: &[u8]) {
    let end = (at + bytes.len()).min(out.len());
    if let Some(there) = out.get_mut(at..end) {
        there.copy_from_slice(&bytes[..end - at]);
    }
}

fn insert(out: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    out.splice(at..at, bytes.iter().copied());
}

/// Replaces a decimal number in the text.
fn number_in_text(out: &mut Vec<u8>, rng: &mut StdRng) {
    let digits: Vec<usize> = (0..out.len()).filter(|i| out[*i].is_ascii_digit()).collect();
    let Some(&from) = digits.choose(rng) else {
        return;
    };
    let end = (from..out.len())
        .find(|i| !out[*i].is_ascii_digit())
        .unwrap_or(out.len());
    let edge = EDGES.choose(rng).copied().unwrap_or(0).to_string();
    out.splice(from..end, edge.into_bytes());
}
