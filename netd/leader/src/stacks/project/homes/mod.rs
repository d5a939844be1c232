//! Binds the services of a Compose project to the node that has their data: their *home*.
//!
//! Services form a [`Group`] if they mount the same local source, or share a namespace. A group stays where it is
//! deployed, or else goes to the node with its data, or else joins the rest of the project. Under Compose all containers
//! share one host, and many files rely on that. So the other services join it too, for as long as it can run them.

mod groups;
mod pins;
mod with_data;

use std::collections::BTreeMap;

use cluster::placement::describe_mismatch;
use model::{
    ApiError, Code, Intent, Name, NodeId, ServiceSpec,
    api::{ComposeProject, NodeHealth, StackSpec},
    intent::Availability,
    spec::MountKind,
    storage::Storage,
};
use netd_deployments::derived_id;
use netd_gossip::facts::Facts;

use self::{
    groups::Group,
    pins::{forbid_creating_project_paths, home_of, is_placed, pin, unpin},
};
use super::{
    list,
    survey::{Source, Survey},
};

struct Homes<'a> {
    request: &'a StackSpec,
    project: &'a ComposeProject,
    intent: &'a Intent,
    health: &'a BTreeMap<NodeId, NodeHealth>,
    survey: &'a Survey,
    chosen: BTreeMap<Name, String>,
    /// The services whose data is on a node that does not answer.
    on_silent_nodes: BTreeMap<Name, String>,
    notes: &'a mut Vec<String>,
}

/// Gives the services their homes. Returns those whose data is on a node that does not answer, each with that node.
pub(super) fn assign(
    request: &mut StackSpec,
    project: &ComposeProject,
    intent: &Intent,
    health: &BTreeMap<NodeId, NodeHealth>,
    survey: &Survey,
    notes: &mut Vec<String>,
) -> Result<BTreeMap<Name, String>, ApiError> {
    if let Some(unknown) = project.data_on.iter().find(|host| survey.report_of(host).is_none()) {
        let message = format!("--data-on: no node has the host name {unknown:?}");
        return Err(ApiError::new(Code::NotFound, message, "netctl node ls"));
    }
    request
        .services
        .values_mut()
        .for_each(|service| unpin(&mut service.spec));

    let mut homes = Homes {
        request,
        project,
        intent,
        health,
        survey,
        chosen: BTreeMap::new(),
        on_silent_nodes: BTreeMap::new(),
        notes,
    };
    homes.choose_all()?;
    let Homes {
        chosen,
        on_silent_nodes,
        ..
    } = homes;

    for (name, service) in &mut request.services {
        let stored = intent.services.get(name).map(|stored| &stored.spec);
        let home = chosen.get(name);
        if let Some(home) = home {
            pin(&mut service.spec, home, stored);
        }
        let has_directory = home.is_some() && home == project.host.as_ref();
        forbid_creating_project_paths(&mut service.spec, stored, &project.directory, has_directory);
    }
    Ok(on_silent_nodes)
}

/// Lets a service that needs nothing of its dead home run elsewhere, in a rollback. Returns a note if it does.
pub(in crate::stacks) fn free_from_dead_home(
    intent: &Intent,
    facts: &Facts,
    name: &Name,
    spec: &mut ServiceSpec,
) -> Option<String> {
    let home = home_of(spec)?.clone();
    // The project's directory is unknown here, and may be a path of the system.
    let has_files = spec.run().mounts.iter().any(|mount| {
        let is_host_file = mount.read_only && mount.kind == MountKind::Bind && !Storage::of(mount).is_data();
        mount.kind != MountKind::Tmpfs && !is_host_file && !is_docker_socket(&mount.source)
    });
    let is_joined = intent
        .services
        .values()
        .any(|other| other.spec.joins.services().any(|joined| joined == name));
    if has_files || is_joined || spec.joins.services().next().is_some() || !is_down(intent, &facts.health, &home) {
        return None;
    }
    unpin(spec);
    Some(format!(
        "{name} runs apart from the rest of the project; {home} is down"
    ))
}

