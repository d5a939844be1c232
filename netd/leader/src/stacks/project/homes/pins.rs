//! Reads and writes a home in a service's specification: a label, and a constraint on the host name.

use std::collections::BTreeSet;

use model::{
    ServiceSpec,
    spec::{BindOptions, Mode},
};

use crate::stacks::project::survey::Source;

pub(super) const HOME_LABEL: &str = ServiceSpec::HOME_LABEL;
/// The value of that label by which a file keeps a service from getting a home.
pub(super) const ANY_HOME: &str = "any";

pub(super) fn may_run_anywhere(spec: &ServiceSpec) -> bool {
    spec.mode == Mode::Global || spec.labels.get(HOME_LABEL).is_some_and(|home| home == ANY_HOME)
}

/// The constraints without those that the key `platform` has become.
pub(super) fn file_constraints(spec: &ServiceSpec) -> impl Iterator<Item = &String> {
    spec.placement
        .constraints
        .iter()
        .filter(|rule| !rule.starts_with("node.platform."))
}

/// Whether the file says anything about the service's nodes.
pub(super) fn is_placed(spec: &ServiceSpec) -> bool {
    let placement = &spec.placement;
    may_run_anywhere(spec)
        || file_constraints(spec).next().is_some()
        || !placement.spread.is_empty()
        || placement.max_per_node.is_some()
}

pub(super) fn home_of(spec: &ServiceSpec) -> Option<&String> {
    spec.labels.get(HOME_LABEL).filter(|home| *home != ANY_HOME)
}

/// The constraint comes after those of the file.
pub(super) fn pin(spec: &mut ServiceSpec, host: &str, stored: Option<&ServiceSpec>) {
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

pub(super) fn unpin(spec: &mut ServiceSpec) {
    let Some(home) = home_of(spec) else { return };
    let pin = format!("node.hostname=={home}");
    let constraints = &mut spec.placement.constraints;
    if let Some(index) = constraints.iter().rposition(|rule| rule.eq_ignore_ascii_case(&pin)) {
        constraints.remove(index);
    }
    spec.labels.remove(HOME_LABEL);
}

/// Stops a node without the project's `directory` from creating an empty one in place of a path in it.
pub(super) fn forbid_creating_project_paths(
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
