//! Binds the services of a Compose project to the node that has their data: their home.

use std::collections::{BTreeMap, BTreeSet};

use model::{
    ApiError, Code,
    api::{NodeView, ServiceInfo, TaskView},
    spec::Mode,
};
use netd_client::Target;
use netd_compose::Origin;
use netd_swarm::derived_id;
use serde_json::{Value, json};

use super::{
    groups::{self, ANY_HOME, Group, HOME_LABEL},
    listed,
    mounts::{self, Source, text},
    survey::{Survey, silence, stores},
};
use crate::commands::stack::plan::{Planner, name_in};

struct Homes<'a> {
    planner: &'a Planner<'a>,
    survey: &'a Survey,
    /// The operator's word.
    data_on: &'a [String],
    origin: &'a Origin,
    /// netctl's own node.
    here: Option<&'a str>,
    /// The home of each service that has one so far.
    chosen: BTreeMap<String, String>,
    notes: &'a mut Vec<String>,
}

/// Returns the bodies of all services, with a constraint in those that have a home.
pub(super) async fn pin(
    planner: &Planner<'_>,
    origin: &Origin,
    survey: &Survey,
    data_on: &[String],
    notes: &mut Vec<String>,
) -> Result<Vec<Value>, ApiError> {
    let nodes = planner.netd.list::<NodeView>("/v1/nodes").await?.items;
    if let Some(unknown) = data_on
        .iter()
        .find(|host| nodes.iter().all(|node| node.hostname != **host))
    {
        return Err(ApiError::new(
            Code::NotFound,
            format!("--data-on: no node has the host name {unknown:?}"),
            "netctl node ls",
        ));
    }
    let is_local = matches!(planner.netd.target(), Target::Unix(_));
    let here = nodes
        .iter()
        .find(|node| node.me && is_local)
        .map(|node| node.hostname.as_str());
    let mut homes = Homes {
        planner,
        survey,
        data_on,
        origin,
        here,
        chosen: BTreeMap::new(),
        notes,
    };
    let mut bodies = planner.requests.services.clone();
    groups::check_partners(&bodies)?;
    let mut new_groups = Vec::new();
    let has_home = |body: &Value| planner.cluster.deployed(body).and_then(home_of).is_some();
    for group in groups::find(&bodies, &origin.folder, survey, has_home) {
        if !homes.keep_or_find(&group).await? {
            new_groups.push(group);
        }
    }
    // These come last, so that they can join the others.
    for group in new_groups {
        let home = homes.choose(&group).await?;
        homes.settle(&group, &home);
    }
    homes.keep_together().await?;
    for body in &mut bodies {
        let home = homes.chosen.get(name_in(body)).map(String::as_str);
        if let Some(home) = home {
            constrain(body, home);
        }
        require_sources(
            body,
            origin,
            planner.cluster.deployed(body),
            here.is_some() && home == here,
        );
    }
    Ok(bodies)
}

