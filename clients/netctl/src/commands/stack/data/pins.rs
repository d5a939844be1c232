//! Writes a service's *home*, the node with its data, into its spec in Swarm's JSON, and reads it back.

use model::api::ServiceInfo;
use netd_compose::Origin;
use serde_json::{Value, json};

use super::{
    groups::{ANY_HOME, HOME_LABEL},
    mounts::{self, Source, json_str},
};

pub(super) fn home_of(info: &ServiceInfo) -> Option<&String> {
    info.service
        .spec
        .labels
        .get(HOME_LABEL)
        .filter(|home| *home != ANY_HOME)
}

pub(super) fn pin_to_host(body: &mut Value, host: &str) {
    body["Labels"][HOME_LABEL] = host.into();
    let constraints = &mut body["TaskTemplate"]["Placement"]["Constraints"];
    let existing = constraints.as_array().into_iter().flatten().cloned();
    *constraints = existing.chain([json!(format!("node.hostname=={host}"))]).collect();
}

/// Stops another node from creating an empty directory in place of a bind-mounted path of the project.
///
/// `runs_here` means that the service's home is netctl's own node, which has the project's directory.
pub(super) fn forbid_creating_project_paths(
    body: &mut Value,
    origin: &Origin,
    deployed: Option<&ServiceInfo>,
    runs_here: bool,
) {
    let mut edited = mounts::of_body(body).to_vec();
    for mount in &mut edited {
        let is_project_file =
            Source::parse(json_str(&mount["Source"])).is_some_and(|source| source.is_in(&origin.folder));
        if !is_project_file || mount["BindOptions"]["CreateMountpoint"] != true {
            continue;
        }

        // A deployed mount keeps its option, since a change would replace the tasks.
        let may_create = deployed
            .and_then(|info| creates_source(info, mount))
            .unwrap_or(runs_here);
        mount["BindOptions"]["CreateMountpoint"] = may_create.into();
    }
    mounts::replace(body, edited);
}

/// Whether the deployed service creates the missing source of `mount`. `None` if it lacks that mount.
fn creates_source(deployed: &ServiceInfo, mount: &Value) -> Option<bool> {
    let spec = &deployed.service.spec;
    let target = json_str(&mount["Target"]);
    let is_mounted = spec
        .run()
        .mounts
        .iter()
        .any(|existing| existing.target == target && mount["Source"] == existing.source);
    if !is_mounted {
        return None;
    }
    Some(
        spec.bind_options
            .get(target)
            .is_some_and(|options| options.create_source),
    )
}
