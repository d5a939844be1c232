//! Diffs the observed nf_tables table against the wanted one.
//!
//! The `kernel` crate applies the resulting [`Change`] in one transaction. Services are elements of sets and maps,
//! so most changes leave the chains and rules alone.

use super::{Elements, NftTable, ObservedNftTable};

/// The content of one transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// The table is up to date.
    None,
    /// Only set elements change.
    Elements(Vec<SetChange>),
    /// Replace the whole table.
    Rebuild,
}

/// The changes to the elements of one set or map.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetChange {
    pub set: String,
    /// Flush the set first.
    pub clear: bool,
    pub remove: Elements,
    /// An element whose value changes appears in both `remove` and `add`.
    pub add: Elements,
}

/// Returns the change from `observed`, which is `None` if the table does not exist, to `wanted`.
///
/// If anything other than elements differs, the table is rebuilt.
pub fn change(observed: Option<&ObservedNftTable>, wanted: &NftTable) -> Change {
    let Some(observed) = observed.filter(|observed| observed.shape == wanted.shape()) else {
        return Change::Rebuild;
    };

    let empty = Elements::new();
    let mut changes = Vec::new();
    for (name, set) in &wanted.sets {
        let current = observed.elements.get(name).unwrap_or(&empty);
        if set.dynamic || *current == set.elements {
            continue;
        }

        // In an interval set with one field, adjacent ranges share their edges in the kernel. So all are replaced.
        let clear = set.ranges && set.key.len() == 1;
        let remaining = if clear { &empty } else { current };
        changes.push(SetChange {
            set: name.clone(),
            clear,
            remove: subtract_elements(remaining, &set.elements),
            add: subtract_elements(&set.elements, remaining),
        });
    }

    if changes.is_empty() {
        Change::None
    } else {
        Change::Elements(changes)
    }
}

/// The `elements` that `other` lacks, or has with another value.
fn subtract_elements(elements: &Elements, other: &Elements) -> Elements {
    elements
        .iter()
        .filter(|(key, value)| other.get(*key) != Some(*value))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}
