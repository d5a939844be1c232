//! Finds the services that need one node: those that mount the same local source, or share a namespace.

use std::collections::BTreeSet;

use model::{ApiError, Code, Name, STACK_LABEL, ServiceSpec, api::DataReport, spec::Mode, storage::Storage};

use super::{
    Homes,
    pins::{ANY_HOME, HOME_LABEL, file_constraints, home_of, is_placed, may_run_anywhere},
};
use crate::stacks::project::survey::{Source, data_mounts};

/// Services that need one node.
#[derive(Default)]
pub(super) struct Group<'a> {
    pub(super) services: BTreeSet<&'a Name>,
    /// The sources for which one node's copy cannot replace another's: volumes, and paths that are written.
    pub(super) stateful: BTreeSet<Source>,
    /// The paths that are only read, and the external volumes. A node would create them empty.
    pub(super) required: BTreeSet<Source>,
    /// The services whose namespaces others join.
    pub(super) partners: BTreeSet<&'a Name>,
    /// The file's constraints. Services with different ones each have their own copy of a volume.
    pub(super) constraints: BTreeSet<&'a String>,
}

impl Group<'_> {
    pub(super) fn uses(&self, source: &Source) -> bool {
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

    pub(super) fn data_on(&self, report: &DataReport) -> BTreeSet<&Source> {
        self.stateful
            .iter()
            .filter(|source| source.has_local_files_on(report))
            .collect()
    }
}

impl<'a> Homes<'a> {
    pub(super) fn find_groups(&self) -> Result<Vec<Group<'a>>, ApiError> {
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
}
