//! Services that need one node's disk, and the nodes that have their data.

use std::{collections::BTreeSet, path::Path};

use model::{ApiError, Code, api::DataReport};
use serde_json::Value;

use super::{
    listed,
    mounts::{self, DataMount, Source, text},
    survey::{Survey, silence, stores},
};
use crate::commands::stack::plan::name_in;

/// Names the node to which netctl has bound a service. In a file, the value `any` forbids that.
pub(super) const HOME_LABEL: &str = "netd.stack.home";
pub(super) const ANY_HOME: &str = "any";
const CHOOSE: &str = "name the node whose data counts: add --data-on NODE";

/// Services that are connected by the local data that they mount.
#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) services: BTreeSet<String>,
    pub(super) mounts: BTreeSet<DataMount>,
    /// The file's constraints. Services with different ones each have their own copy of a volume.
    pub(super) constraints: BTreeSet<String>,
}

/// The constraints that the file has, without the one that stands for `platform`.
fn constraints(body: &Value) -> BTreeSet<String> {
    let all = body["TaskTemplate"]["Placement"]["Constraints"]
        .as_array()
        .into_iter()
        .flatten();
    let all = all.map(|constraint| text(constraint).replace(' ', ""));
    all.filter(|constraint| !constraint.starts_with("node.platform."))
        .collect()
}

/// Whether the file says anything about the service's nodes.
pub(super) fn is_placed(body: &Value) -> bool {
    let placement = &body["TaskTemplate"]["Placement"];
    is_everywhere(body)
        || !constraints(body).is_empty()
        || placement["Preferences"].get(0).is_some()
        || placement["MaxReplicas"].as_u64() > Some(0)
}

fn is_everywhere(body: &Value) -> bool {
    body["Mode"]["Global"].is_object()
        || body["Mode"]["GlobalJob"].is_object()
        || body["Labels"][HOME_LABEL] == ANY_HOME
}

/// Leaves out a group whose replicas the file spreads, unless one of its services `has_home` already.
pub(super) fn find(bodies: &[Value], folder: &Path, survey: &Survey, has_home: impl Fn(&Value) -> bool) -> Vec<Group> {
    let mut groups: Vec<Group> = Vec::new();
    for body in bodies.iter().filter(|body| !is_everywhere(body)) {
        let mounts = mounts::with_data(body, Some(folder)).into_iter();
        let mut group = Group {
            services: [name_in(body).to_owned()].into(),
            mounts: mounts.filter(|mount| is_local(mount, folder, survey)).collect(),
            constraints: constraints(body),
        };
        while let Some(at) = groups.iter().position(|other| other.shares_with(&group)) {
            let other = groups.remove(at);
            group.services.extend(other.services);
            group.mounts.extend(other.mounts);
            group.constraints.extend(other.constraints);
        }
        if !group.mounts.is_empty() {
            groups.push(group);
        }
    }
    let is_spread =
        |body: &&Value| is_placed(body) && body["Mode"]["Replicated"]["Replicas"].as_u64() > Some(1) && !has_home(body);
    let spread = BTreeSet::from_iter(bodies.iter().filter(is_spread).map(|body| name_in(body).to_owned()));
    groups.retain(|group| !group.services.is_subset(&spread));
    groups
}

/// Whether it matters on which node a task with this mount runs.
fn is_local(mount: &DataMount, folder: &Path, survey: &Survey) -> bool {
    let is_host_file = matches!(mount.source, Source::Path(_)) && !mount.writes && !mount.source.is_in(folder);
    let will_do = |report| {
        stores(report, &mount.source)
            .iter()
            .any(|store| store.remote || (is_host_file && !store.empty))
    };
    let answered = Vec::from_iter(survey.0.iter().filter(|report| report.data.is_some()));
    !mount.is_remote && (answered.is_empty() || !answered.into_iter().all(will_do))
}

impl Group {
    fn shares_with(&self, other: &Group) -> bool {
        let agree =
            self.constraints.is_empty() || other.constraints.is_empty() || self.constraints == other.constraints;
        agree && self.mounts.iter().any(|mount| other.uses(&mount.source))
    }

    pub(super) fn uses(&self, source: &Source) -> bool {
        self.mounts.iter().any(|mount| mount.source.overlaps(source))
    }

    /// The sources for which one node's copy cannot stand for another's. Files that are only read may be on many nodes.
    pub(super) fn changing(&self) -> impl Iterator<Item = &Source> {
        let changes = |mount: &&DataMount| mount.writes || matches!(mount.source, Source::Volume(_));
        self.mounts.iter().filter(changes).map(|mount| &mount.source)
    }

