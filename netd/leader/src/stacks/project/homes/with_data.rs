//! Keeps a group with its data, and refuses where only the user can know which node has it.

use std::collections::BTreeSet;

use model::{ApiError, Code, Name, api::DataReport, spec::Mode};
use netd_util::shell::Word;

use super::{
    Homes,
    groups::Group,
    pins::{ANY_HOME, HOME_LABEL, home_of},
};
use crate::stacks::project::{
    list,
    survey::{Source, data_mounts, is_unusable},
};

impl<'a> Homes<'a> {
    /// Leaves a deployed group where it is, or takes one to its data. Returns false if it has neither tasks nor data.
    pub(super) fn keep_with_data(&mut self, group: &Group<'a>) -> Result<bool, ApiError> {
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
}
