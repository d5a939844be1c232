//! Frees deployed services of a Compose project from a dead *home*, without the project's files.

use std::{collections::BTreeMap, path::Path};

use model::{
    ApiError, Name, ServiceSpec,
    api::{DataSearch, NodeHealth, NodeView},
    task_data::is_unnamed_volume,
};
use netd_client::Client;
use netd_swarm::service;

use super::{
    groups::{self, ANY_HOME, HOME_LABEL},
    survey::Survey,
};

/// Whether `host` is dead. A preview of the placement shows that only after the cluster's `node-grace`.
pub(super) fn is_down(nodes: &[NodeView], host: &str) -> bool {
    // A host that has joined again is listed twice.
    let mut named = nodes.iter().filter(|node| node.hostname == host).peekable();
    named.peek().is_some() && named.all(|node| node.health == NodeHealth::Down)
}

/// Returns a specification without a home for each of `candidates` that needs nothing of its dead home.
pub(in crate::commands::stack) async fn free_from_dead_homes(
    netd: &Client,
    stack: &str,
    project: &BTreeMap<&Name, &ServiceSpec>,
    candidates: &[Name],
    notes: &mut Vec<String>,
) -> Result<Vec<(Name, ServiceSpec)>, ApiError> {
    let mut homes = find_dispensable_homes(project);
    homes.retain(|name, _| candidates.contains(name));
    if homes.is_empty() {
        return Ok(Vec::new());
    }

    // A search waits for each node's answer or death, so the list then shows a death of the last seconds too.
    let search = DataSearch {
        project: Some(stack.to_owned()),
        ..DataSearch::default()
    };
    Survey::ask(netd, &search).await?;
    let nodes = netd.list::<NodeView>("/v1/nodes").await?.items;

    let mut freed = Vec::new();
    for (name, home) in homes.into_iter().filter(|(_, home)| is_down(&nodes, home)) {
        let pin = format!("node.hostname=={home}");
        let mut spec = project[name].clone();
        spec.labels.remove(HOME_LABEL);
        spec.placement
            .constraints
            .retain(|rule| !rule.eq_ignore_ascii_case(&pin));

        notes.push(format!(
            "{name} runs apart from the rest of the project; {home} is down"
        ));
        freed.push((name.clone(), spec));
    }
    Ok(freed)
}

/// Returns the homes of the services that share neither data nor a namespace there.
fn find_dispensable_homes<'a>(project: &BTreeMap<&'a Name, &'a ServiceSpec>) -> BTreeMap<&'a Name, &'a String> {
    let bodies = Vec::from_iter(project.iter().map(|(name, spec)| service::spec(name, spec, &())));
    let groups = groups::find_groups(&bodies, Path::new("/"), &Survey::default(), |_| true);

    let mut homes = BTreeMap::new();
    for (&name, &spec) in project {
        let mut grouped = groups.iter().flat_map(|group| &group.services);
        let needs_home = grouped.any(|other| other.eq_ignore_ascii_case(name.as_str())) || writes_ungrouped_files(spec);
        if !needs_home && let Some(home) = spec.labels.get(HOME_LABEL).filter(|home| *home != ANY_HOME) {
            homes.insert(name, home);
        }
    }
    homes
}

/// Whether the service may write local files that groups ignore: those in an unnamed volume, or at a path of the
/// system such as `/run`. The project's directory is unknown here, and may be such a path.
fn writes_ungrouped_files(spec: &ServiceSpec) -> bool {
    let mut written = spec.run().mounts.iter().filter(|mount| !mount.read_only);
    written.any(|mount| {
        is_unnamed_volume(mount) || (mount.source.starts_with('/') && !mount.source.ends_with("/docker.sock"))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_service_without_local_files_can_leave_its_home() {
        let name: Name = "shop_web".parse().unwrap();
        for (source, read_only, can_leave) in [
            ("/var/run/docker.sock", false, true),
            ("/proc", true, true),
            ("rows", false, false),
            ("rows", true, false),
            ("", false, false),
            ("/srv/shop/nginx.conf", true, false),
            ("/run/shop/rows", false, false),
        ] {
            let mount = json!({"source": source, "target": "/data", "read_only": read_only});
            let spec = json!({"labels": {HOME_LABEL: "n1"}, "run": {"image": "web", "mounts": [mount]}});
            let spec: ServiceSpec = serde_json::from_value(spec).unwrap();

            let homes = find_dispensable_homes(&[(&name, &spec)].into());
            assert_eq!(homes.contains_key(&name), can_leave, "{source}");
        }
    }
}
