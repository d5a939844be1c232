//! Groups the services of a Compose project that must share a node, and finds the node with each group's
//! data.
//!
//! Services form a [`Group`] if they mount the same local *source* (a volume or a host path), or share a
//! namespace. The node that has the group's data is its *holder*; `homes` then binds the services to it.
//!
//! A *body* is a service's spec in Swarm's JSON. The [`Survey`] has each node's report of its data, and the
//! *register*: the managers' record of which copy of a volume is current. `named_hosts` are the values of
//! `--data-on`.

use std::{collections::BTreeSet, path::Path};

use model::{ApiError, Code, ServiceSpec, api::DataReport};
use netd_compose::joined_services;
use netd_util::shell::Word;
use serde_json::Value;

use super::{
    join_with_commas,
    mounts::{self, DataMount, Source, json_str},
    survey::{Survey, stores_of},
};
use crate::commands::stack::plan::name_of;

/// Names the node to which netctl has bound a service. In a file, the value `any` forbids that.
pub(super) const HOME_LABEL: &str = ServiceSpec::HOME_LABEL;
pub(super) const ANY_HOME: &str = "any";
const CHOOSE_NODE_HINT: &str = "name the node whose data counts: add --data-on NODE";

/// Services that are connected by the local data that they mount, or by the namespaces that they share.
#[derive(Debug, Clone, Default)]
pub(super) struct Group {
    pub(super) services: BTreeSet<String>,
    pub(super) mounts: BTreeSet<DataMount>,
    /// The services whose namespaces others join. A global one is on each node, and not listed.
    pub(super) partners: BTreeSet<String>,
    /// The file's constraints. Services with different ones each have their own copy of a volume.
    pub(super) constraints: BTreeSet<String>,
}

/// Returns the file's placement constraints without blanks, except those generated from the key `platform`.
fn file_constraints(body: &Value) -> BTreeSet<String> {
    let constraints = body["TaskTemplate"]["Placement"]["Constraints"]
        .as_array()
        .into_iter()
        .flatten();
    let constraints = constraints.map(|constraint| json_str(constraint).replace(' ', ""));
    constraints
        .filter(|constraint| !constraint.starts_with("node.platform."))
        .collect()
}

/// Whether the file says anything about the service's nodes.
pub(super) fn is_placed(body: &Value) -> bool {
    let placement = &body["TaskTemplate"]["Placement"];
    may_run_anywhere(body)
        || !file_constraints(body).is_empty()
        || placement["Preferences"].get(0).is_some()
        || placement["MaxReplicas"].as_u64() > Some(0)
}

fn may_run_anywhere(body: &Value) -> bool {
    body["Mode"]["Global"].is_object()
        || body["Mode"]["GlobalJob"].is_object()
        || body["Labels"][HOME_LABEL] == ANY_HOME
}

/// Returns the services whose namespaces `body` joins, except global ones.
fn namespace_partners<'b>(body: &'b Value, bodies: &'b [Value]) -> impl Iterator<Item = &'b Value> {
    let named = joined_services(body).filter_map(|name| bodies.iter().find(|other| name_of(other) == name));
    named.filter(|other| !other["Mode"]["Global"].is_object())
}

/// Refuses to bind only one of two services that share a namespace.
pub(super) fn check_partners(bodies: &[Value]) -> Result<(), ApiError> {
    for body in bodies {
        if let Some(other) =
            namespace_partners(body, bodies).find(|other| may_run_anywhere(other) != may_run_anywhere(body))
        {
            let message = format!(
                "{} joins a namespace of {}, but only one of them may run on any node",
                name_of(body),
                name_of(other)
            );
            let hint = format!("give `mode: global` or `{HOME_LABEL}: {ANY_HOME}` to both or to neither");
            return Err(ApiError::new(Code::Invalid, message, hint));
        }
    }
    Ok(())
}

