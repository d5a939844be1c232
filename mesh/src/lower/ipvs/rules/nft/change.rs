//! Diffs the observed nf_tables table against the wanted one.

use std::collections::BTreeMap;

use super::{Elements, NftTable, ObservedNftTable};

/// The content of one transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    None,
    /// Only set elements change.
    Elements(Vec<SetChange>),
    /// Replace the whole table.
    Rebuild,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetChange {
    pub set: String,
    /// Flush the set first.
    pub clear: bool,
    pub remove: Elements,
    /// An element whose value changes appears in both `remove` and `add`.
    pub add: Elements,
}

/// Changes only elements if everything else matches; otherwise rebuilds.
pub fn change(seen: Option<&ObservedNftTable>, wanted: &NftTable) -> Change {
    let Some(seen) = seen.filter(|s| s.shape == wanted.shape()) else {
        return Change::Rebuild;
    };
    let none = Elements::new();
    let mut out = Vec::new();
    for (name, set) in &wanted.sets {
        let held = seen.elements.get(name).unwrap_or(&none);
        if *held == set.elements {
            continue;
        }
        // Ranges of one field share their edges in the kernel: they are replaced together.
        let clear = set.ranges && set.key.len() == 1;
        let differing = |of: &Elements, from: &Elements| -> Elements {
            let news = of.iter().filter(|(k, v)| from.get(*k) != Some(*v));
            news.map(|(k, v)| (k.clone(), v.clone())).collect()
        };
        out.push(SetChange {
            set: name.clone(),
            clear,
            remove: if clear {
                BTreeMap::new()
            } else {
                differing(held, &set.elements)
            },
            add: if clear {
                set.elements.clone()
            } else {
                differing(&set.elements, held)
            },
        });
    }
    if out.is_empty() {
        Change::None
    } else {
        Change::Elements(out)
    }
}
