//! Keeps the [`Handover`] of each namespace over a restart of netd, in a file of its own in the run directory.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
};

use overlay::Handover;

/// The content of a file: the boot's id, the namespace's path, and its record. The cookies by which records know
/// their namespaces start anew with each boot.
type StoredRecord = (String, PathBuf, Handover);

pub(super) struct HandoverStore {
    directory: PathBuf,
    boot: String,
    records: BTreeMap<PathBuf, Handover>,
    /// The namespaces whose files are out of date.
    unsaved: BTreeSet<PathBuf>,
}

impl HandoverStore {
    /// Loads the records. A namespace whose record is missing or damaged is adopted as it is.
    pub(super) fn open(directory: PathBuf) -> io::Result<HandoverStore> {
        let boot = kernel::netns::boot_id()?;
        let mut records = BTreeMap::new();
        let files = match fs::read_dir(&directory) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Vec::new(),
            listing => listing?.collect::<io::Result<_>>()?,
        };
        for file in files {
            // An error of the system says nothing about the record. Going on without it would overwrite it.
            let bytes = fs::read(file.path()).map_err(|e| {
                let path = file.path();
                io::Error::other(format!("{}: {e}; hint: remove it if the error lasts", path.display()))
            })?;
            match serde_json::from_slice::<StoredRecord>(&bytes) {
                Ok((written_in, netns, record)) if written_in == boot => {
                    records.insert(netns, record);
                }
                _ => {
                    let removed = fs::remove_file(file.path());
                    tracing::debug!(file = ?file.path(), ?removed, "the record is damaged, or from an earlier boot");
                }
            }
        }

        Ok(HandoverStore {
            directory,
            boot,
            records,
            unsaved: BTreeSet::new(),
        })
    }

    pub(super) fn all(&self) -> &BTreeMap<PathBuf, Handover> {
        &self.records
    }

    pub(super) fn insert(&mut self, netns: &Path, record: Handover) {
        if self.records.get(netns) != Some(&record) {
            self.records.insert(netns.to_owned(), record);
            self.unsaved.insert(netns.to_owned());
        }
    }

    pub(super) fn remove(&mut self, netns: &Path) {
        if self.records.remove(netns).is_some() {
            self.unsaved.insert(netns.to_owned());
        }
    }

    /// Writes the changes. After a failure, the next call tries again.
    pub(super) fn save(&mut self) -> io::Result<()> {
        while let Some(netns) = self.unsaved.first() {
            let hash = policy::identity::of(format_args!("{}", netns.display()));
            let file = self.directory.join(format!("{hash:016x}.json"));
            match self.records.get(netns) {
                Some(record) => {
                    fs::create_dir_all(&self.directory)?;
                    netd_config::write_atomic(&file, &serde_json::to_vec(&(&self.boot, netns, record))?, 0o600)?;
                }
                None if file.exists() => fs::remove_file(file)?,
                None => {}
            }
            self.unsaved.pop_first();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_damaged_record_is_deleted_and_one_that_cannot_be_opened_stays() {
        let directory = std::env::temp_dir().join(format!("netd-handovers-{}", std::process::id()));
        let mut store = HandoverStore::open(directory.clone()).unwrap();
        store.insert(Path::new("/run/netns/box"), Handover::default());
        store.save().unwrap();
        let (damaged, failing) = (directory.join("damaged.json"), directory.join("failing.json"));
        fs::write(&damaged, "[").unwrap();
        // Opening a link to itself fails for root too.
        std::os::unix::fs::symlink(&failing, &failing).unwrap();
        assert!(HandoverStore::open(directory.clone()).is_err() && failing.is_symlink());

        fs::remove_file(failing).unwrap();
        assert_eq!(HandoverStore::open(directory.clone()).unwrap().all(), store.all());
        assert!(!damaged.exists());
        fs::remove_dir_all(directory).unwrap();
    }
}
