//! Decides which DNS names an endpoint's gossip row may announce.
//!
//! Only the rows of *confined* workers, which the cluster does not trust, are restricted. Such a worker must not
//! attract the traffic of another service or of an outside domain. A task's endpoint may announce the names that
//! follow from its service. Any other endpoint may announce undotted names that no service uses.
//!
//! A task may announce its container's name and short id, and the host name that its service gives it. Services'
//! aliases and tasks' host names are protected on the endpoint's network, and on each network that shares a service
//! with it. A plain container lacks the form `NAME.NETWORK` if the network's name could be a top-level domain. The
//! worker can still hide an alias from a plain container that is on two networks which share no service, and give its
//! own address any service's reverse name.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::OnceLock,
};

use model::{EndpointRow, Intent, Name, NodeId, intent::Service, spec::template::MAX_HOSTNAME};
use netd_gossip::rows::grant::AliasCheck;

use crate::files::TaskContext;

/// Characters of a container's id that Docker shows and resolves.
pub const SHORT_ID: usize = 12;

/// Characters of a service's name in a default host name. With `-` and ten digits, it fits a DNS label of 63.
const MAX_SERVICE_PREFIX: usize = 52;

/// Returns the name of a task's container, `SERVICE.SLOT.RUN`, or `None` if the task is a plain process.
pub fn container_name(task: &TaskContext<'_>) -> Option<String> {
    let run = task.run?;
    Some(format!("{}.{}.{run}", task.service, task.ids()?.slot))
}

/// Returns the host name of a task. A container defaults to `SERVICE-SLOT`, unless its service behaves as in Swarm.
pub fn host_name(task: &TaskContext<'_>) -> Option<String> {
    if task.run.is_none() || task.spec.run().image.is_none() {
        return task.hostname();
    }

    let hostname = match task.hostname() {
        Some(configured) => configured,
        None if task.spec.follows_swarm() => return None,
        None => format!("{:.MAX_SERVICE_PREFIX$}-{}", task.service.as_str(), task.slot),
    };
    Some(sanitize_hostname(&hostname))
}

/// Replaces invalid characters and truncates, exactly as netd-run does with a container's host name.
fn sanitize_hostname(hostname: &str) -> String {
    hostname
        .chars()
        .map(|c| {
            if c.is_ascii_alphanumeric() || "._".contains(c) {
                c
            } else {
                '-'
            }
        })
        .take(MAX_HOSTNAME)
        .collect()
}

/// Why a confined worker may not announce a name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameRefusal {
    #[error("a name with a dot could be one of the outside")]
    Dotted,
    #[error("it belongs to the service {0}")]
    Reserved(Name),
    #[error("the task's service does not give it that name")]
    NotOfTask,
}

/// Checks names against one version of the intent, and caches an index of it. Replace it when services or
/// placements change.
#[derive(Debug, Default)]
pub struct NameCheck {
    /// Only endpoints without a slot need it, so most clusters never build it.
    reserved: OnceLock<ReservedNames>,
}

impl NameCheck {
    /// Returns the names in `row` that `owner` may not announce, each with the reason.
    pub fn refused(&self, intent: &Intent, owner: NodeId, row: &EndpointRow) -> Vec<(String, NameRefusal)> {
        let names = row.extras.aliases.names();
        if names.is_empty() || !intent.is_confined(owner) {
            return Vec::new();
        }

        let task = find_task(intent, owner, row);
        let container = task.as_ref().and_then(container_name);
        let hosts = task.map(host_names).unwrap_or_default();

        let mut refused = Vec::new();
        for name in names {
            if container.as_ref() == Some(name) || is_short_id(name) {
                continue;
            }

            let is_host_name = hosts.contains(name);
            let refusal = match row.slot {
                Some(_) if is_host_name => None,
                Some(_) => Some(NameRefusal::NotOfTask),
                None if name.contains('.') => Some(NameRefusal::Dotted),
                None => {
                    // The worker has chosen this network, where its task's host name may also be another service's.
                    let own_service = if is_host_name {
                        task.map(|task| task.service)
                    } else {
                        None
                    };
                    self.conflicting_service(intent, row, name, own_service)
                        .map(NameRefusal::Reserved)
                }
            };
            if let Some(refusal) = refusal {
                refused.push((name.clone(), refusal));
            }
        }
        refused
    }

    /// Returns a service other than `own_service` to which `name` resolves on the network of `row`.
    fn conflicting_service(
        &self,
        intent: &Intent,
        row: &EndpointRow,
        name: &str,
        own_service: Option<&Name>,
    ) -> Option<Name> {
        let (network, _) = intent.network_by_vni(row.vni)?;
        let reserved = self.reserved.get_or_init(|| ReservedNames::new(intent));
        reserved
            .owners(intent, network, name)
            .into_iter()
            .find(|service| Some(*service) != own_service)
            .cloned()
    }
}

impl AliasCheck for NameCheck {
    fn remove_refused(&self, intent: &Intent, owner: NodeId, row: &mut EndpointRow) {
        for (name, _) in self.refused(intent, owner, row) {
            row.extras.aliases.remove(&name);
        }
    }

    fn clear_cache(&mut self) {
        self.reserved.take();
    }
}

fn is_short_id(name: &str) -> bool {
    name.len() == SHORT_ID && name.bytes().all(|b| b.is_ascii_hexdigit())
}

