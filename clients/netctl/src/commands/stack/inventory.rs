//! A snapshot of the cluster's services, networks, secrets and configs, from which `stack deploy` and `rm`
//! work.

use std::collections::BTreeMap;

use model::{
    ApiError, Name,
    api::{FileKind, FileView, NetworkInfo, ServiceInfo},
};
use netd_client::Client;
use netd_compose::STACK_LABEL;

/// Returns the stack that an object with these labels belongs to.
pub(super) fn stack_of(labels: &BTreeMap<String, String>) -> Option<&str> {
    labels.get(STACK_LABEL).map(String::as_str)
}

pub(super) struct Inventory {
    pub(super) services: Vec<ServiceInfo>,
    pub(super) networks: Vec<NetworkInfo>,
    /// Secrets and configs.
    pub(super) files: Vec<(FileKind, FileView)>,
}

impl Inventory {
    pub(super) async fn read(netd: &Client) -> Result<Self, ApiError> {
        let mut files = Vec::new();
        for kind in [FileKind::Secret, FileKind::Config] {
            let listed: Vec<FileView> = netd.get(&format!("/v1/{kind}s")).await?;
            files.extend(listed.into_iter().map(|file| (kind, file)));
        }
        Ok(Inventory {
            services: netd.get("/v1/services").await?,
            networks: netd.get("/v1/networks").await?,
            files,
        })
    }

    /// Keeps only the objects of `stack`.
    pub(super) fn only(mut self, stack: &str) -> Self {
        self.services
            .retain(|info| stack_of(&info.service.spec.labels) == Some(stack));
        self.networks.retain(|network| stack_of(&network.labels) == Some(stack));
        self.files.retain(|(_, file)| stack_of(&file.labels) == Some(stack));
        self
    }

    pub(super) fn is_empty(&self) -> bool {
        self.services.is_empty() && self.networks.is_empty() && self.files.is_empty()
    }

    pub(super) fn service(&self, name: &Name) -> Option<&ServiceInfo> {
        self.services.iter().find(|service| service.name == *name)
    }

    /// Returns the existing service that `body`, a spec in Swarm's JSON, would update.
    pub(super) fn deployed(&self, body: &serde_json::Value) -> Option<&ServiceInfo> {
        self.service(&body["Name"].as_str()?.parse().ok()?)
    }
}