/// Partitions the services into groups, and returns those that need a single node.
///
/// A group whose replicas the file spreads over nodes is left out, unless one of its services `has_home`
/// already.
pub(super) fn find_groups(
    bodies: &[Value],
    project_dir: &Path,
    survey: &Survey,
    has_home: impl Fn(&Value) -> bool,
) -> Vec<Group> {
    let mut groups: Vec<Group> = Vec::new();
    for body in bodies.iter().filter(|body| !may_run_anywhere(body)) {
        let mounts = mounts::data_mounts(body, Some(project_dir)).into_iter();
        let mut group = Group {
            services: [name_of(body).to_owned()].into(),
            mounts: mounts.filter(|mount| is_local(mount, project_dir, survey)).collect(),
            partners: namespace_partners(body, bodies)
                .map(|other| name_of(other).to_owned())
                .collect(),
            constraints: file_constraints(body),
        };
        // This service may connect several earlier groups.
        while let Some(index) = groups.iter().position(|other| other.shares_with(&group)) {
            let other = groups.remove(index);
            group.services.extend(other.services);
            group.mounts.extend(other.mounts);
            group.partners.extend(other.partners);
            group.constraints.extend(other.constraints);
        }
        groups.push(group);
    }

    let is_spread =
        |body: &&Value| is_placed(body) && body["Mode"]["Replicated"]["Replicas"].as_u64() > Some(1) && !has_home(body);
    let spread = BTreeSet::from_iter(bodies.iter().filter(is_spread).map(|body| name_of(body).to_owned()));
    groups.retain(|group| {
        let has_data_on_one_node = !group.mounts.is_empty() && !group.services.is_subset(&spread);
        has_data_on_one_node || !group.partners.is_empty()
    });
    groups
}

/// Whether it matters on which node a task with this mount runs.
///
/// It does not for network storage, or for a read-only file of the host that every node has.
fn is_local(mount: &DataMount, project_dir: &Path, survey: &Survey) -> bool {
    let is_host_file = matches!(mount.source, Source::Path(_)) && !mount.writes && !mount.source.is_in(project_dir);
    let has_usable_copy = |report| {
        stores_of(report, &mount.source)
            .iter()
            .any(|store| store.remote || (is_host_file && !store.empty))
    };
    let answered = Vec::from_iter(survey.reports.iter().filter(|report| report.data.is_some()));
    if mount.has_plugin {
        let mut stores = answered.into_iter().flat_map(|report| stores_of(report, &mount.source));
        return stores.any(|store| !store.remote);
    }
    !mount.is_remote && (answered.is_empty() || !answered.into_iter().all(has_usable_copy))
}

fn has_files(report: &DataReport, source: &Source) -> bool {
    stores_of(report, source).iter().any(|store| !store.empty)
}

impl Group {
    /// Returns a group of one service that shares nothing.
    pub(super) fn without_data(service: &str) -> Group {
        Group {
            services: [service.to_owned()].into(),
            ..Group::default()
        }
    }

    /// Whether two groups must be merged, because they share a namespace or a copy of a source.
    fn shares_with(&self, other: &Group) -> bool {
        let constraints_agree =
            self.constraints.is_empty() || other.constraints.is_empty() || self.constraints == other.constraints;
        let shares_namespace =
            !self.partners.is_disjoint(&other.services) || !other.partners.is_disjoint(&self.services);
        shares_namespace || (constraints_agree && self.mounts.iter().any(|mount| other.uses(&mount.source)))
    }

    pub(super) fn uses(&self, source: &Source) -> bool {
        self.mounts.iter().any(|mount| mount.source.overlaps(source))
    }

    /// Returns the sources for which one node's copy cannot replace another's: volumes, and paths that are
    /// written. Files that are only read may be on many nodes.
    pub(super) fn stateful_sources(&self) -> impl Iterator<Item = &Source> {
        let changes = |mount: &&DataMount| mount.writes || matches!(mount.source, Source::Volume(_));
        self.mounts.iter().filter(changes).map(|mount| &mount.source)
    }

