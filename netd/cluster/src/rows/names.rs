//! The DNS names that an endpoint's row may announce. docs/reference/security.md has the rules for confined workers.

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::OnceLock,
};

use model::{EndpointRow, Intent, Name, NodeId, intent::Service, spec::template::MAX_HOSTNAME};

use crate::files::TaskContext;

/// Characters of a container's id that Docker shows and resolves.
pub const SHORT_ID: usize = 12;

/// `None` for a process.
pub fn container_name(task: &TaskContext<'_>) -> Option<String> {
    let run = task.run?;
    Some(format!("{}.{}.{run}", task.service, task.ids()?.slot))
}

pub fn host_name(task: &TaskContext<'_>) -> Option<String> {
    if task.run.is_none() || task.spec.run().image.is_none() {
        return task.hostname();
    }
    let default = || (!task.spec.follows_swarm()).then(|| format!("{:.52}-{}", task.service.as_str(), task.slot));
    task.hostname().or_else(default).map(|text| as_in_container(&text))
}

/// netd-run changes a container's host name in the same way.
fn as_in_container(hostname: &str) -> String {
    let fit = |c: char| {
        if c.is_ascii_alphanumeric() || "._".contains(c) {
            c
        } else {
            '-'
        }
    };
    hostname.chars().map(fit).take(MAX_HOSTNAME).collect()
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

/// Judges names by one intent. Replace it when services or placements change.
#[derive(Debug, Default)]
pub struct NameCheck {
    /// Only endpoints without a slot need it, so most clusters never build it.
    reserved: OnceLock<ReservedNames>,
}

impl NameCheck {
    /// The names of a row that do not count.
    pub fn refused(&self, intent: &Intent, owner: NodeId, row: &EndpointRow) -> Vec<(String, NameRefusal)> {
        let names = row.extras.aliases.names();
        if names.is_empty() || !intent.is_confined(owner) {
            return Vec::new();
        }
        let task = task_of(intent, owner, row);
        let container = task.as_ref().and_then(container_name);
        let hosts = task.map(host_names).unwrap_or_default();
        let judge = |name: &String| match row.slot {
            _ if container.as_ref() == Some(name) || is_short_id(name) => None,
            Some(_) => (!hosts.contains(name)).then_some(NameRefusal::NotOfTask),
            None if name.contains('.') => Some(NameRefusal::Dotted),
            None => {
                let (network, _) = intent.network_by_vni(row.vni)?;
                let reserved = self.reserved.get_or_init(|| ReservedNames::new(intent));
                // The worker has chosen this network, where its task's host name may also be another service's.
                let own = task.filter(|_| hosts.contains(name)).map(|task| task.service);
                let mut owners = reserved.owners(intent, network, name).into_iter();
                owners
                    .find(|service| Some(*service) != own)
                    .cloned()
                    .map(NameRefusal::Reserved)
            }
        };
        names
            .iter()
            .filter_map(|name| judge(name).map(|why| (name.clone(), why)))
            .collect()
    }
}

/// Whether a change of any service may change which names of the row count.
pub(crate) fn depends_on_all_services(row: &EndpointRow) -> bool {
    row.slot.is_none() && !row.extras.aliases.names().is_empty()
}

fn is_short_id(name: &str) -> bool {
    name.len() == SHORT_ID && name.bytes().all(|b| b.is_ascii_hexdigit())
}

/// The service and the run in `SERVICE.SLOT.RUN`. No top-level domain has the form of a run's id.
fn parse_container_name(name: &str) -> Option<(Name, &str)> {
    let (service, _) = name.split_once('.')?;
    let (_, run) = name.rsplit_once('.')?;
    let is_run = run.len() == TaskContext::SAMPLE_RUN.len() && run.bytes().all(|b| b.is_ascii_alphanumeric());
    service.parse().ok().zip(is_run.then_some(run))
}

/// The task behind a row, if the log places it on the row's owner.
fn task_of<'a>(intent: &'a Intent, node: NodeId, row: &'a EndpointRow) -> Option<TaskContext<'a>> {
    let claimed = row.extras.aliases.names();
    let (named, run) = claimed.iter().find_map(|name| parse_container_name(name)).unzip();
    let (name, service) = intent
        .services
        .get_key_value(row.service.as_ref().or(named.as_ref())?)?;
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

/// Includes those of earlier specifications: a task keeps its name until an update has replaced it.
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
    /// For each name, the networks that have it, each with a service.
    names: BTreeMap<String, BTreeSet<(Name, Name)>>,
    /// For each network, the networks that tasks on it may also see.
    seen_from: BTreeMap<Name, BTreeSet<Name>>,
}

impl ReservedNames {
    fn new(intent: &Intent) -> ReservedNames {
        let mut reserved = ReservedNames::default();
        for (name, service) in &intent.services {
            let hosts = chosen_host_names(intent, name, service);
            for network in service.networks() {
                reserved
                    .seen_from
                    .entry(network.clone())
                    .or_default()
                    .extend(service.networks().cloned());
                let plain = service
                    .spec
                    .aliases
                    .get(network)
                    .into_iter()
                    .flat_map(|all| all.names());
                let literal = service.spec.fields.literal_aliases.get(network).into_iter().flatten();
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
        let is_seen = |other: &Name| self.seen_from.get(network).is_some_and(|seen| seen.contains(other));
        let listed = self.names.get(name).into_iter().flatten().filter(|(on, _)| is_seen(on));
        let default = with_default_host_name(intent, name).filter(|(_, service)| service.networks().any(is_seen));
        listed
            .map(|(_, service)| service)
            .chain(default.map(|(service, _)| service))
            .collect()
    }
}

/// The service whose containers have host names like this one, `SERVICE-SLOT`.
fn with_default_host_name<'a>(intent: &'a Intent, name: &str) -> Option<(&'a Name, &'a Service)> {
    let (prefix, _) = name.rsplit_once('-').filter(|(_, slot)| slot.parse::<u32>().is_ok())?;
    let (name, service) = intent.services.get_key_value(&prefix.parse::<Name>().ok()?)?;
    let spec = &service.spec;
    (spec.run().image.is_some() && spec.hostname.is_none() && !spec.follows_swarm()).then_some((name, service))
}

fn chosen_host_names(intent: &Intent, name: &Name, service: &Service) -> BTreeSet<String> {
    let Some(template) = &service.spec.hostname else {
        return BTreeSet::new();
    };
    if !template.contains("{{") {
        return BTreeSet::from([as_in_container(template)]);
    }
    let placed = intent.placements.get(name).into_iter().flatten();
    let tasks = placed.flat_map(|(node, slots)| slots.iter().map(move |slot| (*node, slot)));
    let run = Some(TaskContext::SAMPLE_RUN);
    let of_task = |(node, slot)| {
        host_name(&TaskContext {
            intent,
            service: name,
            spec: service.template(slot).0,
            slot,
            node,
            run,
        })
    };
    tasks.filter_map(of_task).collect()
}
