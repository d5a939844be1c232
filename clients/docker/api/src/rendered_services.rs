//! The JSON of each service, rendered once per change.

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

#[derive(Default)]
pub(crate) struct Texts {
    /// The version that the texts belong to.
    cluster: Arc<Cluster>,
    by_name: BTreeMap<String, String>,
}

impl RenderedServices {
    /// Calls `read` with the mirror's newest version and its texts.
    pub(crate) fn with<T>(&self, mirror: &Mirror, read: impl FnOnce(&Cluster, &mut Texts) -> T) -> T {
        netd_sync::without_reentry("the rendered services", || {
            let mut texts = self.0.lock().ignore_poison();
            let cluster = mirror.last();
            texts.advance(cluster.clone());
            read(&cluster, &mut texts)
        })
    }
}

impl Texts {
    pub(crate) fn of(&mut self, info: &ServiceInfo) -> &str {
        let entry = self.by_name.entry(info.name.to_string());
        entry.or_insert_with(|| render(&self.cluster, info).to_string())
    }

    fn advance(&mut self, now: Arc<Cluster>) {
        let before = std::mem::replace(&mut self.cluster, now.clone());
        for name in outdated_services(&before, &now) {
            self.by_name.remove(name);
        }
    }
}

/// The services that have changed, or refer to an object that has. The watches of those may lag behind.
pub(crate) fn outdated_services<'c>(before: &'c Cluster, now: &'c Cluster) -> Vec<&'c str> {
    let mut names = Vec::from_iter(changed(&before.services, &now.services));
    let others: BTreeSet<_> = changed(&before.networks, &now.networks)
        .chain(changed(&before.secrets, &now.secrets))
        .chain(changed(&before.configs, &now.configs))
        .collect();
    if others.is_empty() {
        return names;
    }
    for (name, ServiceInfo { service, .. }) in &now.services {
        let pending = service
            .rollout
            .iter()
            .flat_map(|rollout| &rollout.pending)
            .map(|group| &*group.spec);
        let specs = pending.chain(service.previous.as_deref()).chain([&service.spec]);
        if specs.flat_map(references).any(|other| others.contains(other)) {
            names.push(name);
        }
    }
    names
}

pub(crate) fn changed<'m, V: Clone + PartialEq>(
    before: &'m Map<String, V>,
    now: &'m Map<String, V>,
) -> impl Iterator<Item = &'m str> {
    before.diff(now).map(|(name, ..)| name.as_str())
}

fn references(spec: &ServiceSpec) -> impl Iterator<Item = &str> {
    let files = spec.run().secrets.iter().chain(&spec.run().configs);
    spec.networks
        .iter()
        .map(Name::as_str)
        .chain(files.map(|file| file.source.as_str()))
}
