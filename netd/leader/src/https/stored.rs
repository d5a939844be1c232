//! What a manager's log holds about HTTPS.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use cluster::{
    files::Files,
    state::{Command, Secret},
};
use model::{
    ApiError, EndpointId, Intent,
    api::{FileKind, TaskFiles},
};
use netd_https::{Bundle, OrderRecord, Routes, Secrets, proxy};
use netd_manager::Manager;

/// Seconds since 1970.
pub fn now() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

/// A copy, so that reading certificates does not hold up the log.
pub struct Stored {
    pub intent: Arc<Intent>,
    pub(super) files: Files,
    secrets: BTreeMap<String, Secret>,
}

impl Secrets for Stored {
    fn of_managers(&self, name: &str) -> Option<&[u8]> {
        Some(&self.secrets.get(name)?.0)
    }

    fn of_users(&self, name: &str) -> Option<&[u8]> {
        Some(&self.files.of(FileKind::Secret).get(name)?.spec.data.0)
    }
}

impl Stored {
    pub fn read(m: &Manager) -> Stored {
        m.store.with(|state| {
            let own = state.secrets().iter().filter(|(name, _)| name.starts_with("https."));
            Stored {
                intent: state.intent(),
                files: state.files().clone(),
                secrets: own.map(|(name, secret)| (name.clone(), secret.clone())).collect(),
            }
        })
    }

    pub fn routes(&self) -> Routes {
        Routes::read(&self.intent, self)
    }

    /// With those of names that have no route any more.
    pub(super) fn records(&self) -> impl Iterator<Item = (&str, OrderRecord)> {
        self.secrets
            .iter()
            .filter_map(|(key, json)| Some((key.strip_prefix(OrderRecord::SECRET)?, OrderRecord::decode(&json.0))))
    }

    /// Gives a task of the proxy the newest routes and certificates, in the place of its secret.
    pub fn insert_bundle(m: &Manager, task: &EndpointId, files: &mut TaskFiles) -> Result<(), ApiError> {
        let Some((_, slot)) = task.slot().filter(|(service, _)| *service == proxy::name()) else {
            return Ok(());
        };
        let stored = Stored::read(m);
        let file = files.files.iter_mut().find(|file| file.path == proxy::BUNDLE);
        if let Some((service, file)) = proxy::find(&stored.intent).zip(file) {
            file.data.0 = Bundle::new(&stored.intent, &stored.routes(), &service.template(slot).0.networks)?.tar;
        }
        Ok(())
    }
}

/// Writes to this manager's own log only, so a deposed leader overwrites nothing. `None` removes the secret.
pub(super) async fn write_secret(m: &Manager, name: String, content: Option<Vec<u8>>) -> Result<(), ApiError> {
    m.propose_here(
        rand::random(),
        Command::SetSecrets([(name, content.map(Secret))].into()),
    )
    .await?;
    Ok(())
}
