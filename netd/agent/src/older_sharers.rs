//! Remembers which services may have shared their files before this node ran release 0.5.
//!
//! Since 0.5, netd-run keeps two copies of one program off the same files. Pairs that existed before must keep
//! starting. Their specifications do not tell them from newer pairs, so each node lists them at its first start with
//! 0.5. A node that joins after the upgrade is finished takes the list from the cluster's field `older_sharers`.
//!
//! The list comes from the node's stored intent, so it also covers a node that was drained or rebooted for the upgrade.
//! It is kept in `older-sharers.json`. A node that is upgraded late also lists pairs that 0.5 has made, so a listed
//! pair is not exempt if one of its services replaces the other.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::Mutex,
};

use model::{
    Intent, Name, Release, data_sharing, format,
    problem::{Cause, Problem},
};
use netd_support::problems::record_result;
use netd_util::IgnorePoison;

/// The file's name in the state directory.
pub const FILE: &str = "older-sharers.json";

/// Services by name, each with its index, which distinguishes it from a later service of the same name.
pub type Services = BTreeMap<Name, u32>;

enum List {
    Absent,
    Unsaved(Services),
    Saved(Services),
    /// The file is not replaced, because a new list would admit the pairs that have been waiting since the upgrade.
    Unreadable(io::Error),
}

pub(crate) struct OlderSharers {
    file: PathBuf,
    list: Mutex<List>,
}

impl OlderSharers {
    /// Loads or creates the list. `intent` must be the cluster state that this node had stored, from before any
    /// change that this run of netd hears of.
    pub(crate) fn open(state_dir: &Path, intent: &Intent) -> Self {
        let file = state_dir.join(FILE);
        let list = match read_list(&file) {
            Ok(services) => List::Saved(services),
            Err(e) if e.kind() == io::ErrorKind::NotFound => List::Absent,
            Err(e) => List::Unreadable(e),
        };

        let sharers = OlderSharers {
            file,
            list: Mutex::new(list),
        };
        // Called for its side effect: a missing list must be created from this intent, not from a later one.
        sharers.services(intent);
        sharers
    }

    /// Returns the list. Creates and stores it first if there is none, and the cluster has an older format.
    pub(crate) fn services(&self, intent: &Intent) -> Services {
        let mut list = self.list.lock().ignore_poison();

        let is_older_cluster = intent.revision > 0 && format::of(intent) < Release(0, 5);
        if matches!(*list, List::Absent) && is_older_cluster {
            *list = List::Unsaved(data_sharing::services_with_similar(intent));
        }

        if let List::Unsaved(services) = &*list {
            let written = write_list(&self.file, services);
            record_result(
                Cause::Disk,
                &format!("write {}", self.file.display()),
                "df -h",
                &written,
            );
            if written.is_ok() {
                *list = List::Saved(services.clone());
            }
        }

        match &*list {
            List::Saved(services) | List::Unsaved(services) => services.clone(),
            List::Absent | List::Unreadable(_) => intent.fields.cluster.older_sharers.clone(),
        }
    }

    pub(crate) fn problem(&self) -> Option<Problem> {
        let list = self.list.lock().ignore_poison();
        let List::Unreadable(error) = &*list else {
            return None;
        };

        let message = format!(
            "cannot read {}, so services that shared their files under release 0.4 may wait for each other: {error}",
            self.file.display()
        );
        Some(Problem::new(message, "remove the file and restart netd").caused_by(Cause::Disk))
    }
}

fn read_list(file: &Path) -> io::Result<Services> {
    Ok(serde_json::from_slice(&fs::read(file)?)?)
}

fn write_list(file: &Path, services: &Services) -> io::Result<()> {
    netd_config::write_atomic(file, &serde_json::to_vec(services)?, 0o600)
}

#[cfg(test)]
mod tests {
    use model::intent::Service;
    use serde_json::json;

    use super::*;

    fn cluster(format: Release, copies: &[&str]) -> Intent {
        let mut intent = Intent {
            revision: 1,
            ..Intent::default()
        };
        intent.fields.cluster.format = Some(format);

        let spec = json!({"run": {"image": "app", "mounts": [{"source": "files", "target": "/files"}]}});
        for (name, index) in copies.iter().zip(1..) {
            let service = Service {
                index,
                spec: serde_json::from_value(spec.clone()).unwrap(),
                ..Service::default()
            };
            intent.services.insert(name.parse().unwrap(), service);
        }
        intent
    }

    #[test]
    fn the_list_is_taken_once_and_only_in_an_older_cluster() {
        let folder = std::env::temp_dir().join(format!("netd-older-sharers-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        let before = cluster(Release(0, 4), &["a", "b"]);
        let later = cluster(Release(0, 4), &["a", "b", "c"]);
        let pair = data_sharing::services_with_similar(&before);
        let mut finished = cluster(Release(0, 5), &["a", "b", "c"]);
        finished.fields.cluster.older_sharers = pair.clone();

        let joined_late = OlderSharers::open(&folder, &Intent::default());
        assert_eq!(joined_late.services(&finished), pair);

        assert_eq!(OlderSharers::open(&folder, &before).services(&later), pair);
        assert_eq!(
            OlderSharers::open(&folder, &later).services(&later),
            pair,
            "after a reboot"
        );

        fs::write(folder.join(FILE), "{").unwrap();
        let damaged = OlderSharers::open(&folder, &later);
        assert!(damaged.services(&later).is_empty());
        assert!(damaged.problem().unwrap().message.contains(FILE));
        fs::remove_dir_all(&folder).unwrap();
    }
}
