//! `stack deploy --only`: narrows a deployment to some services of its files.

use std::collections::BTreeSet;

use clap::Args;
use model::{ApiError, Code};
use netd_compose::Conversion;
use serde_json::Value;

use super::bodies::name_of;

#[derive(Debug, Args)]
pub(super) struct Selection {
    /// Deploy only this service of the files, and leave the others as they are; may be repeated.
    #[arg(long, value_name = "SERVICE", conflicts_with = "prune")]
    pub(super) only: Vec<String>,
}

/// The services of a deployment, by their keys in the file and their names in the cluster.
#[derive(Default)]
pub(super) struct Selected {
    /// Empty if the whole file is deployed.
    pub(super) keys: Vec<String>,
    names: BTreeSet<String>,
}

impl Selection {
    /// Looks the services up in the files. Each may be given by its key, or by its name in the cluster.
    pub(super) fn resolve(&self, stack: &str, wanted: &Conversion) -> Result<Selected, ApiError> {
        let prefix = format!("{stack}_");
        let mut services = Vec::new();
        for name in wanted.requests.services.iter().map(name_of) {
            let of_project = wanted.origin.as_ref().and_then(|origin| origin.keys.get(name));
            let key = of_project.map(String::as_str).or(name.strip_prefix(&prefix));
            services.push((key.unwrap_or(name), name));
        }

        let mut selected = Selected::default();
        for given in &self.only {
            let by_key = services.iter().find(|(key, _)| key.eq_ignore_ascii_case(given));
            let Some(&(key, name)) = by_key.or(services.iter().find(|(_, name)| name.eq_ignore_ascii_case(given)))
            else {
                let keys = Vec::from_iter(services.iter().map(|(key, _)| *key)).join(", ");
                let message = format!("--only: the files have no service {given:?}");
                return Err(ApiError::new(Code::NotFound, message, format!("name one of {keys}")));
            };
            selected.keys.push(key.to_owned());
            selected.names.insert(name.to_owned());
        }
        Ok(selected)
    }
}

impl Selected {
    pub(super) fn is_whole_file(&self) -> bool {
        self.names.is_empty()
    }

    pub(super) fn has_key(&self, key: &str) -> bool {
        self.is_whole_file() || self.keys.iter().any(|own| own == key)
    }

    pub(super) fn has_name(&self, name: &str) -> bool {
        self.is_whole_file() || self.names.contains(name)
    }

    pub(super) fn has_body(&self, body: &Value) -> bool {
        self.has_name(name_of(body))
    }
}
