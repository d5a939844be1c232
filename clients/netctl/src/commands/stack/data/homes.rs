//! Binds the services of a Compose project to the node that has their data: their *home*.
//!
//! Volumes and bind mounts (*sources*) are local, so a task on another node would start with empty ones.
//! Each [`Group`] of services that share data stays where it is deployed, or else goes to the node with its
//! data, or else gets a new home. The home is stored as a label and a constraint in the service's *body*,
//! its spec in Swarm's JSON.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use model::{
    ApiError, Code,
    api::{DataReport, NodeView, ServiceInfo, TaskView},
    spec::Mode,
};
use netd_client::Target;
use netd_compose::Origin;
use netd_swarm::{derived_id, service};
use netd_util::shell::Word;
use serde_json::Value;

use super::{
    dead_homes::is_down,
    excuse_siblings,
    groups::{self, Group},
    join_with_commas,
    mounts::{self, Source},
    pins::{forbid_creating_project_paths, home_of, pin_to_host},
    survey::{Survey, stores_of},
};
use crate::commands::stack::{
    plan::{Digest, Planner, name_of, next_body},
    selection::Selected,
};

struct HomePlanner<'a> {
    planner: &'a Planner<'a>,
    /// What each node has of the project's data.
    survey: &'a Survey,
    /// The hosts that the user has named with `--data-on`.
    named_hosts: &'a [String],
    /// The services that the deployment writes.
    selected: &'a Selected,
    origin: &'a Origin,
    nodes: &'a [NodeView],
    /// The node on which netctl runs. `None` over ssh.
    local_host: Option<&'a str>,
    /// The home of each service that has one so far.
    chosen: BTreeMap<String, String>,
    notes: &'a mut Vec<String>,
}

/// How well a node suits a group without data. Earlier fields weigh more, and the greatest value is best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Suitability {
    runs_namespace_partner: bool,
    is_named_by_user: bool,
    /// The managers record one of the volumes there. A volume that was moved may still be empty.
    has_recorded_volume: bool,
    /// One of the sources exists there, and the node is trusted.
    is_prepared: bool,
    hosts_project: bool,
    /// netctl runs there, so Compose would run the project there.
    is_local: bool,
    /// Breaks ties in the same way at every deployment.
    hash: Reverse<String>,
}

/// Returns the bodies of all services, with a constraint in those that have a home.
pub(super) async fn pin_to_homes(
    planner: &Planner<'_>,
    origin: &Origin,
    survey: &Survey,
    named_hosts: &[String],
    selected: &Selected,
    notes: &mut Vec<String>,
) -> Result<Vec<Value>, ApiError> {
    let nodes = planner.netd.list::<NodeView>("/v1/nodes").await?.items;
    if let Some(unknown) = named_hosts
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
    let local_host = nodes
        .iter()
        .find(|node| node.me && is_local)
        .map(|node| node.hostname.as_str());
    let mut homes = HomePlanner {
        planner,
        survey,
        named_hosts,
        selected,
        origin,
        nodes: &nodes,
        local_host,
        chosen: BTreeMap::new(),
        notes,
    };

    let mut bodies = planner.requests.services.clone();
    groups::check_partners(&bodies)?;
    let mut new_groups = Vec::new();
    let has_home = |body: &Value| planner.cluster.deployed(body).and_then(home_of).is_some();
    for group in groups::find_groups(&bodies, &origin.folder, survey, has_home) {
        // A refused group that `--only` leaves out gets no home at all.
        let is_assigned = homes.assign_existing_home(&group).await;
        if excuse_siblings(homes.is_selected(&group), is_assigned)? == Some(false) {
            new_groups.push(group);
        }
    }

    // Groups without data come last, so that they can join the homes of the others.
    for group in new_groups {
        let home = homes.choose_new_home(&group).await;
        if let Some(home) = excuse_siblings(homes.is_selected(&group), home)? {
            homes.assign_home(&group, &home);
        }
    }
    homes.assign_homes_to_remaining_services().await?;

    for body in &mut bodies {
        let home = homes.chosen.get(name_of(body)).map(String::as_str);
        if let Some(home) = home {
            pin_to_host(body, home);
        }
        let runs_here = local_host.is_some() && home == local_host;
        forbid_creating_project_paths(body, origin, planner.cluster.deployed(body), runs_here);
    }
    Ok(bodies)
}