    /// Returns the stateful sources in which the reporting node has local files.
    pub(super) fn sources_with_data(&self, report: &DataReport) -> BTreeSet<&Source> {
        let has_data = |source: &&Source| {
            stores_of(report, source)
                .iter()
                .any(|store| !store.empty && !store.remote)
        };
        self.stateful_sources().filter(has_data).collect()
    }

    /// Returns the node that the file or `--data-on` names, if it may have the group's data.
    ///
    /// A named node that is known to have none is ignored, so that naming a node never trades data for an empty
    /// copy.
    pub(super) fn named_holder<'s>(&self, survey: &'s Survey, named_hosts: &[String]) -> Option<&'s str> {
        let may_hold = |report: &&DataReport| {
            !self.sources_with_data(report).is_empty() || self.stateful_sources().next().is_none()
        };

        let mut named = self
            .host_in_file()
            .into_iter()
            .chain(named_hosts.iter().map(String::as_str));
        let report = named.find_map(|host| {
            survey
                .reports
                .iter()
                .find(|report| report.hostname == host)
                .filter(may_hold)
        })?;
        Some(&report.hostname)
    }

    /// Refuses a node that has only a part of the group's data, since the rest would start empty there.
    pub(super) fn require_whole_copy(&self, survey: &Survey, host: &str) -> Result<(), ApiError> {
        let Some(host_report) = survey
            .reports
            .iter()
            .find(|report| report.hostname == host && report.data.is_some())
        else {
            return Ok(());
        };

        for other in &survey.reports {
            let lacking = &self.sources_with_data(other) - &self.sources_with_data(host_report);
            if !lacking.is_empty() {
                let message = format!(
                    "{host} has only a part of the data of {}: it lacks {}, which {} has",
                    join_with_commas(&self.services),
                    join_with_commas(lacking),
                    other.hostname
                );
                let hint = format!(
                    "copy a bind to {host}, and move a volume with `netctl volume move NAME {host}`\n\
                     to start without it, add the constraint node.hostname=={host} and leave out --data-on",
                    host = Word(&host)
                );
                return Err(ApiError::new(Code::Conflict, message, hint));
            }
        }
        Ok(())
    }

    fn host_in_file(&self) -> Option<&str> {
        self.constraints
            .iter()
            .find_map(|constraint| constraint.strip_prefix("node.hostname=="))
    }

    /// Returns a source that must exist, but that the reporting node would create empty: an external volume, or
    /// a read-only path that has files on a trusted node. Returns `None` also if the node did not answer.
    pub(super) fn missing_on(&self, report: &DataReport, survey: &Survey) -> Option<&Source> {
        report.data.as_ref()?;

        let missing = self.mounts.iter().find(|mount| {
            let lacks_external_volume = mount.is_external && stores_of(report, &mount.source).is_empty();
            let is_read_only_path = !mount.writes && matches!(mount.source, Source::Path(_));
            let exists_elsewhere = is_read_only_path
                && survey
                    .reports
                    .iter()
                    .any(|other| !other.confined && has_files(other, &mount.source));
            lacks_external_volume || (exists_elsewhere && !has_files(report, &mount.source))
        })?;
        Some(&missing.source)
    }

    /// The node that the register names for the group's volumes, if it has all of the data.
    fn recorded_holder<'s>(&self, survey: &'s Survey) -> Option<&'s str> {
        let home = self
            .stateful_sources()
            .find_map(|source| survey.authoritative_node(source))?;
        let all_answer = survey.reports.iter().all(|report| report.error.is_none());
        // A source that the register does not place could be on a node that has not answered.
        let agrees = |source| {
            survey
                .authoritative_node(source)
                .map_or(all_answer, |other| other.node == home.node)
        };
        let is_complete =
            !self.sources_with_data(home).is_empty() && self.require_whole_copy(survey, &home.hostname).is_ok();
        (is_complete && self.stateful_sources().all(agrees)).then_some(&home.hostname)
    }

    /// Refuses to start empty after a volume has moved to a node that is gone.
    fn require_no_lost_copy(&self, survey: &Survey) -> Result<(), ApiError> {
        let mut lost = self
            .stateful_sources()
            .filter(|source| survey.authoritative_node(source).is_none());
        let Some(copy) = lost.find_map(|source| survey.unusable_copy(source)) else {
            return Ok(());
        };

        let name = &copy.name;
        let host = &copy.hostname;
        let message = format!("no node has the current copy of the volume {name}; a move has left another on {host}");
        let hint = format!(
            "to run on that: netctl volume use {name} {host}\nto start empty: netctl volume rm {name} --node {host}",
            name = Word(&name),
            host = Word(&host)
        );
        Err(ApiError::new(Code::Conflict, message, hint))
    }

    /// Refuses to guess the holder while a node that may have the data has not answered.
    ///
    /// By naming a node, in the file or with `--data-on`, the user rules out the others.
    fn require_answers(&self, survey: &Survey, named_hosts: &[String]) -> Result<(), ApiError> {
        let may_be_anywhere =
            named_hosts.is_empty() && self.host_in_file().is_none() && self.stateful_sources().next().is_some();
        for report in &survey.reports {
            let host = &report.hostname;
            let must_answer = may_be_anywhere || named_hosts.contains(host);
            if must_answer && let Some(error) = &report.error {
                let services = join_with_commas(&self.services);
                let message = format!(
                    "{host} may have data of {services}, but does not say: {}",
                    error.message
                );
                let hint =
                    format!("deploy again when {host} answers\nif it has none, name another node with --data-on NODE");
                return Err(ApiError::new(Code::Conflict, message, hint));
            }
        }
        Ok(())
    }

    /// The node that has the group's data; `None` if it has none yet. Refuses where only the operator can know.
    pub(super) fn holder<'s>(&self, survey: &'s Survey, named_hosts: &[String]) -> Result<Option<&'s str>, ApiError> {
        let services = join_with_commas(&self.services);
        let holders = Vec::from_iter(
            survey
                .reports
                .iter()
                .filter(|report| !self.sources_with_data(report).is_empty()),
        );
        if let Some(named) = self.named_holder(survey, named_hosts) {
            return Ok(Some(named));
        }
        if let Some(chosen) = self.recorded_holder(survey) {
            return Ok(Some(chosen));
        }

        self.require_answers(survey, named_hosts)?;

        let describe_copy = |report: &&DataReport| {
            format!(
                "{} has {}",
                report.hostname,
                join_with_commas(self.sources_with_data(report))
            )
        };
        match holders[..] {
            [] => self.require_no_lost_copy(survey).map(|()| None),
            // A confined worker is not trusted: it could attract tasks and secrets by claiming to have their data.
            [only] if only.confined => {
                let message = format!(
                    "by its own word, the confined worker {}; it would get the tasks and secrets of {services}",
                    describe_copy(&only)
                );
                Err(ApiError::new(
                    Code::Conflict,
                    message,
                    format!("if that is right, add --data-on {}", Word(&only.hostname)),
                ))
            }
            [only] => Ok(Some(&only.hostname)),
            _ => {
                let copies = Vec::from_iter(holders.iter().map(describe_copy)).join("; ");
                let message = format!("the data of {services} is on several nodes: {copies}");
                let shared = format!(
                    "if all nodes mount the same storage there, set `{HOME_LABEL}: {ANY_HOME}` in deploy.labels"
                );
                Err(ApiError::new(
                    Code::Conflict,
                    message,
                    format!("{CHOOSE_NODE_HINT}\n{shared}"),
                ))
            }
        }
    }
}
