//! Asks all nodes what they have of a stack's volumes and paths, and joins their reports with the register.

use std::{collections::BTreeSet, fmt, path::Path};

use model::{
    ApiError, Code, NodeId, ServiceSpec,
    api::{DataReport, DataSearch, DataStore, NodeData, NodeHealth, RecordedCopy, StackSpec},
    register::CopyState,
    spec::{Mount, MountKind},
    storage::Storage,
    task_data::is_random_name,
};

use crate::volumes::leader::{Leader, MAX_SOURCES};

/// Where a mount's files are on a node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    /// A volume's name. One with a template is a pattern: `db_{{.Task.Slot}}` becomes `db_*`.
    Volume(String),
    Path(String),
}

impl Source {
    /// Returns `None` for an unnamed volume, and if a template leaves nothing to search for.
    pub(super) fn parse(text: &str) -> Option<Source> {
        match text.split_once("{{") {
            None if text.starts_with('/') => Some(Source::Path(text.to_owned())),
            None if !text.is_empty() => Some(Source::Volume(text.to_owned())),
            Some((start, _)) if !start.is_empty() && !start.starts_with('/') => {
                Some(Source::Volume(format!("{start}*")))
            }
            _ => None,
        }
    }

    /// Whether both are the same volume, or one path contains the other.
    pub(super) fn overlaps(&self, other: &Source) -> bool {
        match (self, other) {
            (Source::Path(first), Source::Path(second)) => model::handover::is_nested(first, second),
            _ => self == other,
        }
    }

    /// Whether this is a path inside the project's `directory`. A project in `/` does not own every path.
    pub(super) fn is_in(&self, directory: &str) -> bool {
        let directory = Path::new(directory);
        matches!(self, Source::Path(path) if directory.parent().is_some() && Path::new(path).starts_with(directory))
    }

    /// Returns what one node has of it. A pattern can match several volumes.
    pub(super) fn stores_on<'r>(&self, report: &'r DataReport) -> Vec<&'r DataStore> {
        let Some(data) = &report.data else { return Vec::new() };
        match self {
            Source::Path(path) => Vec::from_iter(data.paths.get(path)),
            Source::Volume(pattern) => {
                let matching = data
                    .volumes
                    .iter()
                    .filter(|(name, _)| DataSearch::matches(pattern, name));
                matching.map(|(_, store)| store).collect()
            }
        }
    }

    pub(super) fn has_local_files_on(&self, report: &DataReport) -> bool {
        self.stores_on(report).iter().any(|store| !store.empty && !store.remote)
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Volume(name) => write!(f, "the volume {name}"),
            Source::Path(path) => f.write_str(path),
        }
    }
}

/// Returns the mounts that may hold data, each with its source. Paths of the system do not, except in `directory`.
pub(super) fn data_mounts<'a>(spec: &'a ServiceSpec, directory: &str) -> Vec<(Source, &'a Mount)> {
    let mut found = Vec::new();
    for mount in spec.run().mounts.iter().filter(|mount| mount.kind != MountKind::Tmpfs) {
        // A volume with `o: bind` is another name for a directory, so that directory counts too.
        let mut flags = mount
            .driver_options
            .get("o")
            .into_iter()
            .flat_map(|flags| flags.split(','));
        let is_bind = flags.any(|flag| matches!(flag, "bind" | "rbind"));
        let device = mount.driver_options.get("device").filter(|_| is_bind);

        for source in [&mount.source]
            .into_iter()
            .chain(device)
            .filter_map(|text| Source::parse(text))
        {
            let is_of_system = matches!(&source, Source::Path(path) if matches!(Storage::of_bind(path), Storage::None | Storage::System));
            if !is_of_system || source.is_in(directory) {
                found.push((source, mount));
            }
        }
    }
    found
}

#[derive(Default)]
pub(super) struct Survey {
    /// One for each node, with either its data or an error. Empty if the stack has nothing to search for.
    pub(super) reports: Vec<DataReport>,
    pub(super) register: Vec<RecordedCopy>,
}

impl Survey {
    pub(super) async fn take(leader: &Leader, request: &StackSpec) -> Survey {
        let intent = leader.intent();
        let project = request.project.as_ref();
        let register = project
            .map(|_| cluster::volumes::recorded_copies(&intent))
            .unwrap_or_default();

        let mut sources = BTreeSet::new();
        let search = DataSearch {
            project: project.map(|project| project.name.clone()),
            ..DataSearch::default()
        };
        for (name, service) in &request.services {
            let mounts = data_mounts(&service.spec, project.map_or("", |project| &project.directory));
            sources.extend(mounts.into_iter().map(|(source, _)| source));
            // The file does not name the volumes that an earlier deployment has taken over.
            let adopted = register
                .iter()
                .filter(|copy| copy.former_users.contains(name) && is_random_name(&copy.name));
            sources.extend(adopted.map(|copy| Source::Volume(copy.name.clone())));
        }
        if sources.is_empty() && project.is_none() {
            return Survey::default();
        }

        let sources = Vec::from_iter(sources);
        let mut reports: Vec<DataReport> = Vec::new();
        for chunk in sources
            .chunks(MAX_SOURCES / 2)
            .chain(sources.is_empty().then_some(&[][..]))
        {
            let mut search = search.clone();
            for source in chunk.iter().cloned() {
                match source {
                    Source::Volume(name) => search.volumes.insert(name),
                    Source::Path(path) => search.paths.insert(path),
                };
            }
            merge_reports(&mut reports, search_nodes(leader, &search).await);
        }
        Survey::new(reports, register)
    }