/// The service and the run in `SERVICE.SLOT.RUN`. No top-level domain has the form of a run's id.
fn parse_container_name(name: &str) -> Option<(Name, &str)> {
    let (service, _) = name.split_once('.')?;
    let (_, run) = name.rsplit_once('.')?;
    let is_run = run.len() == TaskContext::SAMPLE_RUN.len() && run.bytes().all(|b| b.is_ascii_alphanumeric());
    if !is_run {
        return None;
    }
    Some((service.parse().ok()?, run))
}

/// The task behind a row, if the log places it on the row's owner.
fn find_task<'a>(intent: &'a Intent, node: NodeId, row: &'a EndpointRow) -> Option<TaskContext<'a>> {
    let claimed = row.extras.aliases.names();
    let (named_service, run) = claimed.iter().find_map(|name| parse_container_name(name)).unzip();
    let (name, service) = intent
        .services
        .get_key_value(row.service.as_ref().or(named_service.as_ref())?)?;

    let task = |slot| TaskContext {
        intent,
        service: name,
        spec: service.template(slot).0,
        slot,
        node,
        run,
    };
    match row.slot {
        Some(slot) => intent.holds(name, node, slot).then(|| task(slot)),
        // `docker network connect` gives a task's container an endpoint without a slot.
        None => intent
            .slots(name, node)?
            .iter()
            .map(task)
            .find(|task| container_name(task).is_some_and(|name| claimed.contains(&name))),
    }
}

/// Returns the host names that a task may have, in lower case. Includes those of its service's earlier
/// specifications, since a task keeps its name until an update has replaced it.
fn host_names(task: TaskContext<'_>) -> Vec<String> {
    let service = &task.intent.services[task.service];
    let pending = service
        .rollout
        .iter()
        .flat_map(|rollout| &rollout.pending)
        .map(|group| &*group.spec);
    let specs = pending.chain(service.previous.as_deref()).chain([&service.spec]);
    let names = specs.filter_map(|spec| host_name(&TaskContext { spec, ..task }));
    names.map(|name| name.to_ascii_lowercase()).collect()
}

/// Aliases of services and host names of their tasks. A service's own name needs no entry: it wins in every lookup.
#[derive(Debug, Default)]
struct ReservedNames {
    /// For each name, the `(network, service)` pairs that use it.
    names: BTreeMap<String, BTreeSet<(Name, Name)>>,
    /// For each network, the networks that tasks on it may also see.
    visible_networks: BTreeMap<Name, BTreeSet<Name>>,
}

impl ReservedNames {
    fn new(intent: &Intent) -> ReservedNames {
        let mut reserved = ReservedNames::default();
        for (name, service) in &intent.services {
            let hosts = configured_host_names(intent, name, service);
            for network in service.networks() {
                reserved
                    .visible_networks
                    .entry(network.clone())
                    .or_default()
                    .extend(service.networks().cloned());

                let plain = service
                    .spec
                    .aliases
                    .get(network)
                    .into_iter()
                    .flat_map(|all| all.names());
                let literal = service.spec.literal_aliases.get(network).into_iter().flatten();
                for alias in plain.chain(literal).chain(&hosts) {
                    let networks = reserved.names.entry(alias.to_ascii_lowercase()).or_default();
                    networks.insert((network.clone(), name.clone()));
                }
            }
        }
        reserved
    }

    /// The services that a task on `network` may mean by `name`.
    fn owners<'a>(&'a self, intent: &'a Intent, network: &Name, name: &str) -> Vec<&'a Name> {
        let is_visible = |other: &Name| {
            self.visible_networks
                .get(network)
                .is_some_and(|visible| visible.contains(other))
        };
        let listed = self
            .names
            .get(name)
            .into_iter()
            .flatten()
            .filter(|(on, _)| is_visible(on));
        let default =
            service_of_default_host_name(intent, name).filter(|(_, service)| service.networks().any(is_visible));
        listed
            .map(|(_, service)| service)
            .chain(default.map(|(service, _)| service))
            .collect()
    }
}

/// The service whose containers have host names like this one, `SERVICE-SLOT`.
fn service_of_default_host_name<'a>(intent: &'a Intent, name: &str) -> Option<(&'a Name, &'a Service)> {
    let (prefix, _) = name.rsplit_once('-').filter(|(_, slot)| slot.parse::<u32>().is_ok())?;
    let (name, service) = intent.services.get_key_value(&prefix.parse::<Name>().ok()?)?;
    let spec = &service.spec;
    let uses_default = spec.run().image.is_some() && spec.hostname.is_none() && !spec.follows_swarm();
    uses_default.then_some((name, service))
}

/// Returns the host names that a service's `hostname` setting gives its tasks. The setting may be a template.
fn configured_host_names(intent: &Intent, name: &Name, service: &Service) -> BTreeSet<String> {
    let Some(template) = &service.spec.hostname else {
        return BTreeSet::new();
    };
    if !template.contains("{{") {
        return BTreeSet::from([sanitize_hostname(template)]);
    }

    let placed = intent.placements.get(name).into_iter().flatten();
    let tasks = placed.flat_map(|(node, slots)| slots.iter().map(move |slot| (*node, slot)));
    tasks
        .filter_map(|(node, slot)| {
            host_name(&TaskContext {
                intent,
                service: name,
                spec: service.template(slot).0,
                slot,
                node,
                run: Some(TaskContext::SAMPLE_RUN),
            })
        })
        .collect()
}
