//! Finds the namespaces whose endpoints have changed, so that work for one task does not visit all others.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use model::{EndpointId, Map};

use super::Endpoint;

/// Each path is compared with every one of a scope. For more than so many, visiting all is cheaper.
const MANY_NAMESPACES: usize = 16;

/// This node's endpoints at one time. It shares its memory with the table.
#[derive(Debug, Default)]
pub struct EndpointSnapshot {
    pub endpoints: Map<EndpointId, Endpoint>,
    /// See [`crate::datapath::Reconciled::attached`].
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
        let changed = before.endpoints.diff(&self.endpoints).filter(|(_, was, is)| {
            was.zip(*is)
                .is_none_or(|(was, is)| was.netns != is.netns || differs(was, is))
        });
        let rewired = before
            .devices
            .diff(&self.devices)
            .filter_map(|(id, ..)| self.endpoints.get(id));
        let mut paths = Vec::new();
        for e in changed.flat_map(|(_, was, is)| [was, is]).flatten().chain(rewired) {
            if !paths.contains(&e.netns) {
                paths.push(e.netns.clone());
            }
            if paths.len() > MANY_NAMESPACES {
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
            Scope::Only(paths) => paths.iter().any(|one| last_byte(one) == last_byte(path) && one == path),
        }
    }

    /// Removes the entries of these namespaces, except those that `stay`.
    pub fn retain<V>(&self, map: &mut BTreeMap<PathBuf, V>, stay: impl Fn(&Path) -> bool) {
        match self {
            Scope::All => map.retain(|path, _| stay(path)),
            Scope::Only(paths) => paths
                .iter()
                .filter(|path| !stay(path))
                .for_each(|path| _ = map.remove(path)),
        }
    }

    /// The endpoints in these namespaces.
    pub fn select<'a>(
        &self,
        all: &'a Map<EndpointId, Endpoint>,
    ) -> impl Iterator<Item = (&'a EndpointId, &'a Endpoint)> {
        all.iter()
            .take_while(|_| !self.is_empty())
            .filter(|(_, e)| self.contains(&e.netns))
    }
}

/// Tells most files apart, faster than their components do.
fn last_byte(file: &Path) -> Option<&u8> {
    file.as_os_str().as_encoded_bytes().last()
}
