//! The storm's verdicts, as pure functions of what it has observed.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::net::IpAddr;
use std::path::PathBuf;

use anyhow::{Result, ensure};

/// Fails unless both have the same items, equally often.
pub(super) fn same<T: Ord + Debug>(
    what: &str,
    expected: impl IntoIterator<Item = T>,
    found: impl IntoIterator<Item = T>,
) -> Result<()> {
    let (mut missing, mut surplus) = (Vec::from_iter(expected), Vec::new());
    for item in found {
        match missing.iter().position(|other| *other == item) {
            Some(at) => drop(missing.remove(at)),
            None => surplus.push(item),
        }
    }
    ensure!(
        missing.is_empty() && surplus.is_empty(),
        "{what}: missing {missing:?}, surplus {surplus:?}"
    );
    Ok(())
}

/// Addresses with their holders.
pub(super) type Holders = BTreeSet<(IpAddr, String)>;

/// An address may move while a sample is taken. Only holders in two samples surely had it at the same time.
pub(super) fn one_holder(earlier: &Holders, later: &Holders) -> Result<()> {
    let mut holders = BTreeMap::new();
    for (address, holder) in earlier.intersection(later) {
        let first = *holders.entry(address).or_insert(holder);
        ensure!(first == holder, "{address} has two holders: {first} and {holder}");
    }
    Ok(())
}

/// Both texts have a line for each start of a job's task.
pub(super) fn not_run_again(job: &str, at_completion: &str, now: &str) -> Result<()> {
    ensure!(!at_completion.is_empty(), "{job} is complete, but never ran");
    ensure!(
        at_completion == now,
        "{job} was complete after {at_completion:?}, but ran again: {now:?}"
    );
    Ok(())
}

#[derive(Debug)]
pub(super) struct Usage {
    /// Anonymous resident memory.
    pub kib: u64,
    pub files: Vec<PathBuf>,
}

/// For the history of watches and events, and for holes in the heap.
const SPARE_KIB: u64 = 8 * 1024;
/// For idle connections to the leader and to Docker.
const SPARE_FILES: usize = 4;

pub(super) fn returned(before: &Usage, after: &Usage) -> Result<()> {
    ensure!(
        after.kib <= before.kib + SPARE_KIB,
        "its memory grew from {} to {} KiB",
        before.kib,
        after.kib
    );
    ensure!(
        after.files.len() <= before.files.len() + SPARE_FILES,
        "its open files grew from {} to {}; new: {:?}",
        before.files.len(),
        after.files.len(),
        Vec::from_iter(after.files.iter().filter(|file| !before.files.contains(file)))
    );
    Ok(())
}

#[test]
fn each_judge_tells_right_from_wrong() {
    let held = |all: &[&str]| Holders::from_iter(all.iter().map(|by| ([10, 0, 0, 1].into(), (*by).to_owned())));
    let used = |kib, files| Usage {
        kib,
        files: vec![PathBuf::new(); files],
    };
    for (verdict, complaint) in [
        (same("writes", [1, 2], [2, 1]), None),
        (same("writes", [1, 2], [1]), Some("missing [2]")),
        (same("names", [1], [1, 3]), Some("surplus [3]")),
        (same("tasks", [1], [1, 1]), Some("surplus [1]")),
        (one_holder(&held(&["a"]), &held(&["a"])), None),
        (one_holder(&held(&["a", "b"]), &held(&["b"])), None),
        (one_holder(&held(&["a", "b"]), &held(&["a", "b"])), Some("a and b")),
        (not_run_again("job", "n1\nn2\n", "n1\nn2\n"), None),
        (not_run_again("job", "n1\n", "n1\nn1\n"), Some("ran again")),
        (not_run_again("job", "", ""), Some("never ran")),
        (returned(&used(0, 0), &used(SPARE_KIB, SPARE_FILES)), None),
        (returned(&used(0, 0), &used(SPARE_KIB + 1, 0)), Some("memory")),
        (returned(&used(0, 0), &used(0, SPARE_FILES + 1)), Some("open files")),
    ] {
        match (verdict, complaint) {
            (Ok(()), None) => {}
            (Err(error), Some(text)) if error.to_string().contains(text) => {}
            wrong => panic!("{wrong:?}"),
        }
    }
}
