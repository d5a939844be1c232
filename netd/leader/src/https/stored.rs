//! Reads what the Raft log holds about HTTPS.
//!
//! The routes are part of the services' specifications. Certificates that users supply are ordinary secrets. The
//! ACME account and the ordered certificates are secrets of the managers, whose names begin with `https.`.

use std::{collections::BTreeMap, sync::Arc};

use cluster::{
    files::Files,
    state::{Secret, State},
};
use model::{
    ApiError, EndpointId, Intent,
    api::{FileKind, TaskFiles},
};
use netd_https::{Bundle, OrderRecord, Routes, Secrets, proxy};
use netd_manager::Manager;

/// A snapshot of the log's HTTPS data. It is a copy, so that parsing certificates does not block the log.
pub struct Stored {
    pub intent: Arc<Intent>,
    /// The users' secrets and configs.
    pub(super) files: Files,
    /// The managers' secrets that concern HTTPS.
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
    /// Takes a snapshot of this manager's log.
    pub fn read(manager: &Manager) -> Stored {
        manager.store.with(Stored::of)
    }

    /// Takes a snapshot of `state`.
    pub fn of(state: &State) -> Stored {
        let https_secrets = state.secrets().iter().filter(|(name, _)| name.starts_with("https."));
        Stored {
            intent: state.intent(),
            files: state.files().clone(),
            secrets: https_secrets
                .map(|(name, secret)| (name.clone(), secret.clone()))
                .collect(),
        }
    }

    /// Returns all public names with their services and certificates.
    pub fn routes(&self) -> Routes {
        Routes::read(&self.intent, self)
    }

    /// Returns the order record of each name, including names that no longer have a route.
    pub(super) fn records(&self) -> impl Iterator<Item = (&str, OrderRecord)> {
        self.secrets.iter().filter_map(|(key, json)| {
            Some((
                key.strip_prefix(OrderRecord::SECRET_PREFIX)?,
                OrderRecord::decode(&json.0),
            ))
        })
    }

    /// Replaces the placeholder secret in the `files` of a proxy task with the current configuration and
    /// certificates. Leaves the files of any other task unchanged.
    pub fn insert_bundle(manager: &Manager, task: &EndpointId, files: &mut TaskFiles) -> Result<(), ApiError> {
        let Some((_, slot)) = task.slot().filter(|(service, _)| *service == proxy::name()) else {
            return Ok(());
        };

        let stored = Stored::read(manager);
        let file = files.files.iter_mut().find(|file| file.path == proxy::BUNDLE_PATH);
        if let Some((service, file)) = proxy::find(&stored.intent).zip(file) {
            let (spec, _) = service.template(slot);
            file.data.0 = Bundle::new(&stored.intent, &stored.routes(), &spec.networks)?.tar;
        }
        Ok(())
    }
}
