//! The mounts of a service's body that can hold data.

use std::{fmt, path::Path};

use model::api::ServiceInfo;
use netd_compose::is_remote_volume;
use serde_json::{Value, json};

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Source {
    /// A name with a template ends with `*` at that place.
    Volume(String),
    Path(String),
}

impl Source {
    /// `None` for an unnamed volume, and where a template leaves nothing to look for.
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

    pub(super) fn overlaps(&self, other: &Source) -> bool {
        match (self, other) {
            (Source::Path(a), Source::Path(b)) => Path::new(a).starts_with(b) || Path::new(b).starts_with(a),
            _ => self == other,
        }
    }

    /// A project that is deployed from `/` does not own every path.
    pub(super) fn is_in(&self, folder: &Path) -> bool {
        matches!(self, Source::Path(path) if folder.parent().is_some() && Path::new(path).starts_with(folder))
    }

    fn is_of_the_system(&self) -> bool {
        matches!(self, Source::Path(path) if model::task_data::is_system_path(path))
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
    /// The file declares a volume on a server.
    pub(super) is_remote: bool,
    /// The volume must exist before the deployment.
    pub(super) is_external: bool,
}

pub(super) fn all(body: &Value) -> &[Value] {
    body["TaskTemplate"]["ContainerSpec"]["Mounts"]
        .as_array()
        .map_or(&[], Vec::as_slice)
}

pub(super) fn set(body: &mut Value, mounts: Vec<Value>) {
    if mounts != all(body) {
        body["TaskTemplate"]["ContainerSpec"]["Mounts"] = mounts.into();
    }
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// `folder` is the project's.
pub(super) fn with_data(body: &Value, folder: Option<&Path>) -> Vec<DataMount> {
    let read = |mount: &Value| {
        let source = Source::parse(text(&mount["Source"]))?;
        let options = &mount["VolumeOptions"];
        let driver = &options["DriverConfig"];
        let holds_data = !source.is_of_the_system() || folder.is_some_and(|folder| source.is_in(folder));
        holds_data.then(|| DataMount {
            writes: mount["ReadOnly"] != true,
            is_remote: is_remote_volume(text(&driver["Name"]), text(&driver["Options"]["type"])),
            // Each volume that the stack creates bears the stack's label.
            is_external: matches!(source, Source::Volume(_)) && options["Labels"].is_null(),
            source,
        })
    };
    // A volume with `o: bind` is another name of a folder.
    let folder_behind = |mount: &Value| {
        let options = &mount["VolumeOptions"]["DriverConfig"]["Options"];
        let is_bind = text(&options["o"])
            .split(',')
            .any(|flag| matches!(flag, "bind" | "rbind"));
        read(&json!({"Source": options["device"], "ReadOnly": mount["ReadOnly"]})).filter(|_| is_bind)
    };
    all(body)
        .iter()
        .flat_map(|mount| [read(mount), folder_behind(mount)])
        .flatten()
        .collect()
}

/// Such a service looks for the project's other containers on its own host.
pub(super) fn has_docker_socket(body: &Value) -> bool {
    all(body)
        .iter()
        .any(|mount| text(&mount["Source"]).ends_with("/docker.sock"))
}

/// The sources that a deployed service mounts, with the folders behind its volumes.
pub(super) fn of_deployed(info: &ServiceInfo) -> impl Iterator<Item = Source> {
    let mounts = info.service.spec.run().mounts.iter();
    let sources = mounts.flat_map(|mount| [Some(&mount.source), mount.driver_options.get("device")]);
    sources.filter_map(|source| Source::parse(source?))
}

/// A note for each writable mount that gets another source, as when a project is deployed from another folder.
pub(super) fn changed_sources(body: &Value, deployed: &ServiceInfo) -> Vec<String> {
    let written = deployed.service.spec.run().mounts.iter().filter(|had| !had.read_only);
    let changed = written.filter_map(|had| {
        let old = Source::parse(&had.source)?;
        let mount = all(body).iter().find(|mount| mount["Target"] == had.target)?;
        let new = Source::parse(text(&mount["Source"])).filter(|new| *new != old)?;
        Some(format!(
            "{} of {} becomes {new}; its files so far stay in {old}",
            had.target, deployed.name
        ))
    });
    changed.collect()
}
