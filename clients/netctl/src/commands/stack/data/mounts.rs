//! Finds the mounts that can hold data in a service's *body*, its spec in Swarm's JSON.

use std::{fmt, path::Path};

use model::{
    api::ServiceInfo,
    storage::{Storage, is_shared_file_system},
};
use serde_json::{Value, json};

/// Ends a volume pattern in a search request, and matches any rest of a name.
const WILDCARD: char = '*';

/// Where a mount's files are on a node: in a named volume, or at a path of the host.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    /// A volume's name. One with a template is a pattern: `db_{{.Task.Slot}}` becomes `db_*`.
    Volume(String),
    Path(String),
}

impl Source {
    /// Parses a mount's source. Returns `None` for an unnamed volume, and if a template leaves nothing to
    /// search for.
    pub(super) fn parse(text: &str) -> Option<Source> {
        match text.split_once("{{") {
            None if text.starts_with('/') => Some(Source::Path(text.to_owned())),
            None if !text.is_empty() => Some(Source::Volume(text.to_owned())),
            Some((start, _)) if !start.is_empty() && !start.starts_with('/') => {
                Some(Source::Volume(format!("{start}{WILDCARD}")))
            }
            _ => None,
        }
    }

    /// Returns the name of a single volume, or `None` for a path or a pattern.
    pub(super) fn exact_volume_name(&self) -> Option<&str> {
        match self {
            Source::Volume(name) if !name.ends_with(WILDCARD) => Some(name),
            _ => None,
        }
    }

    /// Whether both are the same volume, or one path contains the other.
    pub(super) fn overlaps(&self, other: &Source) -> bool {
        match (self, other) {
            (Source::Path(a), Source::Path(b)) => Path::new(a).starts_with(b) || Path::new(b).starts_with(a),
            _ => self == other,
        }
    }

    /// Whether this is a path inside the project's directory. A project deployed from `/` does not own every
    /// path.
    pub(super) fn is_in(&self, project_dir: &Path) -> bool {
        matches!(self, Source::Path(path) if project_dir.parent().is_some() && Path::new(path).starts_with(project_dir))
    }

    fn is_of_the_system(&self) -> bool {
        matches!(self, Source::Path(path) if matches!(Storage::of_bind(path), Storage::None | Storage::System))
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

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct DataMount {
    pub(super) source: Source,
    pub(super) writes: bool,
    /// The file declares the volume on network storage.
    pub(super) is_remote: bool,
    /// The volume has a plug-in. Only a node that has the volume knows whether other nodes reach it.
    pub(super) has_plugin: bool,
    /// The volume must exist before the deployment.
    pub(super) is_external: bool,
}

pub(super) fn of_body(body: &Value) -> &[Value] {
    body["TaskTemplate"]["ContainerSpec"]["Mounts"]
        .as_array()
        .map_or(&[], Vec::as_slice)
}

/// Sets the body's mounts. A body without any does not gain an empty list.
pub(super) fn replace(body: &mut Value, mounts: Vec<Value>) {
    if mounts != of_body(body) {
        body["TaskTemplate"]["ContainerSpec"]["Mounts"] = mounts.into();
    }
}

pub(super) fn json_str(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the mounts that may hold data. System paths do not, unless they are inside `project_dir`.
pub(super) fn data_mounts(body: &Value, project_dir: Option<&Path>) -> Vec<DataMount> {
    let mut found = Vec::new();
    for mount in of_body(body) {
        found.extend(parse_data_mount(mount, project_dir));

        // A volume with `o: bind` is another name for a directory, so that directory counts too.
        let options = &mount["VolumeOptions"]["DriverConfig"]["Options"];
        let is_bind = json_str(&options["o"])
            .split(',')
            .any(|flag| matches!(flag, "bind" | "rbind"));
        if is_bind {
            let bind = json!({"Source": options["device"], "ReadOnly": mount["ReadOnly"]});
            found.extend(parse_data_mount(&bind, project_dir));
        }
    }
    found
}

fn parse_data_mount(mount: &Value, project_dir: Option<&Path>) -> Option<DataMount> {
    let source = Source::parse(json_str(&mount["Source"]))?;
    if source.is_of_the_system() && !project_dir.is_some_and(|dir| source.is_in(dir)) {
        return None;
    }

    let options = &mount["VolumeOptions"];
    let driver = &options["DriverConfig"];
    Some(DataMount {
        writes: mount["ReadOnly"] != true,
        has_plugin: !matches!(json_str(&driver["Name"]), "" | "local"),
        is_remote: is_shared_file_system(json_str(&driver["Options"]["type"])),
        // Each volume that the stack creates bears the stack's label.
        is_external: matches!(source, Source::Volume(_)) && options["Labels"].is_null(),
        source,
    })
}

/// Whether the service mounts Docker's socket. It then looks for the project's other containers on its own
/// host.
pub(super) fn has_docker_socket(body: &Value) -> bool {
    of_body(body)
        .iter()
        .any(|mount| json_str(&mount["Source"]).ends_with("/docker.sock"))
}

/// The sources that a deployed service mounts, with the folders behind its volumes.
pub(super) fn deployed_sources(info: &ServiceInfo) -> impl Iterator<Item = Source> {
    let mounts = info.service.spec.run().mounts.iter();
    let sources = mounts.flat_map(|mount| [Some(&mount.source), mount.driver_options.get("device")]);
    sources.filter_map(|source| Source::parse(source?))
}

/// A note for each writable mount that gets another source, as when a project is deployed from another folder.
pub(super) fn changed_sources(body: &Value, deployed: &ServiceInfo) -> Vec<String> {
    let written = deployed
        .service
        .spec
        .run()
        .mounts
        .iter()
        .filter(|old_mount| !old_mount.read_only);
    let changed = written.filter_map(|old_mount| {
        let old = Source::parse(&old_mount.source)?;
        let mount = of_body(body).iter().find(|mount| mount["Target"] == old_mount.target)?;
        let new = Source::parse(json_str(&mount["Source"])).filter(|new| *new != old)?;
        Some(format!(
            "{} of {} becomes {new}; its files so far stay in {old}",
            old_mount.target, deployed.name
        ))
    });
    changed.collect()
}
