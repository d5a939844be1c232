//! Packs the files that one task of the HTTPS proxy needs into a tar archive.
//!
//! A manager delivers the archive to the task as a secret. A [`Bundle`] also remembers what it contains, so
//! that the leader can tell whether the task is up to date.
//!
//! So a new certificate changes no specification. The task unpacks the archive into a tmpfs. After a change, the leader
//! has netd-run rewrite the secret before the reload, so a task that restarts without a leader has the newest files.

use std::collections::BTreeMap;

use model::{ApiError, Intent, Name, https::RouteKey, spec::HttpsRouteSpec};

use crate::{Certificate, Routes, archive::pack_tar, caddy, proxy::CONFIG_FILE};

/// The files of one proxy task.
pub struct Bundle {
    /// Caddy's configuration and each certificate. Equal inputs give equal bytes.
    pub tar: Vec<u8>,
    /// The revision of the cluster's desired state that the files were made from.
    pub revision: u64,
    /// The thumbprint of the ACME account key, with which the task answers challenges.
    thumbprint: Option<String>,
    /// The routes that the task can serve, each with its service.
    routes: BTreeMap<RouteKey, (Name, HttpsRouteSpec)>,
    /// The certificate of each host name, if it has one yet.
    certificates: BTreeMap<String, Option<Certificate>>,
}

impl Bundle {
    /// Builds the files for a task that is attached to `networks`.
    pub fn new(intent: &Intent, routes: &Routes, networks: &[Name]) -> Result<Bundle, ApiError> {
        let config = caddy::config(intent, routes, networks).to_string();
        let placeholder = routes.placeholder.as_ref();
        let mut files = vec![(CONFIG_FILE.to_owned(), &config)];
        files.extend(placeholder.map(|pem| (caddy::PLACEHOLDER_FILE.to_owned(), pem)));

        let mut certificates = BTreeMap::new();
        for (name, site) in &routes.by_name {
            let pem = site.certificate.as_ref().map(|certificate| &certificate.pem);
            files.extend(pem.or(placeholder).map(|pem| (caddy::certificate_file_name(name), pem)));
            certificates.insert(name.clone(), site.certificate.clone());
        }

        let servable_routes = routes
            .by_key
            .iter()
            .filter(|(_, route)| caddy::is_servable(intent, route, networks))
            .map(|(key, route)| (key.clone(), (route.service.clone(), route.spec.clone())));

        Ok(Bundle {
            tar: pack_tar(files).map_err(|e| ApiError::internal("packing the files of the proxy", e))?,
            revision: intent.revision,
            thumbprint: routes.account.as_ref().map(|key| key.thumbprint.clone()),
            routes: servable_routes.collect(),
            certificates,
        })
    }

    /// Whether a task with these files answers ACME challenges for the current account.
    pub fn answers_challenges(&self, routes: &Routes) -> bool {
        self.thumbprint.as_ref() == routes.account.as_ref().map(|key| &key.thumbprint)
    }

    /// Whether a task with these files completes a handshake for `name`, be it with the placeholder certificate.
    pub fn knows_name(&self, name: &str) -> bool {
        self.certificates.contains_key(name)
    }

    /// Whether a task with these files serves `key` with the service, options and certificate that `routes` has for it.
    pub fn serves(&self, key: &RouteKey, routes: &Routes) -> bool {
        let (Some((service, spec)), Some(route)) = (self.routes.get(key), routes.by_key.get(key)) else {
            return false;
        };
        let certificate = routes.by_name.get(&key.name).map(|site| &site.certificate);
        *service == route.service && *spec == route.spec && self.certificates.get(&key.name) == certificate
    }
}
