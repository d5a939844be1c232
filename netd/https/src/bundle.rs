//! The files of one task of the proxy.

use std::{collections::BTreeMap, io};

use model::{ApiError, Intent, Name};

use crate::{Route, Routes, caddy, proxy::CONFIG};

pub struct Bundle {
    /// Caddy's configuration and each certificate. Equal inputs give equal bytes.
    pub tar: Vec<u8>,
    /// Of the intent that it is made from.
    pub revision: u64,
    thumbprint: Option<String>,
    /// The routes whose services the task reaches.
    reached: BTreeMap<String, Route>,
}

impl Bundle {
    /// For a task on these `networks`.
    pub fn new(intent: &Intent, routes: &Routes, networks: &[Name]) -> Result<Bundle, ApiError> {
        let config = caddy::config(intent, routes, networks).to_string();
        let certificates = routes
            .by_name
            .iter()
            .filter_map(|(name, route)| Some((caddy::file_of(name), &route.certificate.as_ref()?.pem)));
        let tar = pack(certificates.chain([(CONFIG.to_owned(), &config)]));
        let mut reached = routes.by_name.clone();
        reached.retain(|_, route| caddy::way(intent, route, networks).is_some());
        Ok(Bundle {
            tar: tar.map_err(|e| ApiError::internal("packing the files of the proxy", e))?,
            revision: intent.revision,
            thumbprint: routes.account.as_ref().map(|key| key.thumbprint.clone()),
            reached,
        })
    }

    pub fn answers_challenges(&self, routes: &Routes) -> bool {
        self.thumbprint.as_ref() == routes.account.as_ref().map(|key| &key.thumbprint)
    }

    pub fn serves(&self, name: &str, route: &Route) -> bool {
        self.reached.get(name).is_some_and(|own| {
            (&own.service, own.spec.port, &own.certificate) == (&route.service, route.spec.port, &route.certificate)
        })
    }
}

fn pack<'a>(files: impl Iterator<Item = (String, &'a String)>) -> io::Result<Vec<u8>> {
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
