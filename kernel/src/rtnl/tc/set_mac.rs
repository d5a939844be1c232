//! The two tc actions that can set a frame's MAC: skbmod and pedit (linux/tc_act/).

use model::Mac;

use crate::netlink::{Attrs, Writer};

const SKBMOD_PARMS: u16 = 2;
const SKBMOD_DMAC: u16 = 3;
const SKBMOD_SMAC: u16 = 4;
const SKBMOD_F_DMAC: u64 = 1;
const SKBMOD_F_SMAC: u64 = 2;
pub(super) const PEDIT_PARMS_EX: u16 = 4;
const PEDIT_KEYS_EX: u16 = 5;
const PEDIT_KEY_EX: u16 = 6;
const PEDIT_KEY_EX_HTYPE: u16 = 1;
const PEDIT_KEY_EX_CMD: u16 = 2;
const HEADER_ETHERNET: u16 = 1;
const COMMAND_SET: u16 = 0;
/// Offset of the flags in `struct tc_skbmod`, and of the keys in `struct tc_pedit_sel`.
const PARMS_HEADER_LEN: usize = 24;
/// Size of `struct tc_pedit_key`: mask, value, offset, and three words that netd leaves at 0.
const PEDIT_KEY_LEN: usize = 24;
/// Where a pedit key has its value.
const PEDIT_KEY_VALUE: std::ops::Range<usize> = 4..8;

/// The action that netd uses on this kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MacEditor {
    /// Preferred: it sets the address with a single copy.
    Skbmod,
    /// For kernels without skbmod, such as RHEL's.
    Pedit,
}

#[derive(Clone, Copy)]
pub(super) enum MacField {
    Destination,
    Source,
}

impl MacEditor {
    pub(super) fn kind(self) -> &'static str {
        match self {
            MacEditor::Skbmod => "skbmod",
            MacEditor::Pedit => "pedit",
        }
    }

    /// Writes the options of an action that sets `field` to `mac`. `parms` is the action's `tc_gen`.
    pub(super) fn write(self, options: &mut Writer, mut parms: Vec<u8>, field: MacField, mac: Mac) {
        match self {
            MacEditor::Skbmod => {
                let (attribute, flag) = field.skbmod_attribute_and_flag();
                parms.resize(PARMS_HEADER_LEN, 0);
                parms.extend(flag.to_ne_bytes());
                options.bytes(SKBMOD_PARMS, &parms).bytes(attribute, &mac.0);
            }
            MacEditor::Pedit => {
                let keys = pedit_keys(field, mac);
                parms.push(keys.len() as u8);
                parms.resize(PARMS_HEADER_LEN, 0);
                parms.extend(keys.concat());
                options.bytes(PEDIT_PARMS_EX, &parms).nest(PEDIT_KEYS_EX, |list| {
                    for _ in &keys {
                        list.nest(PEDIT_KEY_EX, |key| {
                            key.bytes(PEDIT_KEY_EX_HTYPE, &HEADER_ETHERNET.to_ne_bytes())
                                .bytes(PEDIT_KEY_EX_CMD, &COMMAND_SET.to_ne_bytes());
                        });
                    }
                });
            }
        }
    }

    /// The MAC that an action with these options writes to `field`.
    pub(super) fn read(self, options: Attrs<'_>, field: MacField) -> Option<Mac> {
        if self == MacEditor::Skbmod {
            let (attribute, _) = field.skbmod_attribute_and_flag();
            return Some(Mac(options.get(attribute)?.try_into().ok()?));
        }

        // Take the address from the values of both keys, then check that it encodes to exactly these keys.
        let keys = options.get(PEDIT_PARMS_EX)?.get(PARMS_HEADER_LEN..)?;
        let (first, second) = keys.split_at_checked(PEDIT_KEY_LEN)?;
        let values = [first.get(PEDIT_KEY_VALUE)?, second.get(PEDIT_KEY_VALUE)?].concat();
        let mac = Mac(match field {
            MacField::Destination => *values.first_chunk()?,
            MacField::Source => *values.last_chunk()?,
        });
        (pedit_keys(field, mac).concat() == keys).then_some(mac)
    }
}

impl MacField {
    fn skbmod_attribute_and_flag(self) -> (u16, u64) {
        match self {
            MacField::Destination => (SKBMOD_DMAC, SKBMOD_F_DMAC),
            MacField::Source => (SKBMOD_SMAC, SKBMOD_F_SMAC),
        }
    }
}

/// pedit changes aligned words of four bytes. Both MACs share the second word, so a mask keeps the other's half.
fn pedit_keys(field: MacField, Mac([a, b, c, d, e, f]): Mac) -> [Vec<u8>; 2] {
    let key = |offset: u32, keep_mask: [u8; 4], value: [u8; 4]| {
        let mut key = [keep_mask, value, offset.to_ne_bytes()].concat();
        key.resize(PEDIT_KEY_LEN, 0);
        key
    };
    match field {
        MacField::Destination => [key(0, [0; 4], [a, b, c, d]), key(4, [0, 0, 0xff, 0xff], [e, f, 0, 0])],
        MacField::Source => [key(4, [0xff, 0xff, 0, 0], [0, 0, a, b]), key(8, [0; 4], [c, d, e, f])],
    }
}
