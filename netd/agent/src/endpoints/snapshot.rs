//! Finds the namespaces whose endpoints have changed, so that work for one task does not visit all others.
//!
//! A consumer keeps the [`EndpointSnapshot`] that it last handled. Comparing it with a newer one yields a
//! [`Scope`]: the network namespaces to look at again.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use model::{EndpointId, Map};

use super::Endpoint;

/// A scope is searched linearly, so beyond this size it is cheaper to visit all namespaces.
const MAX_SCOPE_PATHS: usize = 16;

/// This node's endpoints at one time. It shares its memory with the table.
#[derive(Debug, Default)]
pub struct EndpointSnapshot {
    pub endpoints: Map<EndpointId, Endpoint>,
    /// The index of each attached endpoint's interface on the host.
    pub devices: Map<EndpointId, u32>,
}

/// The namespaces that need a visit.
#[derive(Debug, PartialEq)]
pub enum Scope {
    All,
    Only(Vec<PathBuf>),
}

impl EndpointSnapshot {
    /// The namespaces where an endpoint has come or gone, has another device, or `differs`.
    pub fn changed_since(&self, before: &EndpointSnapshot, differs: impl Fn(&Endpoint, &Endpoint) -> bool) -> Scope {
        let changed = before
            .endpoints
            .diff(&self.endpoints)
            .filter(|(_, old, new)| match (old, new) {
                (Some(old), Some(new)) => old.netns != new.netns || differs(old, new),
                _ => true,
            });
        let with_new_device = before
            .devices
            .diff(&self.devices)
            .filter_map(|(id, ..)| self.endpoints.get(id));

        let mut paths = Vec::new();
        for endpoint in changed
            .flat_map(|(_, old, new)| [old, new])
            .flatten()
            .chain(with_new_device)
        {
            if !paths.contains(&endpoint.netns) {
                paths.push(endpoint.netns.clone());
            }
            if paths.len() > MAX_SCOPE_PATHS {
                return Scope::All;
            }
        }
        Scope::Only(paths)
    }
}

impl Scope {
    pub fn is_empty(&self) -> bool {
        matches!(self, Scope::Only(paths) if paths.is_empty())
    }

    pub fn contains(&self, path: &Path) -> bool {
        match self {
            Scope::All => true,
            Scope::Only(paths) => paths
                .iter()
                .any(|listed| last_byte(listed) == last_byte(path) && listed == path),
        }
    }

    /// Removes the entries of `map` that are in this scope, except those that `keep` accepts.
    pub fn retain<V>(&self, map: &mut BTreeMap<PathBuf, V>, keep: impl Fn(&Path) -> bool) {
        match self {
            Scope::All => map.retain(|path, _| keep(path)),
            Scope::Only(paths) => {
                for path in paths.iter().filter(|path| !keep(path)) {
                    map.remove(path);
                }
            }
        }
    }

    /// The endpoints in these namespaces.
    pub fn select<'a>(
        &self,
        all: &'a Map<EndpointId, Endpoint>,
    ) -> impl Iterator<Item = (&'a EndpointId, &'a Endpoint)> {
        // An empty scope ends the walk at the first endpoint.
        all.iter()
            .take_while(|_| !self.is_empty())
            .filter(|(_, endpoint)| self.contains(&endpoint.netns))
    }
}

impl netd_dns_server::SyncScope for Scope {
    fn is_all(&self) -> bool {
        *self == Scope::All
    }

    fn contains(&self, path: &Path) -> bool {
        Scope::contains(self, path)
    }
}

/// A cheap first check for equality: most paths differ in their last byte, and `Path` compares by components.
fn last_byte(file: &Path) -> Option<&u8> {
    file.as_os_str().as_encoded_bytes().last()
}
