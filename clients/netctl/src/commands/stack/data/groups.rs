//! Services that need one node's disk, and the nodes that have their data.

use std::{collections::BTreeSet, path::Path};

use model::{ApiError, Code, ServiceSpec, api::DataReport};
use netd_compose::joined_services;
use serde_json::Value;

use super::{
    listed,
    mounts::{self, DataMount, Source, text},
    survey::{Survey, silence, stores},
};
use crate::commands::stack::plan::name_in;

/// Names the node to which netctl has bound a service. In a file, the value `any` forbids that.
pub(super) const HOME_LABEL: &str = ServiceSpec::HOME_LABEL;
pub(super) const ANY_HOME: &str = "any";
const CHOOSE: &str = "name the node whose data counts: add --data-on NODE";

/// Services that are connected by the local data that they mount, or by the namespaces that they share.
#[derive(Debug, Default)]
pub(super) struct Group {
    pub(super) services: BTreeSet<String>,
    pub(super) mounts: BTreeSet<DataMount>,
    /// The services whose namespaces others join. A global one is on each node, and not listed.
    pub(super) partners: BTreeSet<String>,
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

fn partners<'b>(body: &'b Value, bodies: &'b [Value]) -> impl Iterator<Item = &'b Value> {
    let named = joined_services(body).filter_map(|name| bodies.iter().find(|other| name_in(other) == name));
    named.filter(|other| !other["Mode"]["Global"].is_object())
}

/// Refuses to bind only one of two services that share a namespace.
pub(super) fn check_partners(bodies: &[Value]) -> Result<(), ApiError> {
    for body in bodies {
        if let Some(other) = partners(body, bodies).find(|other| is_everywhere(other) != is_everywhere(body)) {
            let message = format!(
                "{} joins a namespace of {}, but only one of them may run on any node",
                name_in(body),
                name_in(other)
            );
            let hint = format!("give `mode: global` or `{HOME_LABEL}: {ANY_HOME}` to both or to neither");
            return Err(ApiError::new(Code::Invalid, message, hint));
        }
    }
    Ok(())
}

/// Leaves out a group whose replicas the file spreads, unless one of its services `has_home` already.
pub(super) fn find(bodies: &[Value], folder: &Path, survey: &Survey, has_home: impl Fn(&Value) -> bool) -> Vec<Group> {
    let mut groups: Vec<Group> = Vec::new();
    for body in bodies.iter().filter(|body| !is_everywhere(body)) {
        let mounts = mounts::with_data(body, Some(folder)).into_iter();
        let mut group = Group {
            services: [name_in(body).to_owned()].into(),
            mounts: mounts.filter(|mount| is_local(mount, folder, survey)).collect(),
            partners: partners(body, bodies).map(|other| name_in(other).to_owned()).collect(),
            constraints: constraints(body),
        };
        while let Some(at) = groups.iter().position(|other| other.shares_with(&group)) {
            let other = groups.remove(at);
            group.services.extend(other.services);
            group.mounts.extend(other.mounts);
            group.partners.extend(other.partners);
            group.constraints.extend(other.constraints);
        }
        groups.push(group);
    }
    let is_spread =
        |body: &&Value| is_placed(body) && body["Mode"]["Replicated"]["Replicas"].as_u64() > Some(1) && !has_home(body);
    let spread = BTreeSet::from_iter(bodies.iter().filter(is_spread).map(|body| name_in(body).to_owned()));
    groups
        .retain(|group| !group.partners.is_empty() || !(group.mounts.is_empty() || group.services.is_subset(&spread)));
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
    let answered = Vec::from_iter(survey.reports.iter().filter(|report| report.data.is_some()));
    !mount.is_remote && (answered.is_empty() || !answered.into_iter().all(will_do))
}

impl Group {
    fn shares_with(&self, other: &Group) -> bool {
        let agree =
            self.constraints.is_empty() || other.constraints.is_empty() || self.constraints == other.constraints;
        let joins = |a: &Group, b: &Group| !a.partners.is_disjoint(&b.services);
        joins(self, other) || joins(other, self) || (agree && self.mounts.iter().any(|mount| other.uses(&mount.source)))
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
        let Some(own) = survey
            .reports
            .iter()
            .find(|report| report.hostname == host && report.data.is_some())
        else {
            return Ok(());
        };
        for other in &survey.reports {
            let lacking = &self.data_on(other) - &self.data_on(own);
            if !lacking.is_empty() {
                let message = format!(
                    "{host} has only a part of the data of {}: it lacks {}, which {} has",
                    listed(&self.services),
                    listed(lacking),
                    other.hostname
                );
                let hint = format!(
                    "copy a bind to {host}, and move a volume with `netctl volume move NAME {host}`\n\
                     to start without it, add the constraint node.hostname=={host} and leave out --data-on"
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
                && survey.reports.iter().any(|other| !other.confined && has_files(other));
            (mount.is_external && stores(report, &mount.source).is_empty()) || (is_read_elsewhere && !has_files(report))
        };
        self.mounts.iter().find(is_missing).map(|mount| &mount.source)
    }

    /// The node that the register names for the group's volumes, if it has all of the data.
    fn recorded_holder<'s>(&self, survey: &'s Survey) -> Option<&'s str> {
        let home = self.changing().find_map(|source| survey.chosen(source))?;
        let all_answer = survey.reports.iter().all(|report| silence(report).is_none());
        let agrees = |source| {
            survey
                .chosen(source)
                .map_or(all_answer, |other| other.node == home.node)
        };
        let is_whole = !self.data_on(home).is_empty() && self.require_whole_copy(survey, &home.hostname).is_ok();
        (is_whole && self.changing().all(agrees)).then_some(&home.hostname)
    }

    /// Refuses to start empty after a volume has moved to a node that is gone.
    fn require_no_lost_copy(&self, survey: &Survey) -> Result<(), ApiError> {
        let mut lost = self.changing().filter(|source| survey.chosen(source).is_none());
        let Some(copy) = lost.find_map(|source| survey.unusable_copy(source)) else {
            return Ok(());
        };
        let (name, host) = (&copy.name, &copy.hostname);
        let message = format!("no node has the current copy of the volume {name}; a move has left another on {host}");
        let hint = format!(
            "to run on that: netctl volume use {name} {host}\nto start empty: netctl volume rm {name} --node {host}"
        );
        Err(ApiError::new(Code::Conflict, message, hint))
    }

    /// The node that has the group's data; `None` if it has none yet. Refuses where only the operator can know.
    pub(super) fn holder<'s>(&self, survey: &'s Survey, data_on: &[String]) -> Result<Option<&'s str>, ApiError> {
        let services = listed(&self.services);
        let holders = Vec::from_iter(survey.reports.iter().filter(|report| !self.data_on(report).is_empty()));
        if let Some(named) = self.named_holder(survey, data_on) {
            return Ok(Some(named));
        }
        if let Some(chosen) = self.recorded_holder(survey) {
            return Ok(Some(chosen));
        }
        let is_open = data_on.is_empty() && self.host_in_file().is_none() && self.changing().next().is_some();
        for report in survey
            .reports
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
            [] => self.require_no_lost_copy(survey).map(|()| None),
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