impl<'a> Homes<'a> {
    fn bodies(&self, group: &Group) -> impl Iterator<Item = &'a Value> {
        let all = self.planner.requests.services.iter();
        all.filter(|body| group.services.contains(name_in(body)))
    }

    /// Leaves a deployed group where it is, or takes one to its data. Returns false if it has neither tasks nor data.
    async fn keep_or_find(&mut self, group: &Group) -> Result<bool, ApiError> {
        if group.mounts.is_empty() {
            return Ok(false);
        }
        let services = listed(&group.services);
        let present = self.present_homes(group).await?;
        if present.len() > 1 {
            return self.keep_apart(group, &present).map(|()| true);
        }
        let home = match (present.first(), group.named_holder(self.survey, self.data_on)) {
            (Some(home), Some(named)) if self.obstacle(group, home).await?.is_some() => named,
            (Some(home), _) => {
                self.check_new_sources(group, home)?;
                home
            }
            (None, _) => match group.holder(self.survey, self.data_on)? {
                Some(holder) => holder,
                None => return Ok(false),
            },
        };
        if !present.contains(home) && self.data_on.iter().any(|named| named == home) {
            group.require_whole_copy(self.survey, home)?;
        }
        if let Some(why) = self.obstacle(group, home).await? {
            // A fault that no choice of a node mends has a better message of its own.
            self.planner.plan(true).await?;
            let message =
                format!("the tasks of {services} belong with their data on {home}, but cannot run there: {why}");
            let hint = format!(
                "let {home} run them, or move their volumes with `netctl volume move NAME NODE`\n\
                 --data-on NODE takes only a node that has a copy"
            );
            return Err(ApiError::new(Code::Conflict, message, hint));
        }
        if group
            .named_holder(self.survey, self.data_on)
            .is_some_and(|named| named != home)
        {
            self.notes.push(format!(
                "--data-on does not move {services} while {home} can run the tasks"
            ));
        }
        self.settle(group, home);
        Ok(true)
    }

    fn is_deployed_with(&self, body: &Value, source: &Source) -> bool {
        let deployed = self.planner.cluster.deployed(body);
        deployed.is_some_and(|info| mounts::of_deployed(info).any(|had| had == *source))
    }

    /// Services that share a source on several nodes, such as a mounted NFS folder, each stay as they are.
    fn keep_apart(&mut self, group: &Group, present: &BTreeSet<String>) -> Result<(), ApiError> {
        let fact = format!("the tasks of {} run on {}", listed(&group.services), listed(present));
        if !group.partners.is_empty() {
            let message = format!(
                "{fact}, but need one node to share the namespaces of {}",
                listed(&group.partners)
            );
            let hint = "bring their data together with `netctl volume move NAME NODE`";
            return Err(ApiError::new(Code::Conflict, message, hint));
        }
        for body in Vec::from_iter(self.bodies(group)) {
            let name = name_in(body);
            let mut own = mounts::with_data(body, Some(&self.origin.folder))
                .into_iter()
                .filter(|mount| group.mounts.contains(mount));
            if let Some(new) = own.find(|mount| !self.is_deployed_with(body, &mount.source)) {
                let message = format!(
                    "{fact}, so it is unclear on which node {name} is to mount {}",
                    new.source
                );
                let hint = "say where each runs, with deploy.placement.constraints: [node.hostname==NAME]";
                return Err(ApiError::new(Code::Conflict, message, hint));
            }
            let home = self.planner.cluster.deployed(body).and_then(home_of);
            self.chosen.extend(home.map(|home| (name.to_owned(), home.clone())));
        }
        self.notes
            .push(format!("{fact}, and each mounts what its own node has"));
        Ok(())
    }

    /// Refuses to give a deployed group an empty source while another node has that source's data.
    fn check_new_sources(&self, group: &Group, home: &String) -> Result<(), ApiError> {
        let is_new = |source: &&Source| self.bodies(group).all(|body| !self.is_deployed_with(body, source));
        for source in group.changing().filter(is_new) {
            let holders = self
                .survey
                .reports
                .iter()
                .filter(|report| group.data_on(report).contains(source));
            let holders = Vec::from_iter(holders.map(|report| &report.hostname));
            if !holders.is_empty() && !holders.contains(&home) && !self.data_on.contains(home) {
                let services = listed(&group.services);
                let message = format!(
                    "the tasks of {services} belong on {home}, but {source} has its data on {}",
                    listed(holders)
                );
                let bring = match source {
                    Source::Volume(name) => format!("netctl volume move {name} {home}"),
                    Source::Path(_) => format!("copy it to {home}"),
                };
                let hint = format!("{bring}\nto start with an empty one, add --data-on {home}");
                return Err(ApiError::new(Code::Conflict, message, hint));
            }
        }
        Ok(())
    }

    /// The nodes on which services use the group's data already. They may have other names than today.
    async fn present_homes(&self, group: &Group) -> Result<BTreeSet<String>, ApiError> {
        let mut of_members = BTreeSet::new();
        let mut of_others = BTreeSet::new();
        for info in &self.planner.cluster.services {
            let spec = &info.service.spec;
            let shared = Vec::from_iter(mounts::of_deployed(info).filter(|source| group.uses(source)));
            if shared.is_empty() || spec.mode == Mode::Global {
                continue;
            }
            if !group
                .services
                .iter()
                .any(|name| name.eq_ignore_ascii_case(info.name.as_str()))
            {
                let shares_volume = shared.iter().any(|source| matches!(source, Source::Volume(_)));
                of_others.extend(
                    home_of(info)
                        .filter(|_| shares_volume && group.constraints.is_empty())
                        .cloned(),
                );
            } else {
                of_members.extend(self.nodes_of(info).await?);
            }
        }
        Ok(if of_members.is_empty() && of_others.len() == 1 {
            of_others
        } else {
            of_members
        })
    }

    async fn nodes_of(&self, info: &ServiceInfo) -> Result<Vec<String>, ApiError> {
        if let Some(home) = home_of(info) {
            return Ok(vec![home.clone()]);
        }
        let tasks: Vec<TaskView> = self
            .planner
            .netd
            .get(&format!("/v1/services/{}/tasks", info.name))
            .await?;
        let placed = tasks
            .into_iter()
            .filter(|task| task.desired && !task.hostname.is_empty());
        Ok(placed.map(|task| task.hostname).collect())
    }

    /// The home of a group without data: beside the rest of the project, else where Compose would run it.
    async fn choose(&self, group: &Group) -> Result<String, ApiError> {
        let own_volume = group.mounts.iter().find_map(|mount| match &mount.source {
            Source::Volume(name) if !mount.is_external && !name.ends_with('*') => Some(name.as_str()),
            _ => None,
        });
        // Nodes of 0.3 cannot be asked. That release chose by the hash alone, so the hash finds their volumes again.
        let follows_hash = own_volume.is_some()
            && self
                .survey
                .reports
                .iter()
                .any(|report| report.data.is_none() && silence(report).is_none())
            && !group.mounts.iter().any(|mount| mount.source.is_in(&self.origin.folder));
        let mut of_partners = Vec::new();
        let partners = self.bodies(group).filter(|body| group.partners.contains(name_in(body)));
        for info in partners.filter_map(|body| self.planner.cluster.deployed(body)) {
            of_partners.extend(self.nodes_of(info).await?);
        }
        // On a silent node somebody else may be writing.
        let mut hosts = Vec::from_iter(self.survey.reports.iter().filter(|report| silence(report).is_none()));
        hosts.sort_by_cached_key(|report| {
            let host = report.hostname.as_str();
            let is_prepared = !report.confined
                && group
                    .mounts
                    .iter()
                    .any(|mount| !stores(report, &mount.source).is_empty());
            let reasons = [
                is_prepared,
                self.chosen.values().any(|home| home == host),
                self.here == Some(host),
            ];
            (
                !of_partners.contains(&report.hostname),
                !self.data_on.contains(&report.hostname),
                // A moved volume may be empty.
                !group
                    .changing()
                    .filter_map(|source| self.survey.chosen(source))
                    .any(|chosen| chosen.node == report.node),
                reasons.map(|reason| follows_hash || !reason),
                derived_id(&[own_volume.unwrap_or(self.planner.stack), host]),
            )
        });
        let mut first_obstacle = None;
        for host in hosts.iter().map(|report| &report.hostname) {
            match self.obstacle(group, host).await? {
                None => return Ok(host.clone()),
                Some(why) => first_obstacle = first_obstacle.or(Some(format!("; on {host}, {why}"))),
            }
        }
        self.planner.plan(true).await?;
        let why = first_obstacle.unwrap_or_default();
        let message = format!(
            "no single node can run {} with all volumes and binds{why}",
            listed(&group.services)
        );
        let hint =
            "create what is missing on one node, or say where each service runs, with deploy.placement.constraints";
        Err(ApiError::new(Code::Conflict, message, hint))
    }

    async fn obstacle(&self, group: &Group, host: &str) -> Result<Option<String>, ApiError> {
        let report = self.survey.reports.iter().find(|report| report.hostname == host);
        if let Some(source) = report.and_then(|report| group.missing_on(report, self.survey)) {
            return Ok(Some(format!("{source} is missing")));
        }
        for mut body in self.bodies(group).cloned() {
            constrain(&mut body, host);
            let why = match self.planner.placement_problem(&body).await {
                Ok(None) => continue,
                Ok(Some(problem)) => problem,
                Err(e) if e.retryable => return Err(e),
                Err(e) => e.message,
            };
            return Ok(Some(format!("{}: {why}", name_in(&body))));
        }
        Ok(None)
    }

    fn settle(&mut self, group: &Group, home: &str) {
        let services = listed(&group.services);
        self.chosen
            .extend(group.services.iter().map(|name| (name.clone(), home.to_owned())));
        for report in &self.survey.reports {
            let host = &report.hostname;
            let data = listed(group.data_on(report));
            self.notes.push(match (host == home, data.is_empty()) {
                (true, false) => format!("{host} holds {data}, so the tasks of {services} stay there"),
                (true, true) if group.mounts.is_empty() => {
                    format!("the tasks of {services} stay on {host}, to share namespaces")
                }
                (true, true) => format!("the tasks of {services} stay on {host}, for their volumes and binds"),
                (false, false) => format!("{host} also has {data}, which the tasks of {services} do not use"),
                (false, true) => continue,
            });
        }
    }

    /// Under Compose all containers share one host, and many files rely on that. So the other services join the data,
    /// unless the file places them or the project is deployed on several nodes already.
    async fn keep_together(&mut self) -> Result<(), ApiError> {
        let cluster = self.planner.cluster;
        let all = &self.planner.requests.services;
        let free = Vec::from_iter(all.iter().filter(|body| !groups::is_placed(body)));
        let has_socket = free.iter().any(|body| mounts::has_docker_socket(body));
        if self.chosen.is_empty() && !has_socket {
            return Ok(());
        }
        let deployed = Vec::from_iter(free.iter().filter_map(|body| cluster.deployed(body)));
        let is_together = deployed.iter().all(|info| home_of(info).is_some());
        let earlier = deployed.iter().find_map(|info| home_of(info)).map(String::as_str);
        let beside_data = free
            .iter()
            .find_map(|body| self.chosen.get(name_in(body)))
            .or(self.chosen.values().next())
            .cloned();
        let mut common = beside_data.or(earlier.map(str::to_owned));
        for body in free {
            let name = name_in(body);
            let own = cluster.deployed(body).and_then(home_of);
            if self.chosen.contains_key(name) || !(is_together || own.is_some()) {
                continue;
            }
            let alone = Group {
                services: [name.to_owned()].into(),
                ..Group::default()
            };
            if common.is_none() {
                common = Some(self.choose(&alone).await?);
            }
            let mut last_obstacle = None;
            for home in own.into_iter().chain(&common) {
                last_obstacle = self.obstacle(&alone, home).await?;
                if last_obstacle.is_none() {
                    self.chosen.insert(name.to_owned(), home.clone());
                    self.notes
                        .push(format!("{name} stays on {home}, with the rest of the project"));
                    break;
                }
            }
            self.notes
                .extend(last_obstacle.map(|why| format!("{name} runs apart from the rest of the project; {why}")));
        }
        Ok(())
    }
}

