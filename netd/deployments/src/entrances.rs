//! Finds the changes that would open a new *entrance* to files which the service is giving up.
//!
//! An entrance is a published port, an HTTPS route or an alias. A new one leads to the service's present tasks at once,
//! although its clients expect the new files. Until those tasks are replaced, they would acknowledge writes that their
//! successors lack.

use std::{fmt, path::Path};

use model::{
    ApiError, Code, Name, ServiceSpec,
    data_sharing::source_of,
    https::{RouteKey, routes_of},
    replica_files::RecordedFiles,
    spec::Mode,
    task_data::{mount_at, normalize_target},
};

use crate::{
    aliases::{aliases_on, has_alias},
    files::{written_directories, written_mounts},
    guards::ports::{Place, places_beyond},
};

#[derive(Debug)]
enum Entrance {
    Port(Place),
    Route(RouteKey),
    Alias { alias: String, network: Name },
}

impl fmt::Display for Entrance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Entrance::Port(place) => write!(f, "port {place}"),
            Entrance::Route(key) => write!(f, "route {key}"),
            Entrance::Alias { alias, network } => write!(f, "alias {alias} on the network {network}"),
        }
    }
}

/// A task that a service has now.
#[derive(Debug)]
pub struct PresentTask<'a> {
    /// The specification that it runs.
    pub spec: &'a ServiceSpec,
    /// The record of its replica's files. The unnamed volumes that netd keeps for the task are in no specification.
    pub files: &'a [RecordedFiles],
}

impl PresentTask<'_> {
    /// Returns a volume or directory to which the task writes, and which `next` lacks.
    fn find_source_given_up(&self, next: &ServiceSpec) -> Option<String> {
        let kept = self.files.iter().filter(|files| files.kept_for.is_some());
        let covered = kept.filter(|kept| {
            let is_in_use = mount_at(&self.spec.run().mounts, &kept.target).is_none_or(|mount| mount.source.is_empty());
            is_in_use && written_mounts(next).any(|mount| normalize_target(&mount.target) == kept.target)
        });

        let mut sources = written_directories(self.spec);
        sources.extend(covered.map(|kept| kept.source.clone()));
        sources.into_iter().find(|source| !is_still_mounted(next, source))
    }
}

/// A new entrance that would lead to a task on files which the service gives up.
#[derive(Debug)]
pub struct EarlyEntrance {
    entrance: Entrance,
    /// The volume or directory to which that task writes.
    source: String,
    /// The host name of the task's node, if that is unreachable.
    dead_node: Option<String>,
}

impl EarlyEntrance {
    /// Checks the change of a service from `current` to `next`.
    ///
    /// `on_dead_node` are files that `next` replaces, and to which a task on an unreachable node may still write.
    pub fn find<'a>(
        current: &ServiceSpec,
        next: &ServiceSpec,
        tasks: impl IntoIterator<Item = PresentTask<'a>>,
        on_dead_node: Option<&RecordedFiles>,
    ) -> Option<Self> {
        if next.mode != Mode::Global && next.replicas == 0 {
            return None;
        }

        let entrance = find_new_entrance(current, next)?;
        let (source, dead_node) = match on_dead_node {
            Some(files) => (files.source.clone(), Some(files.hostname.clone())),
            None => (
                tasks.into_iter().find_map(|task| task.find_source_given_up(next))?,
                None,
            ),
        };
        Some(EarlyEntrance {
            entrance,
            source,
            dead_node,
        })
    }

    pub fn to_refusal(&self, service: &Name, current: &ServiceSpec) -> ApiError {
        let entrance = &self.entrance;
        let message = format!(
            "{service} cannot get the {entrance} yet: it would lead to {}",
            self.describe_tasks()
        );

        let mut hint = format!("change the mounts first, and add the {entrance} once the tasks are replaced");
        if let Some(node) = &self.dead_node {
            // Scaling would stop no task on that node.
            hint = format!("bring {node} back, then {hint}");
        } else if current.mode != Mode::Global {
            hint.push_str(&format!(
                "\nor stop the tasks first, with `netctl service scale {service}=0`"
            ));
        }
        ApiError::new(Code::Conflict, message, hint)
            .because("early_entrance")
            .about("service", service)
    }

    fn describe_tasks(&self) -> String {
        let tasks = match &self.dead_node {
            Some(node) => format!("a task on the unreachable node {node}"),
            None => "tasks".to_owned(),
        };
        format!(
            "{tasks} that may still write to {}, which the service gives up",
            self.source
        )
    }
}

/// Whether `next` still mounts `source`, if only to read it, or writes to a directory above it.
fn is_still_mounted(next: &ServiceSpec, source: &str) -> bool {
    let is_mounted = next
        .run()
        .mounts
        .iter()
        .any(|mount| Path::new(&source_of(mount)) == Path::new(source));
    let parents = written_directories(next);
    is_mounted || parents.iter().any(|parent| Path::new(source).starts_with(parent))
}

fn find_new_entrance(current: &ServiceSpec, next: &ServiceSpec) -> Option<Entrance> {
    let port = places_beyond(next, current).into_iter().next().map(Entrance::Port);
    port.or_else(|| find_new_route(current, next).map(Entrance::Route))
        .or_else(|| find_new_alias(current, next))
}

/// A route below one that the service has already brings it no new clients.
fn find_new_route(current: &ServiceSpec, next: &ServiceSpec) -> Option<RouteKey> {
    // A route without a port only redirects, and so leads to no task.
    let served = |spec| {
        let routes = routes_of(spec).into_iter();
        routes.filter_map(|(key, route)| route.port.map(|_| key))
    };
    let held = Vec::from_iter(served(current));
    served(next).find(|key| {
        !held
            .iter()
            .any(|wider| wider == key || wider.covers(&key.name, &key.path))
    })
}

/// A network that the service is only now joining counts too, since a task joins it even if a rule holds its update.
fn find_new_alias(current: &ServiceSpec, next: &ServiceSpec) -> Option<Entrance> {
    next.networks.iter().find_map(|network| {
        let alias = aliases_on(next, network).find(|alias| !has_alias(current, network, alias))?;
        Some(Entrance::Alias {
            alias: alias.clone(),
            network: network.clone(),
        })
    })
}