    /// The source of a finished move and the target of an unfinished one count as empty.
    pub(super) fn new(mut reports: Vec<DataReport>, register: Vec<RecordedCopy>) -> Survey {
        for copy in register.iter().filter(|copy| is_unusable(copy)) {
            let report = reports.iter_mut().find(|report| report.node == copy.node);
            if let Some(store) = report.and_then(|report| report.data.as_mut()?.volumes.get_mut(&copy.name)) {
                store.empty = true;
            }
        }
        Survey { reports, register }
    }

    pub(super) fn report_of(&self, host: &str) -> Option<&DataReport> {
        // A host that has joined again is listed twice.
        let named = self.reports.iter().filter(|report| report.hostname == host);
        named.max_by_key(|report| report.data.is_some())
    }

    pub(super) fn recorded(&self, source: &Source) -> impl Iterator<Item = &RecordedCopy> {
        let copies = self.register.iter();
        copies.filter(move |copy| matches!(source, Source::Volume(pattern) if DataSearch::matches(pattern, &copy.name)))
    }

    /// Returns the one node whose copy counts for the managers: tasks have used it last, or the operator has chosen it.
    pub(super) fn recorded_node(&self, source: &Source) -> Option<NodeId> {
        let mut copies = Vec::from_iter(self.recorded(source).filter(|copy| !is_unusable(copy)));
        if copies.iter().any(|copy| !copy.services.is_empty()) {
            copies.retain(|copy| !copy.services.is_empty());
        } else if copies.iter().any(|copy| !copy.former_users.is_empty()) {
            copies.retain(|copy| !copy.former_users.is_empty());
        } else {
            copies.retain(|copy| copy.left_by.is_empty());
        }
        let node = copies.first()?.node;
        let is_clear = copies
            .iter()
            .all(|copy| copy.node == node && copy.state == CopyState::Current);
        // The register also has the copies of nodes that have left the cluster.
        (is_clear && self.reports.iter().any(|report| report.node == node)).then_some(node)
    }

    pub(super) fn describe_silent_nodes(&self) -> impl Iterator<Item = String> {
        self.reports.iter().filter_map(|report| {
            let why = &report.error.as_ref()?.message;
            Some(format!(
                "the volumes and containers of {} were not checked: {why}",
                report.hostname
            ))
        })
    }
}

pub(super) fn is_unusable(copy: &RecordedCopy) -> bool {
    matches!(copy.state, CopyState::Outdated | CopyState::Incoming)
}

/// Runs `search` on all nodes that are not known to be dead.
pub(in crate::stacks) async fn search_nodes(leader: &Leader, search: &DataSearch) -> Vec<DataReport> {
    let intent = leader.intent();
    let facts = leader.member.facts();
    let (dead, asked): (Vec<_>, Vec<_>) = intent
        .nodes
        .keys()
        .copied()
        .partition(|node| facts.health.get(node) == Some(&NodeHealth::Down));

    let mut answers = Vec::from_iter(
        leader
            .search(search)
            .on_each::<NodeData>(asked.into_iter().collect())
            .await,
    );
    let is_down = ApiError::new(Code::Unavailable, "the node is down", "");
    answers.extend(dead.into_iter().map(|node| (node, Err(is_down.clone()))));
    let reports = answers.into_iter().map(|(node, answer)| DataReport {
        node,
        hostname: leader.hostname(node),
        confined: intent.is_confined(node),
        error: answer.as_ref().err().cloned(),
        data: answer.ok(),
    });
    reports.collect()
}

/// A node that has missed a part of the search counts as silent.
fn merge_reports(reports: &mut Vec<DataReport>, further: Vec<DataReport>) {
    for report in further {
        let Some(known) = reports.iter_mut().find(|known| known.node == report.node) else {
            reports.push(report);
            continue;
        };
        match (&mut known.data, report.data) {
            (Some(data), Some(mut more)) => {
                data.volumes.append(&mut more.volumes);
                data.paths.append(&mut more.paths);
            }
            _ => {
                known.data = None;
                known.error = known.error.take().or(report.error);
            }
        }
    }
}
