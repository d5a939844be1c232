//! Reads this node's list of *older sharers*: services that shared their files before netd-run began to keep two
//! copies of one program off the same files. Such pairs must keep starting.
//!
//! An earlier netd may have stored the list in `older-sharers.json`. Any other node takes it from the cluster; see
//! [`cluster::stored::finish`]. A stored list may have later pairs too, so a listed pair is not exempt if one of its
//! services replaces the other.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use model::{
    Intent, Name,
    problem::{Cause, Problem},
};

/// The file's name in the state directory.
pub const FILE: &str = "older-sharers.json";

/// Services by name, each with its index, which distinguishes it from a later service of the same name.
pub type Services = BTreeMap<Name, u32>;

pub(crate) struct OlderSharers {
    file: PathBuf,
    stored: io::Result<Services>,
}

impl OlderSharers {
    pub(crate) fn open(state_dir: &Path) -> Self {
        let file = state_dir.join(FILE);
        let stored = read_list(&file);
        OlderSharers { file, stored }
    }

    pub(crate) fn services(&self, intent: &Intent) -> Services {
        match &self.stored {
            Ok(services) => services.clone(),
            Err(e) if e.kind() == io::ErrorKind::NotFound => cluster::stored::finish::older_sharers(intent),
            // A list that is computed now would admit the pairs that the file has kept waiting.
            Err(_) => intent.fields.cluster.older_sharers.clone(),
        }
    }

    pub(crate) fn problem(&self) -> Option<Problem> {
        let error = self
            .stored
            .as_ref()
            .err()
            .filter(|e| e.kind() != io::ErrorKind::NotFound)?;
        let message = format!(
            "cannot read {}, so services that shared their files under an earlier release may wait for each other: {error}",
            self.file.display()
        );
        Some(Problem::new(message, "remove the file and restart netd").caused_by(Cause::Disk))
    }
}

fn read_list(file: &Path) -> io::Result<Services> {
    Ok(serde_json::from_slice(&fs::read(file)?)?)
}

#[cfg(test)]
mod tests {
    use model::{Release, data_sharing, intent::Service};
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
    fn a_stored_list_comes_before_that_of_the_cluster() {
        let folder = std::env::temp_dir().join(format!("netd-older-sharers-{}", std::process::id()));
        fs::create_dir_all(&folder).unwrap();
        let before = cluster(Release(0, 4), &["a", "b"]);
        let later = cluster(Release(0, 4), &["a", "b", "c"]);
        let pair = data_sharing::services_with_similar(&before);
        let mut finished = cluster(Release(0, 5), &["a", "b", "c"]);
        finished.fields.cluster.older_sharers = pair.clone();

        let without_file = OlderSharers::open(&folder);
        assert_eq!(without_file.services(&finished), pair);
        assert_eq!(without_file.services(&before), pair);
        assert!(without_file.problem().is_none());

        fs::write(folder.join(FILE), serde_json::to_vec(&pair).unwrap()).unwrap();
        assert_eq!(OlderSharers::open(&folder).services(&later), pair);

        fs::write(folder.join(FILE), "{").unwrap();
        let damaged = OlderSharers::open(&folder);
        assert!(damaged.services(&later).is_empty());
        assert!(damaged.problem().unwrap().message.contains(FILE));
        fs::remove_dir_all(&folder).unwrap();
    }
}