    /// Those of them in which this node has data.
    pub(super) fn data_on(&self, report: &DataReport) -> BTreeSet<&Source> {
        let has_data = |source: &&Source| stores(report, source).iter().any(|store| !store.empty && !store.remote);
        self.changing().filter(has_data).collect()
    }

    /// The node that the operator or the file has chosen among the copies. Naming a node never abandons data for none.
    pub(super) fn named_holder<'s>(&self, survey: &'s Survey, data_on: &[String]) -> Option<&'s str> {
        let may_hold = |report: &&DataReport| {
            let is_too_old_to_say = report.data.is_none() && silence(report).is_none();
            is_too_old_to_say || !self.data_on(report).is_empty() || self.changing().next().is_none()
        };
        let mut named = self
            .host_in_file()
            .into_iter()
            .chain(data_on.iter().map(String::as_str));
        let report = named.find_map(|host| survey.0.iter().find(|report| report.hostname == host).filter(may_hold))?;
        Some(&report.hostname)
    }

    /// Refuses a node that has only a part of the group's data, since the rest would start empty there.
    pub(super) fn require_whole_copy(&self, survey: &Survey, host: &str) -> Result<(), ApiError> {
        let Some(own) = survey
            .0
            .iter()
            .find(|report| report.hostname == host && report.data.is_some())
        else {
            return Ok(());
        };
        for other in &survey.0 {
            let lacking = &self.data_on(other) - &self.data_on(own);
            if !lacking.is_empty() {
                let message = format!(
                    "{host} has only a part of the data of {}: it lacks {}, which {} has",
                    listed(&self.services),
                    listed(lacking),
                    other.hostname
                );
                let hint = format!(
                    "copy that to {host}; or, to start without it, add the constraint node.hostname=={host} and leave out --data-on"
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

    /// A source that this node would replace by an empty one.
    pub(super) fn missing_on(&self, report: &DataReport, survey: &Survey) -> Option<&Source> {
        report.data.as_ref()?;
        let is_missing = |mount: &&DataMount| {
            let has_files = |report: &DataReport| stores(report, &mount.source).iter().any(|store| !store.empty);
            let is_read_elsewhere = !mount.writes
                && matches!(mount.source, Source::Path(_))
                && survey.0.iter().any(|other| !other.confined && has_files(other));
            (mount.is_external && stores(report, &mount.source).is_empty()) || (is_read_elsewhere && !has_files(report))
        };
        self.mounts.iter().find(is_missing).map(|mount| &mount.source)
    }

    /// The node that has the group's data; `None` if it has none yet. Refuses where only the operator can know.
    pub(super) fn holder<'s>(&self, survey: &'s Survey, data_on: &[String]) -> Result<Option<&'s str>, ApiError> {
        let services = listed(&self.services);
        let holders = Vec::from_iter(survey.0.iter().filter(|report| !self.data_on(report).is_empty()));
        if let Some(named) = self.named_holder(survey, data_on) {
            return Ok(Some(named));
        }
        let is_open = data_on.is_empty() && self.host_in_file().is_none() && self.changing().next().is_some();
        for report in survey
            .0
            .iter()
            .filter(|report| is_open || data_on.contains(&report.hostname))
        {
            if let Some(why) = silence(report) {
                let host = &report.hostname;
                let message = format!("{host} may have data of {services}, but does not say: {why}");
                let hint =
                    format!("deploy again when {host} answers\nif it has none, name another node with --data-on NODE");
                return Err(ApiError::new(Code::Conflict, message, hint));
            }
        }
        let has = |report: &&DataReport| format!("{} has {}", report.hostname, listed(self.data_on(report)));
        match holders[..] {
            [] => Ok(None),
            [only] if only.confined => {
                let message = format!(
                    "by its own word, the confined worker {}; it would get the tasks and secrets of {services}",
                    has(&only)
                );
                Err(ApiError::new(
                    Code::Conflict,
                    message,
                    format!("if that is right, add --data-on {}", only.hostname),
                ))
            }
            [only] => Ok(Some(&only.hostname)),
            _ => {
                let copies = Vec::from_iter(holders.iter().map(has)).join("; ");
                let message = format!("the data of {services} is on several nodes: {copies}");
                let shared = format!(
                    "if all nodes mount the same storage there, set `{HOME_LABEL}: {ANY_HOME}` in deploy.labels"
                );
                Err(ApiError::new(Code::Conflict, message, format!("{CHOOSE}\n{shared}")))
            }
        }
    }
}