impl<'a> Homes<'a> {
    fn spec(&self, name: &Name) -> &'a ServiceSpec {
        &self.request.services[name].spec
    }

    fn stored(&self, name: &Name) -> Option<&'a ServiceSpec> {
        self.intent.services.get(name).map(|stored| &stored.spec)
    }

    fn choose_all(&mut self) -> Result<(), ApiError> {
        // Groups without data come last, so that they can join the homes of the others.
        let mut new_groups = Vec::new();
        for group in self.find_groups()? {
            match self.keep_with_data(&group) {
                Ok(true) => {}
                Ok(false) => new_groups.push(group),
                Err(error) => self.fail_if_selected(&group, error)?,
            }
        }
        for group in new_groups {
            match self.find_new_home(&group) {
                Ok(home) => self.settle(&group, home),
                Err(error) => self.fail_if_selected(&group, error)?,
            }
        }
        self.gather_other_services();
        Ok(())
    }

    /// The data of a service that the deployment leaves out refuses nothing.
    fn fail_if_selected(&self, group: &Group<'_>, error: ApiError) -> Result<(), ApiError> {
        match group.services.iter().any(|name| self.request.selects(name)) {
            true => Err(error),
            false => Ok(()),
        }
    }

    /// Returns the most suitable node that can run a group without data.
    fn find_new_home(&self, group: &Group<'_>) -> Result<&'a String, ApiError> {
        // `writers` could not check a node that has not answered, so a task there might become a second writer.
        let (mut answered, silent): (Vec<_>, Vec<_>) =
            self.survey.reports.iter().partition(|report| report.data.is_some());
        answered.sort_by_cached_key(|report| {
            let host = &report.hostname;
            let mut sources = group.stateful.iter().chain(&group.required);
            // Earlier reasons weigh more. A volume that was moved may still be empty.
            let reasons = [
                self.project.data_on.contains(host),
                group
                    .stateful
                    .iter()
                    .any(|source| self.survey.recorded_node(source) == Some(report.node)),
                !report.confined && sources.any(|source| !source.stores_on(report).is_empty()),
                self.chosen.values().any(|home| home == host),
                self.project.host.as_ref() == Some(host),
            ];
            (std::cmp::Reverse(reasons), derived_id(&[&self.project.name, host]))
        });
        if let Some(home) = answered
            .iter()
            .find(|report| self.find_obstacle(group, &report.hostname).is_none())
        {
            return Ok(&home.hostname);
        }

        let services = list(&group.services);
        let best = answered.first().map(|report| &report.hostname);
        let why = best.and_then(|host| Some(format!("; on {host}, {}", self.find_obstacle(group, host)?)));
        let why = why.unwrap_or_default();
        let remedy =
            "create what is missing on one node, or say where each service runs, with deploy.placement.constraints";
        if silent.is_empty() {
            let message = format!("no single node can run {services} with all volumes and binds{why}");
            return Err(ApiError::new(Code::Conflict, message, remedy));
        }
        let silent = list(silent.iter().map(|report| &report.hostname));
        let message = format!("there is no answer from {silent}, and no other node can run {services}{why}");
        let hint = format!(
            "bring {silent} back, or deploy the other services with --only SERVICE\n\
             only if none of the data is on {silent}: {remedy}"
        );
        Err(ApiError::new(Code::Conflict, message, hint))
    }

    /// Returns why the group's selected services cannot run on `host`, or `None` if they can.
    fn find_obstacle(&self, group: &Group<'_>, host: &str) -> Option<String> {
        let Some(report) = self
            .survey
            .report_of(host)
            .filter(|_| !is_down(self.intent, self.health, host))
        else {
            return Some(format!("{host} is down"));
        };
        let has_files = |report, source: &Source| source.stores_on(report).iter().any(|store| !store.empty);
        let missing = group
            .required
            .iter()
            .filter(|_| report.data.is_some())
            .find(|source| match source {
                Source::Volume(_) => source.stores_on(report).is_empty(),
                Source::Path(_) => {
                    let mut trusted = self.survey.reports.iter().filter(|other| !other.confined);
                    !has_files(report, source) && trusted.any(|other| has_files(other, source))
                }
            });
        if let Some(source) = missing {
            return Some(format!("{source} is missing"));
        }

        let availability = self.intent.nodes.get(&report.node).map(|node| node.availability);
        let mut selected = group.services.iter().filter(|name| self.request.selects(name));
        selected.find_map(|name| {
            // A paused node keeps the tasks that it has.
            let keeps_tasks =
                availability == Some(Availability::Pause) && self.intent.slots(name, report.node).is_some();
            if availability != Some(Availability::Active) && !keeps_tasks {
                return Some(format!("{host} takes no new tasks"));
            }
            let mismatch = describe_mismatch(self.intent, name, self.spec(name), report.node)?;
            Some(format!("{name} is ruled out by {mismatch}"))
        })
    }

    /// Records the group's home, with notes on it and on unused copies of the data.
    fn settle(&mut self, group: &Group<'_>, home: &str) {
        let services = list(&group.services);
        self.chosen
            .extend(group.services.iter().map(|name| ((*name).clone(), home.to_owned())));
        for report in &self.survey.reports {
            let host = &report.hostname;
            let data = list(group.data_on(report));
            self.notes.push(match (host == home, data.is_empty()) {
                (true, false) => format!("{host} holds {data}, so the tasks of {services} stay there"),
                (true, true) if group.partners.is_empty() => {
                    format!("the tasks of {services} stay on {host}, for their volumes and binds")
                }
                (true, true) => format!("the tasks of {services} stay on {host}, to share namespaces"),
                (false, false) => format!("{host} also has {data}, which the tasks of {services} do not use"),
                (false, true) => continue,
            });
        }
    }

    /// Gives the services that are in no group the home of the rest of the project, unless the file places them.
    fn gather_other_services(&mut self) {
        let request = self.request;
        let unplaced = Vec::from_iter(request.services.keys().filter(|name| !is_placed(self.spec(name))));
        let stored_home = |name: &Name| self.intent.services.get(name).and_then(|stored| home_of(&stored.spec));
        let alone = |name| Group {
            services: [name].into(),
            ..Group::default()
        };

        let mut project_home = unplaced
            .iter()
            .find_map(|name| self.chosen.get(*name))
            .or(self.chosen.values().next())
            .or(unplaced.iter().find_map(|name| stored_home(name)))
            .cloned();
        // A service with Docker's socket sees only the containers of its own node.
        let with_socket = unplaced.iter().find(|name| {
            self.spec(name)
                .run()
                .mounts
                .iter()
                .any(|mount| is_docker_socket(&mount.source))
        });
        if let (None, Some(name)) = (&project_home, with_socket) {
            project_home = self.find_new_home(&alone(*name)).ok().cloned();
        }
        // If a deployed service may run on any node, the project is spread already, and no service gains a home.
        let is_spread = unplaced
            .iter()
            .any(|name| self.stored(name).is_some() && stored_home(name).is_none());

        for name in unplaced {
            if self.chosen.contains_key(name) || !request.selects(name) || (is_spread && stored_home(name).is_none()) {
                continue;
            }
            // The present home comes first, since another would move the tasks.
            let candidates = Vec::from_iter(stored_home(name).into_iter().chain(&project_home));
            if let Some(home) = candidates
                .iter()
                .find(|home| self.find_obstacle(&alone(name), home).is_none())
            {
                self.notes
                    .push(format!("{name} stays on {home}, with the rest of the project"));
                self.chosen.insert(name.clone(), (*home).clone());
            } else if let Some(why) = candidates
                .last()
                .and_then(|home| self.find_obstacle(&alone(name), home))
            {
                self.notes
                    .push(format!("{name} runs apart from the rest of the project; {why}"));
            }
        }
    }
}

/// Gossip knows of a death before the log does. A host that has joined again is listed twice.
fn is_down(intent: &Intent, health: &BTreeMap<NodeId, NodeHealth>, host: &str) -> bool {
    let mut named = intent.nodes.iter().filter(|(_, node)| node.hostname == host);
    named.all(|(id, node)| node.down || health.get(id) == Some(&NodeHealth::Down))
}

fn is_docker_socket(source: &str) -> bool {
    source.ends_with("/docker.sock")
}
