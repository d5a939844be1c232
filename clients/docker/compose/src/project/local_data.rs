//! Finds the services that need one node's disk. Under Compose they all have the same.

use std::collections::BTreeSet;
use std::path::Path;

use serde_json::Value;

use crate::namespace::Namespace;
use crate::tree::{entries, is_empty, items, text};

/// Services that are connected by the local data that they mount.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DataGroup {
    pub services: BTreeSet<String>,
    /// Names of local volumes.
    pub volumes: BTreeSet<String>,
    /// Bind sources in the project's folder.
    pub paths: BTreeSet<String>,
    /// Whether the file says where all these services run.
    pub is_placed: bool,
}

impl DataGroup {
    pub fn sources(&self) -> impl Iterator<Item = &String> {
        self.volumes.iter().chain(&self.paths)
    }

    fn overlaps(&self, other: &DataGroup) -> bool {
        let nested = |a: &String, b: &String| Path::new(a).starts_with(b) || Path::new(b).starts_with(a);
        self.sources().any(|a| other.sources().any(|b| nested(a, b)))
    }
}

pub(super) fn groups(namespace: Namespace, folder: &Path, notes: &mut Vec<String>) -> Vec<DataGroup> {
    let mut groups: Vec<DataGroup> = Vec::new();
    for (_, service) in entries(&namespace.document["services"]) {
        let mut group = of_service(namespace, service, folder);
        for other in Vec::from_iter(groups.extract_if(.., |other| other.overlaps(&group))) {
            group.services.extend(other.services);
            group.volumes.extend(other.volumes);
            group.paths.extend(other.paths);
            group.is_placed &= other.is_placed;
        }
        if group.sources().next().is_some() {
            groups.push(group);
        }
    }
    for (key, _) in entries(&namespace.document["volumes"]).filter(|(_, volume)| volume["external"] == true) {
        notes.push(format!(
            "volumes.{key} is external: a node that lacks it makes an empty one, so give its services a constraint"
        ));
    }
    groups
}

fn of_service(namespace: Namespace, service: &Value, folder: &Path) -> DataGroup {
    let mut group = DataGroup {
        services: [text(&service["name"]).to_owned()].into(),
        is_placed: is_placed(&service["deploy"]),
        ..DataGroup::default()
    };
    for mount in items(&service["volumes"]) {
        let source = text(&mount["source"]);
        if mount["type"] == "bind" && folder.parent().is_some() && Path::new(source).starts_with(folder) {
            group.paths.insert(source.to_owned());
        } else if let Ok((name, volume)) = namespace.find("volume", source)
            && is_local(volume)
        {
            group.volumes.insert(name);
        }
    }
    group
}

fn is_placed(deploy: &Value) -> bool {
    let placement = &deploy["placement"];
    let mut constraints = items(&placement["constraints"]).iter();
    text(&deploy["mode"]).starts_with("global")
        || constraints.any(|constraint| !text(constraint).starts_with("node.platform."))
        || !is_empty(&placement["preferences"])
        || !is_empty(&placement["max_replicas_per_node"])
}

fn is_local(volume: &Value) -> bool {
    let is_remote = matches!(
        text(&volume["driver_opts"]["type"]),
        "nfs" | "nfs4" | "cifs" | "smb3" | "ceph"
    );
    volume["external"] != true && matches!(text(&volume["driver"]), "" | "local") && !is_remote
}
