//! The files from which the stand-in works: one for the node, and one for each served namespace.
//!
//! netd-run may be a release behind netd. It serves nothing from a record with an unknown field, since that may be
//! a new limit.

use std::{
    fs, io,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::SystemTime,
};

use dns::{View, outline::Outline};
use kernel::netns::Netns;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::DIRECTORY;
use crate::{DaemonState, EndpointNs};

pub(super) const NODE_FILE: &str = "node.json";

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct NodeRecord {
    pub(super) settings: NodeSettings,
    pub(super) outline: Outline,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct NodeSettings {
    pub(super) daemon: DaemonState,
    pub(super) resolv_conf: PathBuf,
    pub(super) host_listener: Option<SocketAddr>,
    pub(super) policy_pins: PathBuf,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NamespaceRecord {
    pub(crate) namespace: EndpointNs,
    pub(crate) view: View,
    /// Shows whether the path still leads to the same namespace.
    pub(crate) inode: u64,
    /// The port on which netd listens there.
    pub(crate) port: u16,
}

impl NamespaceRecord {
    pub(super) fn file_name(&self) -> String {
        format!("{}-{}.json", self.inode, self.namespace.address)
    }
}

/// The directory of the records.
pub(super) struct Records(PathBuf);

impl Records {
    pub(super) fn new(run_dir: &Path) -> Records {
        Records(run_dir.join(DIRECTORY))
    }

    /// Replaces a record. After a failure the old one is gone, because its limits may be too wide.
    pub(super) fn write(&self, name: &str, record: &impl Serialize) -> io::Result<()> {
        let temporary = self.0.join("record.new");
        serde_json::to_vec(record)
            .map_err(io::Error::from)
            .and_then(|json| fs::write(&temporary, json))
            .and_then(|()| fs::rename(&temporary, self.0.join(name)))
            .inspect_err(|_| self.remove(name))
    }

    pub(super) fn remove(&self, name: &str) {
        // The file is missing if its write has failed.
        let _ = fs::remove_file(self.0.join(name));
    }

    pub(super) fn remove_all(&self) {
        self.remove(NODE_FILE);
        self.namespace_files().for_each(|name| self.remove(&name));
    }

    /// When a record was last written or removed.
    pub(super) fn changed_at(&self) -> Option<SystemTime> {
        fs::metadata(&self.0).ok()?.modified().ok()
    }

    pub(super) fn read_node(&self) -> Option<NodeRecord> {
        self.read(NODE_FILE)
    }

    /// Opens the recorded namespaces that still exist.
    pub(super) fn open_namespaces(&self) -> impl Iterator<Item = (NamespaceRecord, Netns)> {
        self.namespace_files().filter_map(|name| {
            let record: NamespaceRecord = self.read(&name)?;
            let netns = Netns::open(&record.namespace.path).ok()?;
            (netns.id().inode == record.inode).then_some((record, netns))
        })
    }

    pub(super) fn namespace_files(&self) -> impl Iterator<Item = String> {
        let entries = fs::read_dir(&self.0).into_iter().flatten().flatten();
        entries
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|name| name.ends_with(".json") && name != NODE_FILE)
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        serde_json::from_slice(&fs::read(self.0.join(name)).ok()?)
            .inspect_err(|e| tracing::debug!("ignoring the DNS record {name}: {e}"))
            .ok()
    }
}
