//! Packs the files that one task of the HTTPS proxy needs into a tar archive.
//!
//! A manager delivers the archive to the task as a secret. A [`Bundle`] also remembers what it contains, so
//! that the leader can tell whether the task is up to date.

use std::{collections::BTreeMap, io};

use model::{ApiError, Intent, Name};

use crate::{Route, Routes, caddy, proxy::CONFIG_FILE};

/// The files of one proxy task.
pub struct Bundle {
    /// Caddy's configuration and each certificate. Equal inputs give equal bytes.
    pub tar: Vec<u8>,
    /// The revision of the cluster's desired state that the files were made from.
    pub revision: u64,
    /// The thumbprint of the ACME account key, with which the task answers challenges.
    thumbprint: Option<String>,
    /// The routes whose services share a network with the task, by host name.
    reachable_routes: BTreeMap<String, Route>,
}

impl Bundle {
    /// Builds the files for a task that is attached to `networks`.
    pub fn new(intent: &Intent, routes: &Routes, networks: &[Name]) -> Result<Bundle, ApiError> {
        let config = caddy::config(intent, routes, networks).to_string();
        let certificates = routes
            .by_name
            .iter()
            .filter_map(|(name, route)| Some((caddy::certificate_file_name(name), &route.certificate.as_ref()?.pem)));
        let tar = pack_tar(certificates.chain([(CONFIG_FILE.to_owned(), &config)]));

        let mut reachable_routes = routes.by_name.clone();
        reachable_routes.retain(|_, route| caddy::service_and_shared_networks(intent, route, networks).is_some());

        Ok(Bundle {
            tar: tar.map_err(|e| ApiError::internal("packing the files of the proxy", e))?,
            revision: intent.revision,
            thumbprint: routes.account.as_ref().map(|key| key.thumbprint.clone()),
            reachable_routes,
        })
    }

    /// Whether a task with these files answers ACME challenges for the current account.
    pub fn answers_challenges(&self, routes: &Routes) -> bool {
        self.thumbprint.as_ref() == routes.account.as_ref().map(|key| &key.thumbprint)
    }

    /// Whether a task with these files serves `name` with the service, port and certificate of `route`.
    pub fn serves(&self, name: &str, route: &Route) -> bool {
        self.reachable_routes.get(name).is_some_and(|packed| {
            packed.service == route.service
                && packed.spec.port == route.spec.port
                && packed.certificate == route.certificate
        })
    }
}

fn pack_tar<'a>(files: impl Iterator<Item = (String, &'a String)>) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(Vec::new());
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        archive.append_data(&mut header, name, text.as_bytes())?;
    }
    archive.into_inner()
}
