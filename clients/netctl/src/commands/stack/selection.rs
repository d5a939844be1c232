//! `stack deploy --only`: narrows a deployment to some services of its files.
//!
//! The other services, their *siblings*, are neither written nor waited for. They still count for the choice of the
//! node that has a project's data, but their own data refuses nothing.

use std::collections::BTreeSet;

use clap::Args;
use model::{ApiError, Code, api::FileKind};
use netd_compose::Conversion;
use netd_util::shell::Word;
use serde_json::Value;

use super::{
    inventory::Inventory,
    plan::{Plan, name_of},
    preview::secrets_of_routes,
};
use crate::CommandResult;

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
    /// Whether the service with this key is selected, for a check that precedes the conversion of the files.
    pub(super) fn has_key(&self, stack: &str, key: &str) -> bool {
        let name = format!("{stack}_{key}");
        self.only.is_empty()
            || self
                .only
                .iter()
                .any(|given| given.eq_ignore_ascii_case(key) || given.eq_ignore_ascii_case(&name))
    }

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

    /// Removes the siblings from `wanted`, with the networks that only they use. Fails if one that a selected service
    /// requires has never been deployed.
    pub(super) fn narrow_requests(&self, cluster: &Inventory, wanted: &mut Conversion) -> CommandResult {
        if self.is_whole_file() {
            return Ok(());
        }
        for dependency in wanted.dependencies.iter().filter(|dependency| dependency.required) {
            let on = &dependency.on;
            let exists = on.parse().is_ok_and(|name| cluster.service(&name).is_some());
            if self.has_name(&dependency.service) && !self.has_name(on) && !exists {
                let message = format!("service {} depends on {on}, which is not deployed", dependency.service);
                return Err(ApiError::new(
                    Code::NotFound,
                    message,
                    format!("add --only {}", Word(&on)),
                ));
            }
        }

        let requests = &mut wanted.requests;
        requests.services.retain(|body| self.has_body(body));
        let attachments = requests
            .services
            .iter()
            .filter_map(|body| body["TaskTemplate"]["Networks"].as_array());
        let used = BTreeSet::from_iter(attachments.flatten().filter_map(|network| network["Target"].as_str()));
        requests.networks.retain(|body| used.contains(name_of(body)));
        requests.external_networks.retain(|name| used.contains(name.as_str()));
        Ok(())
    }

    /// Removes the steps that concern the siblings. Returns notes for the user.
    pub(super) fn narrow_plan(&self, plan: &mut Plan<'_>) -> Vec<String> {
        if self.is_whole_file() {
            return Vec::new();
        }

        let mut secrets = secrets_of_routes(plan);
        let mut configs = BTreeSet::new();
        let mut jobs = BTreeSet::new();
        for planned in &plan.services {
            let spec = planned.spec();
            secrets.extend(spec.run().secrets.iter().map(|file| file.source.clone()));
            configs.extend(spec.run().configs.iter().map(|file| file.source.clone()));
            jobs.extend(
                planned
                    .hooks
                    .iter()
                    .map(|hook| name_of(&hook.job(planned.body)).to_lowercase()),
            );
        }
        plan.files.retain(|(kind, body)| match kind {
            FileKind::Secret => secrets.contains(name_of(body)),
            FileKind::Config => configs.contains(name_of(body)),
        });
        plan.earlier_jobs.retain(|info| jobs.contains(info.name.as_str()));

        // A stricter mode would cut off the siblings, whose labels have their rules.
        let networks = plan.modes.drain(..);
        networks
            .map(|(name, _)| format!("the network {name} keeps its mode of policy until the whole file is deployed"))
            .collect()
    }
}
