//! Converts the output of `docker compose config --format json`. Compose has done all the reading and merging.
//!
//! Each module first rewrites its keys into those of a stack file, for [`requests::build`]. Its `complete` then
//! adds the fields that Swarm's API has and stack files lack.

mod container;
mod dependencies;
mod deploy;
mod devices;
mod dialect;
mod files;
mod hooks;
mod joins;
mod mounts;
mod networks;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use serde_json::Value;

pub use self::dependencies::{Condition, Dependency};
pub use self::{dialect::Dialect, hooks::Hook};
use crate::error::{Error, Result, refuse};
use crate::interpolation::Variables;
use crate::namespace::{Namespace, service_name};
use crate::requests::{self, Requests};
use crate::tree::{entries, entries_mut, is_empty, text};
use crate::{image, paths, port_addresses, schema, yaml};

/// A Compose project with the keys that netd follows.
pub struct Project {
    document: Value,
    dialect: Dialect,
    /// The paths of the keys that were removed because netd ignores them.
    without_effect: Vec<String>,
}

/// What it takes to deploy a project as a stack. Services go by their names in the cluster.
#[derive(Default)]
pub struct Conversion {
    /// Each service comes after those that it depends on.
    pub requests: Requests,
    pub dependencies: Vec<Dependency>,
    /// The steps of `pre_start`, by service.
    pub hooks: BTreeMap<String, Vec<Hook>>,
    /// `None` for a stack file.
    pub origin: Option<Origin>,
    /// Keys without effect, and those whose effect differs on a cluster.
    pub notes: Vec<String>,
}

/// How Compose itself knows a project.
pub struct Origin {
    pub project: String,
    /// Absolute.
    pub folder: PathBuf,
    /// The key of each service, by its name in the cluster.
    pub keys: BTreeMap<String, String>,
}

impl Project {
    /// Returns standard input as UTF-8.
    pub fn read_stdin() -> Result<String> {
        let bytes = paths::read_from(std::io::stdin(), Path::new("standard input"))?;
        yaml::decode(&bytes, "standard input")
    }

    /// Parses and checks the output of `docker compose config --format json`.
    pub fn parse(json: &str) -> Result<Project> {
        let not_compose_output =
            |e: Error| e.context("this is not the output of `docker compose config --format json`");
        // Compose doubles each dollar sign of the finished text, so that its output is a valid input.
        let document = serde_json::from_str(&json.replace("$$", "$"));
        let mut document = document.map_err(|e| not_compose_output(Error::new(e.to_string())))?;

        let without_effect = schema::check_project(&mut document).map_err(not_compose_output)?;
        if is_empty(&document["services"]) {
            refuse!("the project has no services; if all have profiles, choose one with --profile");
        }
        Ok(Project {
            dialect: Dialect::guess(&document),
            document,
            without_effect,
        })
    }

    /// Replaces the guessed [`Dialect`]. `probe` is the output of the same Compose for [`Dialect::probe`].
    pub fn learn_dialect(&mut self, probe: &Project) {
        self.dialect = Dialect::of_probe(&probe.document);
    }

    pub fn name(&self) -> &str {
        text(&self.document["name"])
    }

    /// Maps each image that the project builds, in its normalized spelling, to the first service that builds it.
    ///
    /// Build only that service. Compose labels an image with its service, so another would give another image.
    pub fn built_images(&self) -> BTreeMap<String, &str> {
        let mut images = BTreeMap::new();
        for (key, service) in entries(&self.document["services"]).filter(|(_, service)| !service["build"].is_null()) {
            // The conversion refuses an invalid name.
            if let Ok(name) = image::normalize(text(&service["image"])) {
                images.entry(name).or_insert(key.as_str());
            }
        }
        images
    }

    /// The services whose `build` lists several platforms.
    pub fn multi_platform_builds(&self) -> Vec<&str> {
        entries(&self.document["services"])
            .filter(|(_, service)| {
                service["build"]["platforms"]
                    .as_array()
                    .is_some_and(|all| all.len() > 1)
            })
            .map(|(key, _)| key.as_str())
            .collect()
    }

    /// Gives each service with `build` and without `image` the name under which Compose builds it.
    pub fn name_built_images(&mut self) {
        let project = self.name().to_owned();
        for (key, service) in entries_mut(&mut self.document, "services") {
            if !service["build"].is_null() && text(&service["image"]).is_empty() {
                service["image"] = format!("{project}-{key}").to_lowercase().into();
            }
        }
    }

