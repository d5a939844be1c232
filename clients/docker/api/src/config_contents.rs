//! The contents of configs, which netd's watch leaves out. They never change, so each is fetched once.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use model::api::{FileInfo, FileKind, Payload};
use netd_client::Client;
use netd_swarm::{Error, Result, file};
use netd_util::IgnorePoison;

use crate::mirror::Mirror;

/// A config's name and id.
type Key = (String, String);

/// Holds at most the 32 MiB that netd allows for all configs.
#[derive(Clone, Default)]
pub(crate) struct ConfigContents(Arc<Mutex<BTreeMap<Key, Arc<Payload>>>>);

impl ConfigContents {
    pub(crate) async fn get(&self, netd: &Client, mirror: &Mirror, config: &FileInfo) -> Result<Arc<Payload>> {
        let known = || self.0.lock().ignore_poison();
        let key = (config.name.clone(), config.meta.id.clone());
        if let Some(data) = known().get(&key) {
            return Ok(data.clone());
        }
        let view = file::read(netd, FileKind::Config, &config.name).await?;
        let data = view.data.filter(|_| view.meta.id == config.meta.id);
        let data = Arc::new(data.ok_or_else(|| Error::not_found("config", &config.name))?);
        let (cluster, mut known) = (mirror.last(), known());
        known.retain(|(name, id), _| cluster.configs.get(name).is_some_and(|config| config.meta.id == *id));
        known.insert(key, data.clone());
        Ok(data)
    }
}
