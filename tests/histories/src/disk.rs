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
    /// By the name of the volume, the path of the bind, or `VOLUME/SUBPATH`. An export has the rows that this node wrote.
    pub(crate) directories: BTreeMap<String, Directory>,
    /// netd-run's own files. They outlast the directories that they describe.
    pub(crate) origins: BTreeMap<String, Origin>,
    last_birth: u64,
}

pub(crate) fn is_bind(source: &str) -> bool {
    source.starts_with('/')
}

pub(crate) fn is_export(source: &str) -> bool {
    source.ends_with("_export")
}

/// Returns the volume or bind that has the directory `source`.
pub(crate) fn without_subpath(source: &str) -> &str {
    match source.split_once('/') {
        Some((volume, _)) if !is_bind(source) => volume,
        _ => source,
    }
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

    pub(crate) fn write(&mut self, source: &str, row: Row) {
        self.open(source).rows.insert(row);
        self.open(without_subpath(source)).rows.insert(row);
    }

    /// Deletes everything but the exports. The host's setup then creates the directories of the binds again.
    pub(crate) fn wipe(&mut self) {
        let deleted = Vec::from_iter(self.directories.extract_if(.., |source, _| !is_export(source)));
        for (source, _) in deleted.iter().filter(|(source, _)| is_bind(source)) {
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
