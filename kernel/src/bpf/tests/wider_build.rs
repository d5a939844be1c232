//! Imitates another build of the programs, by changing the type information (BTF) of this one.
//!
//! The kernel's Documentation/bpf/btf.rst describes the format.

use object::{Object as _, ObjectSection as _};

use crate::bpf::object::THIS_BUILD;

const STRUCT: usize = 4;
/// A type begins with its name, its kind and its size. A member of a struct has its name, its type and its offset.
const RECORD_BYTES: usize = 12;

/// The object of a build that has appended eight bytes to the values of flows, services, endpoints and the node.
pub(super) fn wider_object() -> Vec<u8> {
    let mut elf = THIS_BUILD.elf.to_vec();
    let file = object::File::parse(THIS_BUILD.elf).unwrap();
    let (start, len) = file.section_by_name(".BTF").unwrap().file_range().unwrap();
    let btf = &mut elf[start as usize..][..len as usize];

    for name in [
        "AffVal", "RevVal", "FwdVal", "FragVal", "SvcVal", "Backend", "EpCfg", "NodeCfg",
    ] {
        widen_struct(btf, name);
    }
    elf
}

fn widen_struct(btf: &mut [u8], name: &str) {
    let strings = word(btf, 4) + word(btf, 16);
    let types = type_positions(btf);
    let is_wanted = |at: &usize| {
        kind(btf, *at) == STRUCT && btf[strings + word(btf, *at)..].starts_with(format!("{name}\0").as_bytes())
    };
    let index = types.iter().position(is_wanted).unwrap();
    let (at, id) = (types[index], index + 1);
    set_word(btf, at + 8, word(btf, at + 8) + 8);

    // The kernel refuses a struct whose member overlaps the next one. So where the programs' working memory holds the
    // widened type, that member gets the smaller type of the first field instead.
    let smaller_type = word(btf, at + RECORD_BYTES + 4);
    for holder in types {
        if kind(btf, holder) != STRUCT {
            continue;
        }
        for member in (1..=item_count(btf, holder)).map(|number| holder + number * RECORD_BYTES) {
            if word(btf, member + 4) == id {
                set_word(btf, member + 4, smaller_type);
            }
        }
    }
}

/// The position of each type, in the order of their ids. The first id is 1.
fn type_positions(btf: &[u8]) -> Vec<usize> {
    let mut at = word(btf, 4) + word(btf, 8);
    let end = at + word(btf, 12);
    let mut positions = Vec::new();
    while at < end {
        positions.push(at);
        let trailing_bytes = match kind(btf, at) {
            // INT, VAR, DECL_TAG
            1 | 14 | 17 => 4,
            // ARRAY
            3 => 12,
            // STRUCT, UNION, DATASEC, ENUM64
            4 | 5 | 15 | 19 => 12 * item_count(btf, at),
            // ENUM, FUNC_PROTO
            6 | 13 => 8 * item_count(btf, at),
            _ => 0,
        };
        at += RECORD_BYTES + trailing_bytes;
    }
    positions
}

fn kind(btf: &[u8], at: usize) -> usize {
    (word(btf, at + 4) >> 24) & 0x1f
}

fn item_count(btf: &[u8], at: usize) -> usize {
    word(btf, at + 4) & 0xffff
}

fn word(btf: &[u8], at: usize) -> usize {
    u32::from_le_bytes(btf[at..at + 4].try_into().unwrap()) as usize
}

fn set_word(btf: &mut [u8], at: usize, value: usize) {
    btf[at..at + 4].copy_from_slice(&(value as u32).to_le_bytes());
}