fn home_of(info: &ServiceInfo) -> Option<&String> {
    info.service
        .spec
        .labels
        .get(HOME_LABEL)
        .filter(|home| *home != ANY_HOME)
}

fn constrain(body: &mut Value, host: &str) {
    body["Labels"][HOME_LABEL] = host.into();
    let constraints = &mut body["TaskTemplate"]["Placement"]["Constraints"];
    let written = constraints.as_array().into_iter().flatten().cloned();
    *constraints = written.chain([json!(format!("node.hostname=={host}"))]).collect();
}

/// Another node must not put an empty folder in the place of the project's files.
fn require_sources(body: &mut Value, origin: &Origin, deployed: Option<&ServiceInfo>, runs_here: bool) {
    // A change of the option would replace the tasks.
    let was_required = |mount: &Value| {
        let spec = &deployed?.service.spec;
        let target = text(&mount["Target"]);
        spec.run()
            .mounts
            .iter()
            .find(|had| had.target == target && mount["Source"] == had.source)?;
        Some(
            !spec
                .fields
                .bind_options
                .get(target)
                .is_some_and(|options| options.create_source),
        )
    };
    let mut all = mounts::all(body).to_vec();
    for mount in &mut all {
        let is_project_file = Source::parse(text(&mount["Source"])).is_some_and(|source| source.is_in(&origin.folder));
        let creates = mount["BindOptions"]["CreateMountpoint"] == true;
        if is_project_file && creates && was_required(mount).unwrap_or(!runs_here) {
            mount["BindOptions"]["CreateMountpoint"] = false.into();
        }
    }
    mounts::set(body, all);
}
