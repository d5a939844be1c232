//! Caches the JSON of each service, so that it is rendered once per change instead of once per request.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
};

use model::{
    Map, Name, ServiceSpec,
    api::{FileKind, ServiceInfo},
};
use netd_swarm::{network, service};
use netd_util::IgnorePoison;
use serde_json::Value;

use crate::mirror::{Cluster, Mirror};

impl service::Ids for Cluster {
    fn network(&self, name: &str) -> Option<String> {
        self.networks.get(name).map(network::id)
    }

    fn file(&self, kind: FileKind, name: &str) -> Option<String> {
        Some(self.files(kind).get(name)?.meta.id.clone())
    }
}

pub(crate) fn render(cluster: &Cluster, info: &ServiceInfo) -> Value {
    service::to_docker(info, cluster, |name| cluster.networks.get(name.as_str()))
}

#[derive(Clone, Default)]
pub(crate) struct RenderedServices(Arc<Mutex<Texts>>);

/// The rendered services of one snapshot of the cluster.
#[derive(Default)]
pub(crate) struct Texts {
    cluster: Arc<Cluster>,
    by_name: BTreeMap<String, String>,
}

impl RenderedServices {
    /// Calls `read` with the mirror's newest snapshot and its cache. The callback runs under the cache's lock.
    pub(crate) fn with<T>(&self, mirror: &Mirror, read: impl FnOnce(&Cluster, &mut Texts) -> T) -> T {
        netd_support::sync::without_reentry("the rendered services", || {
            let mut texts = self.0.lock().ignore_poison();
            let cluster = mirror.last();
            texts.advance(cluster.clone());
            read(&cluster, &mut texts)
        })
    }
}

impl Texts {
    /// Returns the service's JSON, and renders it if it is not cached.
    pub(crate) fn get_or_render(&mut self, info: &ServiceInfo) -> &str {
        let entry = self.by_name.entry(info.name.to_string());
        entry.or_insert_with(|| render(&self.cluster, info).to_string())
    }

    /// Moves the cache to a newer snapshot, and evicts the services that have become outdated.
    fn advance(&mut self, now: Arc<Cluster>) {
        let before = std::mem::replace(&mut self.cluster, now.clone());
        for name in outdated_services(&before, &now) {
            self.by_name.remove(name);
        }
    }
}

/// Returns the services that have changed, or that refer to a network, secret or config that has.
///
/// The JSON contains the ids of those objects, and their watches may lag behind that of the services.
pub(crate) fn outdated_services<'c>(before: &'c Cluster, now: &'c Cluster) -> Vec<&'c str> {
    let mut names = Vec::from_iter(changed_keys(&before.services, &now.services));
    let changed_objects: BTreeSet<_> = changed_keys(&before.networks, &now.networks)
        .chain(changed_keys(&before.secrets, &now.secrets))
        .chain(changed_keys(&before.configs, &now.configs))
        .collect();
    if changed_objects.is_empty() {
        return names;
    }

    for (name, ServiceInfo { service, .. }) in &now.services {
        let pending = service
            .rollout
            .iter()
            .flat_map(|rollout| &rollout.pending)
            .map(|group| &*group.spec);
        let specs = pending.chain(service.previous.as_deref()).chain([&service.spec]);
        if specs
            .flat_map(references)
            .any(|object| changed_objects.contains(object))
        {
            names.push(name);
        }
    }
    names
}

pub(crate) fn changed_keys<'m, V: Clone + PartialEq>(
    before: &'m Map<String, V>,
    now: &'m Map<String, V>,
) -> impl Iterator<Item = &'m str> {
    before.diff(now).map(|(name, ..)| name.as_str())
}

/// Iterates over the names of the networks, secrets and configs that `spec` uses.
fn references(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let files = spec.run().secrets.iter().chain(&spec.run().configs);
    spec.networks
        .iter()
        .map(Name::as_str)
        .chain(files.map(|file| file.source.as_str()))
}
