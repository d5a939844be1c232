//! Caches the contents of configs, which Docker's responses include but netd's watch leaves out.
//!
//! A config's content never changes, so each is fetched once.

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
    /// Returns the content of `config`. Fails with 404 if it has been removed, or replaced by one of the same name.
    pub(crate) async fn get(&self, netd: &Client, mirror: &Mirror, config: &FileInfo) -> Result<Arc<Payload>> {
        let key = (config.name.clone(), config.meta.id.clone());
        if let Some(data) = self.0.lock().ignore_poison().get(&key) {
            return Ok(data.clone());
        }

        let view = file::read(netd, FileKind::Config, &config.name).await?;
        let data = match view.data {
            Some(data) if view.meta.id == config.meta.id => Arc::new(data),
            _ => return Err(Error::not_found("config", &config.name)),
        };

        // Each insertion also evicts the configs that no longer exist.
        let cluster = mirror.last();
        let mut cache = self.0.lock().ignore_poison();
        cache.retain(|(name, id), _| cluster.configs.get(name).is_some_and(|config| config.meta.id == *id));
        cache.insert(key, data.clone());
        Ok(data)
    }
}
