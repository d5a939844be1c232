//! The volumes and bound directories of a simulated node.

use std::collections::{BTreeMap, BTreeSet};

use model::directory_origin::Origin;

/// Numbers one write. No two writes of a history have the same number.
pub(crate) type Row = u32;

pub(crate) struct Directory {
    /// Tells it from an earlier directory with the same name.
    pub(crate) birth: u64,
    pub(crate) rows: BTreeSet<Row>,
}

#[derive(Default)]
pub(crate) struct Disk {
    /// By the name of the volume, or the path of the bind.
    pub(crate) directories: BTreeMap<String, Directory>,
    /// netd-run's own files. They outlast the directories that they describe.
    pub(crate) origins: BTreeMap<String, Origin>,
    last_birth: u64,
}

pub(crate) fn is_bind(source: &str) -> bool {
    source.starts_with('/')
}

impl Disk {
    /// Returns a directory, and creates it if it is missing.
    pub(crate) fn open(&mut self, source: &str) -> &mut Directory {
        self.last_birth += 1;
        self.directories.entry(source.to_owned()).or_insert(Directory {
            birth: self.last_birth,
            rows: BTreeSet::new(),
        })
    }

    /// Deletes everything. The host's setup then creates the directories of the binds again.
    pub(crate) fn wipe(&mut self) {
        for source in std::mem::take(&mut self.directories)
            .keys()
            .filter(|source| is_bind(source))
        {
            self.open(source);
        }
    }

    pub(crate) fn has_files(&self, source: &str) -> bool {
        self.directories
            .get(source)
            .is_some_and(|directory| !directory.rows.is_empty())
    }

    pub(crate) fn has_row(&self, source: &str, row: Row) -> bool {
        self.directories
            .get(source)
            .is_some_and(|directory| directory.rows.contains(&row))
    }
}