    /// The variables that hold secrets and configs. Compose does not print their values.
    pub fn needed_variables(&self) -> BTreeSet<&str> {
        let files = entries(&self.document["secrets"]).chain(entries(&self.document["configs"]));
        files.filter_map(|(_, file)| file["environment"].as_str()).collect()
    }

    /// Returns the environment of the service with this key.
    pub fn environment(&self, service: &str) -> Variables {
        let variables = entries(&self.document["services"][service]["environment"]);
        variables
            .map(|(name, value)| (name.clone(), text(value).to_owned()))
            .collect()
    }

    /// Converts the project for a deployment under the name `stack`.
    ///
    /// This reads the files of secrets, configs and seccomp profiles. `folder` is the project's absolute
    /// directory.
    pub fn convert(&self, stack: &str, folder: &Path, variables: &Variables) -> Result<Conversion> {
        let mut document = self.document.clone();
        let mut notes = Vec::from_iter(self.without_effect.iter().map(|key| format!("{key} has no effect")));

        self.apply_stack_name(&mut document, stack);
        joins::rewrite(&mut document)?;
        let dependencies = dependencies::collect(&document)?;
        let order = dependencies::deployment_order(&document, &dependencies)?;

        files::rewrite(&mut document, variables)?;
        networks::rewrite(&mut document, &mut notes)?;
        networks::replace_dots(&mut document, stack, &mut notes)?;
        mounts::rewrite(&mut document, &order, self.dialect, &mut notes)?;

        let mut hooks = BTreeMap::new();
        for (key, service) in entries_mut(&mut document, "services") {
            let must_end = |dependency: &Dependency| {
                service["name"] == dependency.on && dependency.condition == Condition::Completed
            };
            let is_job = dependencies.iter().any(must_end);
            let name = service_name(stack, key);
            if devices::remove_empty_requests(service, self.dialect) {
                notes.push(format!("services.{key}: a request with count: 0 gets no GPU"));
            }
            let steps = rewrite_service(stack, key, service, is_job, &mut notes)
                .map_err(|e| e.context(format!("service {key}")))?;
            hooks.insert(name, steps);
        }
        port_addresses::move_to_labels(&mut document, &mut notes);

        let namespace = Namespace {
            stack,
            document: &document,
        };
        let requests = complete_requests(namespace, &order, folder)?;
        let origin = Origin {
            project: self.name().to_owned(),
            folder: folder.to_owned(),
            keys: order
                .iter()
                .map(|key| (service_name(stack, key), key.clone()))
                .collect(),
        };

        notes.sort();
        notes.dedup();
        Ok(Conversion {
            requests,
            dependencies,
            hooks,
            origin: Some(origin),
            notes,
        })
    }

    /// Replaces the project's name with the stack's, in the names that Compose has derived from it.
    fn apply_stack_name(&self, document: &mut Value, stack: &str) {
        for section in ["networks", "volumes", "secrets", "configs"] {
            for (key, object) in entries_mut(document, section) {
                if object["external"] != true && object["name"] == format!("{}_{key}", self.name()) {
                    object["name"] = format!("{stack}_{key}").into();
                }
            }
        }
        for (key, service) in entries_mut(document, "services") {
            service["name"] = service_name(stack, key).into();
        }
    }
}

/// Rewrites the keys that concern one service alone, and returns its `pre_start` steps.
fn rewrite_service(
    stack: &str,
    key: &str,
    service: &mut Value,
    is_job: bool,
    notes: &mut Vec<String>,
) -> Result<Vec<Hook>> {
    deploy::rewrite(key, service, is_job, notes)?;
    container::rewrite(key, service)?;
    devices::rewrite(service)?;
    hooks::collect(stack, key, service)
}

/// Builds the requests as for a stack file, adds the fields that only Compose has, and sorts the services by
/// `order`.
fn complete_requests(namespace: Namespace, order: &[String], folder: &Path) -> Result<Requests> {
    let mut requests = requests::build(namespace)?;
    networks::complete(namespace, &mut requests.networks);
    requests
        .secrets
        .iter_mut()
        .chain(&mut requests.configs)
        .for_each(files::complete);

    let mut bodies = BTreeMap::new();
    for ((key, service), mut body) in entries(&namespace.document["services"]).zip(requests.services) {
        hooks::complete(service, &mut body);
        mounts::complete_labels(service, &mut body["Labels"]);
        let spec = &mut body["TaskTemplate"]["ContainerSpec"];
        mounts::complete(service, spec);
        container::complete(service, spec, folder).map_err(|e| e.context(format!("service {key}")))?;
        bodies.insert(key, body);
    }

    requests.services = order.iter().filter_map(|key| bodies.remove(key)).collect();
    Ok(requests)
}