impl<'a> HomePlanner<'a> {
    fn bodies(&self, group: &Group) -> impl Iterator<Item = &'a Value> {
        let services = self.planner.requests.services.iter();
        services.filter(|body| group.services.contains(name_of(body)))
    }

    fn is_selected(&self, group: &Group) -> bool {
        group.services.iter().any(|name| self.selected.has_name(name))
    }

    /// Returns the services of `group` that the deployment writes, with their mounts.
    fn selected_part(&self, group: &Group) -> Group {
        let mut part = group.clone();
        part.services.retain(|name| self.selected.has_name(name));
        let mounted = BTreeSet::from_iter(
            self.bodies(&part)
                .flat_map(|body| mounts::data_mounts(body, Some(&self.origin.folder))),
        );
        part.mounts.retain(|mount| mounted.contains(mount));
        part
    }

    /// Leaves a deployed group where it is, or takes one to its data. Returns false if it has neither tasks nor data.
    async fn assign_existing_home(&mut self, group: &Group) -> Result<bool, ApiError> {
        if group.mounts.is_empty() {
            return Ok(false);
        }

        let services = join_with_commas(&group.services);
        let present = self.present_homes(group).await?;
        if present.len() > 1 {
            self.keep_separate_homes(group, &present)?;
            return Ok(true);
        }

        // A deployed group moves to a named node only if its present home cannot run it.
        let home = match (present.first(), group.named_holder(self.survey, self.named_hosts)) {
            (Some(home), Some(named)) if self.find_obstacle(group, home).await?.is_some() => named,
            (Some(home), _) => {
                self.check_new_sources(group, home)?;
                home
            }
            (None, _) => match group.holder(self.survey, self.named_hosts)? {
                Some(holder) => holder,
                None => return Ok(false),
            },
        };

        let moves_to_named_host = !present.contains(home) && self.named_hosts.iter().any(|named| named == home);
        if moves_to_named_host {
            group.require_whole_copy(self.survey, home)?;
        }
        self.require_runnable(&self.selected_part(group), home).await?;

        if group
            .named_holder(self.survey, self.named_hosts)
            .is_some_and(|named| named != home)
        {
            self.notes.push(format!(
                "--data-on does not move {services} while {home} can run the tasks"
            ));
        }
        self.assign_home(group, home);
        Ok(true)
    }

    /// Fails if the group cannot run on `home`, the node with its data.
    ///
    /// A node that does not answer holds up only a deployment that needs new tasks there.
    async fn require_runnable(&self, group: &Group, home: &str) -> Result<(), ApiError> {
        let Some(why) = self.find_obstacle(group, home).await? else {
            return Ok(());
        };

        let mut reports = self.survey.reports.iter();
        let is_silent = reports.any(|report| report.hostname == home && report.error.is_some());
        let (services, why, hint) = if is_silent {
            let changed = self.find_changed_services(group, home).await?;
            if changed.is_empty() {
                return Ok(());
            }
            let hint = format!(
                "bring {home} back, or deploy the other services with --only SERVICE\n\
                 if {home} is lost for good, restore its data on another node, and add --data-on NODE"
            );
            (join_with_commas(changed), format!("{home} does not answer"), hint)
        } else {
            let hint = format!(
                "let {home} run them, or move their volumes with `netctl volume move NAME NODE`\n\
                 --data-on NODE takes only a node that has a copy"
            );
            (join_with_commas(&group.services), why, hint)
        };

        // The obstacle may be an error in the file, which no node would accept. Report that in preference.
        self.planner.validate().await?;
        let message = format!("the tasks of {services} belong with their data on {home}, but cannot run there: {why}");
        Err(ApiError::new(Code::Conflict, message, hint))
    }

    /// Returns the services of the group for which the deployment would start new tasks on `home`.
    async fn find_changed_services(&self, group: &Group, home: &str) -> Result<Vec<String>, ApiError> {
        let mut changed = Vec::new();
        for mut body in self.bodies(group).cloned() {
            if let Some(deployed) = self.planner.cluster.deployed(&body) {
                pin_to_host(&mut body, home);
                forbid_creating_project_paths(&mut body, self.origin, Some(deployed), self.local_host == Some(home));
                let (_, new) = service::dry_run(self.planner.netd, &next_body(&body, deployed, Digest::Keep)).await?;

                let old = &deployed.service.spec;
                let keeps_home = home_of(deployed).is_none_or(|present| present == home);
                if keeps_home && !old.replaces(&new) && new.replicas <= old.replicas {
                    continue;
                }
            }
            changed.push(name_of(&body).to_owned());
        }
        Ok(changed)
    }

    fn is_deployed_with(&self, body: &Value, source: &Source) -> bool {
        let deployed = self.planner.cluster.deployed(body);
        deployed.is_some_and(|info| mounts::deployed_sources(info).any(|mounted| mounted == *source))
    }

    /// Leaves each service of a group where it is, when they run on several nodes already, for example on a
    /// shared NFS mount. Fails if they share a namespace, or if one mounts a new source.
    fn keep_separate_homes(&mut self, group: &Group, present: &BTreeSet<String>) -> Result<(), ApiError> {
        let situation = format!(
            "the tasks of {} run on {}",
            join_with_commas(&group.services),
            join_with_commas(present)
        );
        if !group.partners.is_empty() {
            let message = format!(
                "{situation}, but need one node to share the namespaces of {}",
                join_with_commas(&group.partners)
            );
            let hint = "bring their data together with `netctl volume move NAME NODE`";
            return Err(ApiError::new(Code::Conflict, message, hint));
        }

        for body in Vec::from_iter(self.bodies(group)) {
            let name = name_of(body);
            let mut own = mounts::data_mounts(body, Some(&self.origin.folder))
                .into_iter()
                .filter(|mount| group.mounts.contains(mount));
            if self.selected.has_body(body)
                && let Some(new) = own.find(|mount| !self.is_deployed_with(body, &mount.source))
            {
                let message = format!(
                    "{situation}, so it is unclear on which node {name} is to mount {}",
                    new.source
                );
                let hint = "say where each runs, with deploy.placement.constraints: [node.hostname==NAME]";
                return Err(ApiError::new(Code::Conflict, message, hint));
            }
            let home = self.deployed_home(body);
            self.chosen.extend(home.map(|home| (name.to_owned(), home.clone())));
        }
        self.notes
            .push(format!("{situation}, and each mounts what its own node has"));
        Ok(())
    }

    /// Refuses to give a deployed group an empty source while another node has that source's data.
    fn check_new_sources(&self, group: &Group, home: &String) -> Result<(), ApiError> {
        let is_new = |source: &&Source| self.bodies(group).all(|body| !self.is_deployed_with(body, source));
        for source in self.selected_part(group).stateful_sources().filter(is_new) {
            let holders = self
                .survey
                .reports
                .iter()
                .filter(|report| group.sources_with_data(report).contains(source));
            let holders = Vec::from_iter(holders.map(|report| &report.hostname));
            let is_only_elsewhere = !holders.is_empty() && !holders.contains(&home);
            let user_accepts_empty = self.named_hosts.contains(home);
            if is_only_elsewhere && !user_accepts_empty {
                let services = join_with_commas(&group.services);
                let message = format!(
                    "the tasks of {services} belong on {home}, but {source} has its data on {}",
                    join_with_commas(holders)
                );
                let remedy = match source {
                    Source::Volume(name) => format!("netctl volume move {} {}", Word(&name), Word(&home)),
                    Source::Path(_) => format!("copy it to {home}"),
                };
                let hint = format!("{remedy}\nto start with an empty one, add --data-on {}", Word(&home));
                return Err(ApiError::new(Code::Conflict, message, hint));
            }
        }
        Ok(())
    }

    /// Returns the nodes on which deployed services use the group's data.
    ///
    /// If no member of the group does, the home of other users of its volumes counts: a member may have been
    /// renamed. That guess applies only if those users have one home, and the file does not constrain the group.
    async fn present_homes(&self, group: &Group) -> Result<BTreeSet<String>, ApiError> {
        let mut member_homes = BTreeSet::new();
        let mut other_homes = BTreeSet::new();
        for info in &self.planner.cluster.services {
            let spec = &info.service.spec;
            let shared = Vec::from_iter(mounts::deployed_sources(info).filter(|source| group.uses(source)));
            if shared.is_empty() || spec.mode == Mode::Global {
                continue;
            }

            let is_member = group
                .services
                .iter()
                .any(|name| name.eq_ignore_ascii_case(info.name.as_str()));
            let shares_volume = shared.iter().any(|source| matches!(source, Source::Volume(_)));
            if is_member {
                member_homes.extend(self.nodes_of(info).await?);
            } else if shares_volume && group.constraints.is_empty() {
                other_homes.extend(home_of(info).cloned());
            }
        }

        Ok(if member_homes.is_empty() && other_homes.len() == 1 {
            other_homes
        } else {
            member_homes
        })
    }

    /// Returns a deployed service's home, or the nodes of its tasks if it has none.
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

    /// Returns the candidates for the home of a group without data, the most suitable first.
    fn rank_hosts(&self, group: &Group, partner_hosts: &[String]) -> Vec<&'a DataReport> {
        let mut own_mounts = group.mounts.iter().filter(|mount| !mount.is_external);
        let own_volume = own_mounts.find_map(|mount| mount.source.exact_volume_name());

        // `writers::check` uses the reports to find containers that already write to the group's sources. It could
        // not check a node whose search failed, so a task there might become a second writer and corrupt the data.
        let mut hosts = Vec::from_iter(self.survey.reports.iter().filter(|report| report.error.is_none()));
        hosts.sort_by_cached_key(|report| {
            let host = report.hostname.as_str();
            let has_source = group
                .mounts
                .iter()
                .any(|mount| !stores_of(report, &mount.source).is_empty());
            let mut recorded = group
                .stateful_sources()
                .filter_map(|source| self.survey.authoritative_node(source));
            Reverse(Suitability {
                runs_namespace_partner: partner_hosts.contains(&report.hostname),
                is_named_by_user: self.named_hosts.contains(&report.hostname),
                has_recorded_volume: recorded.any(|holder| holder.node == report.node),
                is_prepared: !report.confined && has_source,
                hosts_project: self.chosen.values().any(|home| home == host),
                is_local: self.local_host == Some(host),
                hash: Reverse(derived_id(&[own_volume.unwrap_or(self.planner.stack), host])),
            })
        });
        hosts
    }

    /// Returns the most suitable node that can run a group without data.
    async fn choose_new_home(&self, group: &Group) -> Result<String, ApiError> {
        let mut partner_hosts = Vec::new();
        let partners = self.bodies(group).filter(|body| group.partners.contains(name_of(body)));
        for info in partners.filter_map(|body| self.planner.cluster.deployed(body)) {
            partner_hosts.extend(self.nodes_of(info).await?);
        }

        let hosts = self.rank_hosts(group, &partner_hosts);
        let mut first_obstacle = None;
        for host in hosts.iter().map(|report| &report.hostname) {
            match self.find_obstacle(group, host).await? {
                None => return Ok(host.clone()),
                Some(why) => first_obstacle = first_obstacle.or(Some(format!("; on {host}, {why}"))),
            }
        }

        // The obstacle may be an error in the file, which no node would accept. Report that in preference.
        self.planner.validate().await?;
        Err(no_home_error(group, &first_obstacle.unwrap_or_default(), self.survey))
    }

    /// Returns why the group cannot run on `host`, or `None` if it can.
    async fn find_obstacle(&self, group: &Group, host: &str) -> Result<Option<String>, ApiError> {
        let report = self.survey.reports.iter().find(|report| report.hostname == host);
        if let Some(source) = report.and_then(|report| group.missing_on(report, self.survey)) {
            return Ok(Some(format!("{source} is missing")));
        }

        for mut body in self.bodies(group).cloned() {
            pin_to_host(&mut body, host);
            let why = match self.planner.placement_problem(&body).await {
                Ok(None) => continue,
                Ok(Some(problem)) => problem,
                Err(e) if e.retryable => return Err(e),
                Err(e) => e.message,
            };
            return Ok(Some(format!("{}: {why}", name_of(&body))));
        }
        Ok(None)
    }

    /// Records the group's home, with notes on it and on unused copies of the data.
    fn assign_home(&mut self, group: &Group, home: &str) {
        let services = join_with_commas(&group.services);
        self.chosen
            .extend(group.services.iter().map(|name| (name.clone(), home.to_owned())));

        for report in &self.survey.reports {
            let host = &report.hostname;
            let data = join_with_commas(group.sources_with_data(report));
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

    /// Gives the services that are in no group the home of the rest of the project, unless the file places them.
    ///
    /// Under Compose all containers share one host, and many files rely on that.
    async fn assign_homes_to_remaining_services(&mut self) -> Result<(), ApiError> {
        let cluster = self.planner.cluster;
        let services = &self.planner.requests.services;
        let unplaced = Vec::from_iter(services.iter().filter(|body| !groups::is_placed(body)));

        // If no group has a home, the project may spread over the cluster. The exception is a service with Docker's
        // socket, which sees only the containers of its own node.
        let uses_docker_socket = unplaced.iter().any(|body| mounts::has_docker_socket(body));
        // With `--only`, a group may also lack a home because its refusal was excused. The project then stays together.
        let keeps_homes =
            !self.selected.is_whole_file() && unplaced.iter().any(|body| self.deployed_home(body).is_some());
        if self.chosen.is_empty() && !uses_docker_socket && !keeps_homes {
            return Ok(());
        }

        // A service that was deployed without a home may run on any node. The project is then spread already, so
        // services keep the homes that they have, but none gains one.
        let is_project_spread = unplaced
            .iter()
            .filter_map(|body| cluster.deployed(body))
            .any(|info| home_of(info).is_none());
        let mut project_home = self.find_project_home(&unplaced);

        for body in unplaced {
            let name = name_of(body);
            let current_home = self.deployed_home(body);
            let stays_unbound = is_project_spread && current_home.is_none();
            if self.chosen.contains_key(name) || stays_unbound || !self.selected.has_body(body) {
                continue;
            }

            if project_home.is_none() {
                project_home = Some(self.choose_new_home(&Group::without_data(name)).await?);
            }
            // The current home comes first, since another would move the tasks.
            let candidates = Vec::from_iter(current_home.into_iter().chain(&project_home));
            self.assign_first_usable_home(name, &candidates).await?;
        }
        Ok(())
    }

    /// Returns the node on which the `unplaced` services should gather, if the project has one yet.
    ///
    /// In order of preference: the home just chosen for one of them, that chosen for any other service, or the home
    /// with which one of them is deployed.
    fn find_project_home(&self, unplaced: &[&Value]) -> Option<String> {
        unplaced
            .iter()
            .find_map(|body| self.chosen.get(name_of(body)))
            .or_else(|| self.chosen.values().next())
            .or_else(|| unplaced.iter().find_map(|body| self.deployed_home(body)))
            .cloned()
    }

    /// Binds the service `name` to the first of `candidates` that can run it.
    ///
    /// If none can, the service stays unbound with a note. That is no error, since it needs no data of that node.
    async fn assign_first_usable_home(&mut self, name: &str, candidates: &[&String]) -> Result<(), ApiError> {
        let group = Group::without_data(name);
        let mut last_obstacle = None;
        for &home in candidates {
            last_obstacle = if is_down(self.nodes, home) {
                Some(format!("{home} is down"))
            } else {
                self.find_obstacle(&group, home).await?
            };
            if last_obstacle.is_none() {
                self.chosen.insert(name.to_owned(), home.clone());
                self.notes
                    .push(format!("{name} stays on {home}, with the rest of the project"));
                return Ok(());
            }
        }

        if let Some(why) = last_obstacle {
            self.notes
                .push(format!("{name} runs apart from the rest of the project; {why}"));
        }
        Ok(())
    }

    /// Returns the home that an earlier deployment gave the service.
    fn deployed_home(&self, body: &Value) -> Option<&'a String> {
        self.planner.cluster.deployed(body).and_then(home_of)
    }
}

/// Builds the refusal for a group that no answering node can run. `why` is a clause about the most suitable one.
///
/// Nodes that do not answer are named first, since the group's data may be there.
fn no_home_error(group: &Group, why: &str, survey: &Survey) -> ApiError {
    let services = join_with_commas(&group.services);
    let remedy =
        "create what is missing on one node, or say where each service runs, with deploy.placement.constraints";

    let silent = survey.reports.iter().filter(|report| report.error.is_some());
    let silent = join_with_commas(silent.map(|report| &report.hostname));
    if silent.is_empty() {
        let message = format!("no single node can run {services} with all volumes and binds{why}");
        return ApiError::new(Code::Conflict, message, remedy);
    }

    let message = format!("there is no answer from {silent}, and no other node can run {services}{why}");
    let hint = format!(
        "bring {silent} back, or deploy the other services with --only SERVICE\n\
         only if none of the data is on {silent}: {remedy}"
    );
    ApiError::new(Code::Conflict, message, hint)
}
