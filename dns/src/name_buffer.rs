//! Builds DNS names, and the keys under which the name table stores aliases, on the stack. So answering a query
//! allocates nothing.

use std::ops::Deref;

use model::Vni;

/// Room for the longest name (255 bytes), a network's identifier (VNI), and a prefix such as `tasks`.
const CAPACITY: usize = 272;

/// A byte string of at most [`CAPACITY`] bytes.
pub(crate) struct NameBuffer {
    bytes: [u8; CAPACITY],
    len: usize,
}

impl NameBuffer {
    pub(crate) fn new() -> Self {
        NameBuffer {
            bytes: [0; CAPACITY],
            len: 0,
        }
    }

    /// Builds the key of an alias on one network: the four bytes of the VNI, then each label preceded by a dot.
    pub(crate) fn alias_key(vni: Vni, labels: &[&[u8]]) -> Self {
        let mut key = NameBuffer::new();
        key.extend(&vni.get().to_be_bytes());
        for label in labels {
            key.extend(b".");
            key.extend(label);
        }
        key
    }

    /// Appends a label of at most 63 bytes in wire form. The empty one ends the name.
    pub(crate) fn push_label(&mut self, label: &[u8]) {
        self.extend(&[label.len() as u8]);
        self.extend(label);
    }

    /// Appends a number as a decimal label.
    pub(crate) fn push_number(&mut self, number: u32) {
        let digits = number.max(1).ilog10() + 1;
        self.extend(&[digits as u8]);
        for power in (0..digits).rev() {
            let digit = number / 10u32.pow(power) % 10;
            self.extend(&[b'0' + digit as u8]);
        }
    }

    /// Appends `bytes`, or nothing if they do not fit. Every valid name fits.
    fn extend(&mut self, bytes: &[u8]) {
        if let Some(room) = self.bytes.get_mut(self.len..self.len + bytes.len()) {
            room.copy_from_slice(bytes);
            self.len += bytes.len();
        }
    }
}

impl Deref for NameBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        self.bytes.get(..self.len).unwrap_or_default()
    }
}

/// The network and the dotted name in a key from [`NameBuffer::alias_key`].
pub(crate) fn split_alias_key(key: &[u8]) -> Option<(Vni, &[u8])> {
    let (vni, rest) = key.split_first_chunk()?;
    let vni = Vni::try_from(u32::from_be_bytes(*vni)).ok()?;
    let (_dot, alias) = rest.split_first()?;
    Some((vni, alias))
}
