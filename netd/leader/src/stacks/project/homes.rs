//! Binds the services of a Compose project to the node that has their data: their *home*.
//!
//! Services form a [`Group`] if they mount the same local source, or share a namespace. A group stays where it is
//! deployed, or else goes to the node with its data, or else joins the rest of the project. Under Compose all containers
//! share one host, and many files rely on that. So the other services join it too, for as long as it can run them.

use std::collections::{BTreeMap, BTreeSet};

use cluster::placement::describe_mismatch;
use model::{
    ApiError, Code, Intent, Name, NodeId, STACK_LABEL, ServiceSpec,
    api::{ComposeProject, DataReport, NodeHealth, StackSpec},
    intent::Availability,
    spec::{BindOptions, Mode, MountKind},
    storage::Storage,
};
use netd_deployments::derived_id;
use netd_gossip::facts::Facts;
use netd_util::shell::Word;

use super::{
    list,
    survey::{Source, Survey, data_mounts, is_unusable},
};

const HOME_LABEL: &str = ServiceSpec::HOME_LABEL;
/// The value of that label by which a file keeps a service from getting a home.
const ANY_HOME: &str = "any";

/// Services that need one node.
#[derive(Default)]
struct Group<'a> {
    services: BTreeSet<&'a Name>,
    /// The sources for which one node's copy cannot replace another's: volumes, and paths that are written.
    stateful: BTreeSet<Source>,
    /// The paths that are only read, and the external volumes. A node would create them empty.
    required: BTreeSet<Source>,
    /// The services whose namespaces others join.
    partners: BTreeSet<&'a Name>,
    /// The file's constraints. Services with different ones each have their own copy of a volume.
    constraints: BTreeSet<&'a String>,
}

