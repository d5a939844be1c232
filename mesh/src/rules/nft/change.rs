//! Diffs the observed nf_tables table against the wanted one.
//!
//! The `kernel` crate applies the resulting [`Change`] in one transaction. Services are elements of sets and maps,
//! so most changes leave the chains and rules alone.

use std::collections::BTreeSet;

use super::{Elements, NftSet, NftTable, ObservedNftTable};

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

        let clear = must_be_replaced_whole(set);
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

impl NftTable {
    /// Replaces the elements of `before` by those of `after`, at a cost that depends on these two tables alone.
    /// Returns the same change for the kernel.
    ///
    /// Build `before` and `after` like this table, but only from the input that has changed, such as a few ports. This
    /// table must hold all elements of `before`, and the unchanged input must share no element with either.
    ///
    /// The rules stay as they are. So the changed input must need other rules only when it gives a set its first
    /// element or takes its last. For example, the first port with an allow list adds the rule that drops clients.
    ///
    /// Returns `None`, and changes nothing, if the caller must build the whole table instead.
    pub fn replace_elements(&mut self, before: &NftTable, after: &NftTable) -> Option<Vec<SetChange>> {
        let empty = Elements::new();
        let names: BTreeSet<&String> = before.sets.keys().chain(after.sets.keys()).collect();
        let mut changes = Vec::new();
        for name in names {
            let old = before.sets.get(name).map_or(&empty, |set| &set.elements);
            let new = after.sets.get(name).map_or(&empty, |set| &set.elements);
            if old == new {
                continue;
            }

            // A set and the rules that use it may come with its first element, and go with its last.
            let set = self.sets.get(name)?;
            let becomes_empty = new.is_empty() && old.len() == set.elements.len();
            if set.elements.is_empty() || becomes_empty || must_be_replaced_whole(set) {
                return None;
            }
            changes.push(SetChange {
                set: name.clone(),
                clear: false,
                remove: subtract_elements(old, new),
                add: subtract_elements(new, old),
            });
        }

        for change in &changes {
            if let Some(set) = self.sets.get_mut(&change.set) {
                for key in change.remove.keys() {
                    set.elements.remove(key);
                }
                set.elements.extend(change.add.clone());
            }
        }
        Some(changes)
    }
}

/// In an interval set with one field, adjacent ranges share their edges in the kernel. So none can change alone.
fn must_be_replaced_whole(set: &NftSet) -> bool {
    set.ranges && set.key.len() == 1
}

/// The `elements` that `other` lacks, or has with another value.
fn subtract_elements(elements: &Elements, other: &Elements) -> Elements {
    elements
        .iter()
        .filter(|(key, value)| other.get(*key) != Some(*value))
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect()
}