impl Group<'_> {
    fn uses(&self, source: &Source) -> bool {
        self.stateful
            .iter()
            .chain(&self.required)
            .any(|own| own.overlaps(source))
    }

    fn shares_with(&self, other: &Group<'_>) -> bool {
        let agree =
            self.constraints.is_empty() || other.constraints.is_empty() || self.constraints == other.constraints;
        let shares_namespace =
            !self.partners.is_disjoint(&other.services) || !other.partners.is_disjoint(&self.services);
        shares_namespace
            || (agree
                && self
                    .stateful
                    .iter()
                    .chain(&self.required)
                    .any(|source| other.uses(source)))
    }

    fn data_on(&self, report: &DataReport) -> BTreeSet<&Source> {
        self.stateful
            .iter()
            .filter(|source| source.has_local_files_on(report))
            .collect()
    }
}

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

    fn find_groups(&self) -> Result<Vec<Group<'a>>, ApiError> {
        let mut groups: Vec<Group<'a>> = Vec::new();
        for (name, service) in &self.request.services {
            let mut group = self.describe_needs(name, &service.spec)?;
            if may_run_anywhere(&service.spec) {
                continue;
            }
            // This service may connect several earlier groups.
            while let Some(index) = groups.iter().position(|other| other.shares_with(&group)) {
                let other = groups.remove(index);
                group.services.extend(other.services);
                group.stateful.extend(other.stateful);
                group.required.extend(other.required);
                group.partners.extend(other.partners);
                group.constraints.extend(other.constraints);
            }
            groups.push(group);
        }

        // The replicas that the file spreads over nodes each have their own data, as those of a replicated database do.
        let is_spread = |name: &&Name| {
            let spec = self.spec(name);
            is_placed(spec) && spec.replicas > 1 && self.stored(name).and_then(home_of).is_none()
        };
        groups.retain(|group| {
            let has_sources = !group.stateful.is_empty() || !group.required.is_empty();
            (has_sources && !group.services.iter().all(is_spread)) || !group.partners.is_empty()
        });
        Ok(groups)
    }

    fn describe_needs(&self, name: &'a Name, spec: &'a ServiceSpec) -> Result<Group<'a>, ApiError> {
        let mut group = Group {
            services: [name].into(),
            constraints: file_constraints(spec).collect(),
            ..Group::default()
        };
        for partner in spec.joins.services() {
            let Some(other) = self
                .request
                .services
                .get(partner)
                .filter(|other| other.spec.mode != Mode::Global)
            else {
                continue;
            };
            if may_run_anywhere(&other.spec) != may_run_anywhere(spec) {
                let message =
                    format!("{name} joins a namespace of {partner}, but only one of them may run on any node");
                let hint = format!("give `mode: global` or `{HOME_LABEL}: {ANY_HOME}` to both or to neither");
                return Err(ApiError::new(Code::Invalid, message, hint));
            }
            group.partners.insert(partner);
        }

        let answered = Vec::from_iter(self.survey.reports.iter().filter(|report| report.data.is_some()));
        for (source, mount) in data_mounts(spec, &self.project.directory) {
            let is_read_only_path = mount.read_only && matches!(source, Source::Path(_));
            let is_host_file = is_read_only_path && !source.is_in(&self.project.directory);
            let is_on_all_nodes = !answered.is_empty()
                && answered.iter().all(|report| {
                    source
                        .stores_on(report)
                        .iter()
                        .any(|store| store.remote || (is_host_file && !store.empty))
                });
            // Only a node that has the volume of a plug-in knows whether other nodes reach it.
            let is_local = match mount.driver.as_deref() {
                None | Some("local") => Storage::of(mount) != Storage::Shared && !is_on_all_nodes,
                Some(_) => answered
                    .iter()
                    .flat_map(|report| source.stores_on(report))
                    .any(|store| !store.remote),
            };

            // Each volume that the stack creates bears the stack's label.
            let is_external = matches!(source, Source::Volume(_)) && !mount.labels.contains_key(STACK_LABEL);
            if is_local && (is_read_only_path || is_external) {
                group.required.insert(source.clone());
            }
            if is_local && !is_read_only_path {
                group.stateful.insert(source);
            }
        }
        Ok(group)
    }

    /// Leaves a deployed group where it is, or takes one to its data. Returns false if it has neither tasks nor data.
    fn keep_with_data(&mut self, group: &Group<'a>) -> Result<bool, ApiError> {
        let present = self.find_present_homes(group);
        if present.len() > 1 {
            self.keep_separate_homes(group, &present)?;
            return Ok(true);
        }

        let services = list(&group.services);
        let named = self.find_named_holder(group);
        let is_usable = |home: &str| self.find_obstacle(group, home).is_none();
        let home = match (present.first(), named) {
            // A deployed group moves only if its present home cannot run it.
            (Some(home), Some(named)) if !is_usable(home) => named,
            (Some(home), _) if group.stateful.is_empty() && group.required.is_empty() && !is_usable(home) => {
                return Ok(false);
            }
            (Some(home), _) => {
                self.check_new_sources(group, home)?;
                home
            }
            (None, Some(named)) => named,
            (None, None) => match self.find_holder(group)? {
                Some(holder) => holder,
                None => return Ok(false),
            },
        };
        if !present.contains(home) && self.project.data_on.contains(home) {
            self.check_has_all_data(group, home)?;
        }

        let is_silent = self.survey.report_of(home).is_some_and(|report| report.data.is_none());
        if is_silent {
            // That holds up only a deployment that needs new tasks there.
            self.on_silent_nodes
                .extend(group.services.iter().map(|name| ((*name).clone(), home.clone())));
        } else if let Some(why) = self.find_obstacle(group, home) {
            let message =
                format!("the tasks of {services} belong with their data on {home}, but cannot run there: {why}");
            let hint = format!(
                "let {home} run them, or move their volumes with `netctl volume move NAME NODE`\n\
                 --data-on NODE takes only a node that has a copy"
            );
            return Err(ApiError::new(Code::Conflict, message, hint));
        }
        if named.is_some_and(|named| named != home) {
            self.notes.push(format!(
                "--data-on does not move {services} while {home} can run the tasks"
            ));
        }
        self.settle(group, home);
        Ok(true)
    }

    /// Returns the nodes on which deployed services use the group's data, or have its namespaces.
    ///
    /// If no member does, the one home of other users of its volumes counts: a member may have been renamed.
    fn find_present_homes(&self, group: &Group<'_>) -> BTreeSet<&'a String> {
        let mut of_members = BTreeSet::new();
        let mut of_others = BTreeSet::new();
        for (name, service) in self
            .intent
            .services
            .iter()
            .filter(|(_, service)| service.spec.mode != Mode::Global)
        {
            let spec = &service.spec;
            let mut shared = data_mounts(spec, &self.project.directory);
            shared.retain(|(source, _)| group.uses(source));
            let is_only_partner = group.partners.contains(name) && group.stateful.is_empty();

            if group.services.contains(name) && (!shared.is_empty() || is_only_partner) {
                let placed = self.intent.placements.get(name).into_iter().flatten();
                let nodes = placed
                    .filter(|(_, slots)| !slots.is_empty())
                    .filter_map(|(id, _)| self.intent.nodes.get(id));
                match home_of(spec) {
                    Some(home) => drop(of_members.insert(home)),
                    None => of_members.extend(nodes.map(|node| &node.hostname)),
                }
            } else if group.constraints.is_empty()
                && shared.iter().any(|(source, _)| matches!(source, Source::Volume(_)))
            {
                of_others.extend(home_of(spec));
            }
        }
        if of_members.is_empty() && of_others.len() == 1 {
            of_others
        } else {
            of_members
        }
    }

    fn is_deployed_with(&self, name: &Name, source: &Source) -> bool {
        let mounts = self
            .stored(name)
            .map(|stored| data_mounts(stored, &self.project.directory));
        mounts.iter().flatten().any(|(mounted, _)| mounted == source)
    }

    /// Leaves each service where it is, when they run on several nodes already, as on a shared NFS mount.
    fn keep_separate_homes(&mut self, group: &Group<'a>, present: &BTreeSet<&String>) -> Result<(), ApiError> {
        let situation = format!("the tasks of {} run on {}", list(&group.services), list(present));
        if !group.partners.is_empty() {
            let message = format!(
                "{situation}, but need one node to share the namespaces of {}",
                list(&group.partners)
            );
            let hint = "bring their data together with `netctl volume move NAME NODE`";
            return Err(ApiError::new(Code::Conflict, message, hint));
        }

        for &name in &group.services {
            let mounts = data_mounts(self.spec(name), &self.project.directory);
            let new = mounts
                .iter()
                .find(|(source, _)| group.uses(source) && !self.is_deployed_with(name, source));
            if let Some((source, _)) = new.filter(|_| self.request.selects(name)) {
                let message = format!("{situation}, so it is unclear on which node {name} is to mount {source}");
                let hint = "say where each runs, with deploy.placement.constraints: [node.hostname==NAME]";
                return Err(ApiError::new(Code::Conflict, message, hint));
            }
            let home = self.stored(name).and_then(home_of);
            self.chosen.extend(home.map(|home| (name.clone(), home.clone())));
        }
        self.notes
            .push(format!("{situation}, and each mounts what its own node has"));
        Ok(())
    }

    /// Refuses to give a deployed group an empty source while another node has that source's data.
    fn check_new_sources(&self, group: &Group<'_>, home: &String) -> Result<(), ApiError> {
        let is_new = |source: &&Source| group.services.iter().all(|name| !self.is_deployed_with(name, source));
        for source in group.stateful.iter().filter(is_new) {
            let holders = self
                .survey
                .reports
                .iter()
                .filter(|report| source.has_local_files_on(report));
            let holders = Vec::from_iter(holders.map(|report| &report.hostname));
            if holders.is_empty() || holders.contains(&home) || self.project.data_on.contains(home) {
                continue;
            }

            let services = list(&group.services);
            let message = format!(
                "the tasks of {services} belong on {home}, but {source} has its data on {}",
                list(holders)
            );
            let remedy = match source {
                Source::Volume(name) => format!("netctl volume move {} {}", Word(name), Word(home)),
                Source::Path(_) => format!("copy it to {home}"),
            };
            let hint = format!("{remedy}\nto start with an empty one, add --data-on {}", Word(home));
            return Err(ApiError::new(Code::Conflict, message, hint));
        }
        Ok(())
    }

    /// The hosts that the file's constraints or `--data-on` name.
    fn named_hosts(&self, group: &Group<'a>) -> impl Iterator<Item = &'a str> + use<'a> {
        let in_file = group
            .constraints
            .iter()
            .find_map(|rule| rule.split_once("==").filter(|(key, _)| key.trim() == "node.hostname"));
        let in_file = in_file.map(|(_, host)| host.trim());
        in_file
            .into_iter()
            .chain(self.project.data_on.iter().map(String::as_str))
    }

    /// A named node that is known to have no data is ignored, so that naming one never trades data for an empty copy.
    fn find_named_holder(&self, group: &Group<'a>) -> Option<&'a String> {
        let mut reports = self.named_hosts(group).filter_map(|host| self.survey.report_of(host));
        let holder = reports.find(|report| group.stateful.is_empty() || !group.data_on(report).is_empty())?;
        Some(&holder.hostname)
    }

    /// Refuses a node that has only a part of the group's data, since the rest would start empty there.
    fn check_has_all_data(&self, group: &Group<'_>, host: &str) -> Result<(), ApiError> {
        let Some(own) = self.survey.report_of(host).filter(|report| report.data.is_some()) else {
            return Ok(());
        };
        for other in &self.survey.reports {
            let lacking = &group.data_on(other) - &group.data_on(own);
            if !lacking.is_empty() {
                let message = format!(
                    "{host} has only a part of the data of {}: it lacks {}, which {} has",
                    list(&group.services),
                    list(lacking),
                    other.hostname
                );
                let hint = format!(
                    "copy a bind to {host}, and move a volume with `netctl volume move NAME {host}`\n\
                     to start without it, add the constraint node.hostname=={host} and leave out --data-on",
                    host = Word(host)
                );
                return Err(ApiError::new(Code::Conflict, message, hint));
            }
        }
        Ok(())
    }

    /// Returns the node that has the group's data, or `None` if it has none yet. Refuses where only the user can know.
    fn find_holder(&self, group: &Group<'a>) -> Result<Option<&'a String>, ApiError> {
        let survey = self.survey;
        let services = list(&group.services);
        let refusal = |message: String, hint: String| Err(ApiError::new(Code::Conflict, message, hint));
        let holders = Vec::from_iter(survey.reports.iter().filter(|report| !group.data_on(report).is_empty()));
        let silent = survey.reports.iter().filter(|report| report.data.is_none());

        // A source that the register does not place could be on a node that has not answered.
        let recorded = BTreeSet::from_iter(group.stateful.iter().map(|source| survey.recorded_node(source)));
        let is_clear =
            recorded.iter().flatten().count() == 1 && (!recorded.contains(&None) || silent.clone().count() == 0);
        let in_register = holders
            .iter()
            .find(|report| is_clear && recorded.contains(&Some(report.node)));
        if let Some(report) = in_register.filter(|report| self.check_has_all_data(group, &report.hostname).is_ok()) {
            return Ok(Some(&report.hostname));
        }

        // By naming a node, the user rules out the others.
        let may_be_anywhere = self.named_hosts(group).next().is_none() && !group.stateful.is_empty();
        for report in silent.filter(|report| may_be_anywhere || self.project.data_on.contains(&report.hostname)) {
            if let Some(error) = &report.error {
                let host = &report.hostname;
                return refusal(
                    format!(
                        "{host} may have data of {services}, but does not say: {}",
                        error.message
                    ),
                    format!("deploy again when {host} answers\nif it has none, name another node with --data-on NODE"),
                );
            }
        }

        let describe = |report: &&DataReport| format!("{} has {}", report.hostname, list(group.data_on(report)));
        match holders[..] {
            [] => {
                let lost = group
                    .stateful
                    .iter()
                    .filter(|source| survey.recorded_node(source).is_none());
                let Some(copy) = lost
                    .flat_map(|source| survey.recorded(source))
                    .find(|copy| is_unusable(copy))
                else {
                    return Ok(None);
                };
                let (name, host) = (&copy.name, &copy.hostname);
                refusal(
                    format!("no node has the current copy of the volume {name}; a move has left another on {host}"),
                    format!(
                        "to run on that: netctl volume use {} {}\nto start empty: netctl volume rm {} --node {}",
                        Word(name),
                        Word(host),
                        Word(name),
                        Word(host)
                    ),
                )
            }
            // A confined worker could attract tasks and secrets by claiming to have their data.
            [only] if only.confined => refusal(
                format!(
                    "by its own word, the confined worker {}; it would get the tasks and secrets of {services}",
                    describe(&only)
                ),
                format!("if that is right, add --data-on {}", Word(&only.hostname)),
            ),
            [only] => Ok(Some(&only.hostname)),
            _ => refusal(
                format!(
                    "the data of {services} is on several nodes: {}",
                    Vec::from_iter(holders.iter().map(describe)).join("; ")
                ),
                format!(
                    "name the node whose data counts: add --data-on NODE\n\
                     if all nodes mount the same storage there, set `{HOME_LABEL}: {ANY_HOME}` in deploy.labels"
                ),
            ),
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

fn may_run_anywhere(spec: &ServiceSpec) -> bool {
    spec.mode == Mode::Global || spec.labels.get(HOME_LABEL).is_some_and(|home| home == ANY_HOME)
}

/// The constraints without those that the key `platform` has become.
fn file_constraints(spec: &ServiceSpec) -> impl Iterator<Item = &String> {
    spec.placement
        .constraints
        .iter()
        .filter(|rule| !rule.starts_with("node.platform."))
}

/// Whether the file says anything about the service's nodes.
fn is_placed(spec: &ServiceSpec) -> bool {
    let placement = &spec.placement;
    may_run_anywhere(spec)
        || file_constraints(spec).next().is_some()
        || !placement.spread.is_empty()
        || placement.max_per_node.is_some()
}

fn home_of(spec: &ServiceSpec) -> Option<&String> {
    spec.labels.get(HOME_LABEL).filter(|home| *home != ANY_HOME)
}

/// The constraint comes after those of the file.
fn pin(spec: &mut ServiceSpec, host: &str, stored: Option<&ServiceSpec>) {
    spec.labels.insert(HOME_LABEL.to_owned(), host.to_owned());
    spec.placement.constraints.push(format!("node.hostname=={host}"));
    spec.swarm_placement = true;

    // Another spelling or order of the same constraints would count as a change.
    let normalized =
        |spec: &ServiceSpec| BTreeSet::from_iter(spec.placement.constraints.iter().map(|rule| rule.to_lowercase()));
    if let Some(stored) = stored.filter(|stored| normalized(stored) == normalized(spec)) {
        spec.placement.constraints.clone_from(&stored.placement.constraints);
        spec.swarm_placement = stored.swarm_placement;
    }
}

fn unpin(spec: &mut ServiceSpec) {
    let Some(home) = home_of(spec) else { return };
    let pin = format!("node.hostname=={home}");
    let constraints = &mut spec.placement.constraints;
    if let Some(index) = constraints.iter().rposition(|rule| rule.eq_ignore_ascii_case(&pin)) {
        constraints.remove(index);
    }
    spec.labels.remove(HOME_LABEL);
}

/// Stops a node without the project's `directory` from creating an empty one in place of a path in it.
fn forbid_creating_project_paths(
    spec: &mut ServiceSpec,
    stored: Option<&ServiceSpec>,
    directory: &str,
    has_directory: bool,
) {
    for mount in spec.run().mounts.clone() {
        let is_in_project = Source::parse(&mount.source).is_some_and(|source| source.is_in(directory));
        let Some(options) = spec
            .bind_options
            .get_mut(&mount.target)
            .filter(|options| is_in_project && options.create_source)
        else {
            continue;
        };
        // A deployed mount keeps its option, since a change would replace the tasks.
        let is_same = |old: &model::spec::Mount| old.target == mount.target && old.source == mount.source;
        options.create_source = match stored.filter(|stored| stored.run().mounts.iter().any(is_same)) {
            Some(stored) => stored
                .bind_options
                .get(&mount.target)
                .is_some_and(|old| old.create_source),
            None => has_directory,
        };
        if *options == BindOptions::default() {
            spec.bind_options.remove(&mount.target);
        }
    }
}
