//! The service `netd-proxy`.

use std::collections::BTreeMap;

use model::{
    ApiError, Intent, Name, NodeId, ServiceSpec,
    api::EngineDescription,
    https::{DEFAULT_CONSTRAINT, DEFAULT_IMAGE, PROXY},
    intent::{ObjectKey, Role, Service},
};
use serde_json::json;

/// Marks the service, the network and the secret as netd's. On the service it holds the image as the setting names it.
pub const MARK: &str = "netd.proxy";
/// The secret of each task. A manager delivers a [`crate::Bundle`] in its place.
pub const BUNDLE: &str = "/run/secrets/netd-proxy";
/// A tmpfs with the unpacked bundle.
pub(crate) const FOLDER: &str = "/run/proxy";
/// No DNS name has an underscore, so no certificate has this name.
pub(crate) const CONFIG: &str = "_caddy.json";
pub(crate) const HTTP_PORT: u16 = 8080;
pub(crate) const HTTPS_PORT: u16 = 8443;
/// The limit of every service.
pub(crate) const MAX_NETWORKS: usize = 16;
const NOBODY: u32 = 65534;

pub fn name() -> Name {
    PROXY.parse().expect("a valid name")
}

/// `None` also if a user's own service has the name.
pub fn find(intent: &Intent) -> Option<&Service> {
    intent
        .services
        .get(&name())
        .filter(|service| service.spec.annotations.contains_key(MARK))
}

/// Unpacks the bundle, and calls `caddy VERB`. A handshake never reads half a file, since `mv` renames.
pub fn command(verb: &str) -> Vec<String> {
    let script = format!(
        "cd {FOLDER}; mkdir .$$; tar -xf {BUNDLE} -C .$$; for old in *; do [ -e \".$$/$old\" ] || rm -f $old; done; \
         mv -f .$$/* .; rmdir .$$; exec caddy {verb} --config {CONFIG}"
    );
    vec!["sh".into(), "-ec".into(), script]
}

/// The networks on which the proxy could reach a service.
pub(crate) fn ways_to<'a>(intent: &Intent, spec: &'a ServiceSpec) -> Vec<&'a Name> {
    spec.networks
        .iter()
        .filter(|name| intent.fields.network(name).docker_network.is_none())
        .collect()
}

/// Its own network, and one of each routed service. It keeps those that it has, since a change replaces its tasks.
pub(crate) fn networks<'a>(intent: &Intent, specs: impl Iterator<Item = &'a ServiceSpec>) -> Vec<Name> {
    let routed = specs.filter(|spec| !spec.fields.https.is_empty());
    let mut unreached = Vec::from_iter(routed.map(|spec| ways_to(intent, spec)));
    let had = find(intent).map_or(&[][..], |proxy| &proxy.spec.networks);
    let mut chosen = vec![name()];
    let kept = had
        .iter()
        .filter(|had| had.as_str() != PROXY && unreached.iter().any(|ways| ways.contains(had)));
    chosen.extend(kept.cloned());
    loop {
        unreached.retain(|ways| !ways.iter().any(|way| chosen.contains(way)));
        let mut users = BTreeMap::<&Name, usize>::new();
        for way in unreached.iter().flatten() {
            *users.entry(way).or_default() += 1;
        }
        // A network without a way out usually has the databases.
        let is_open = |name: &Name| intent.networks.get(name).is_none_or(|network| !network.internal);
        match users.into_iter().max_by_key(|(name, users)| (is_open(name), *users)) {
            Some((best, _)) => chosen.push(best.clone()),
            None => return chosen,
        }
    }
}

/// The proxy as the routes and settings need it. Fields that a user has changed, such as limits, stay.
pub fn wanted(intent: &Intent) -> Result<ServiceSpec, ApiError> {
    let mut spec = find(intent).map_or_else(first_spec, |proxy| Ok(proxy.spec.clone()))?;
    let settings = &intent.fields.cluster;
    let image = settings.https_image.as_deref().unwrap_or(DEFAULT_IMAGE);
    if spec.annotations.insert(MARK.into(), image.into()).as_deref() != Some(image) {
        spec.run_mut().image = Some(image.into());
    }
    spec.placement.constraints = settings
        .https_constraints
        .clone()
        .unwrap_or_else(|| default_constraints(intent));
    spec.networks = networks(intent, intent.services.values().flat_map(running_specs));
    spec.networks.truncate(MAX_NETWORKS);
    Ok(spec)
}

/// A task on a manager without Docker would never start, and so hold up each update.
fn default_constraints(intent: &Intent) -> Vec<String> {
    let managers = intent
        .nodes
        .iter()
        .filter(|(_, node)| node.role == Role::Manager)
        .map(|(id, _)| *id);
    let has_docker = |id: &NodeId| {
        intent
            .record(&ObjectKey::Node(*id))
            .annotations
            .contains_key(EngineDescription::ANNOTATION)
    };
    let (with, without): (Vec<_>, Vec<_>) = managers.partition(has_docker);
    let excluded = without
        .iter()
        .filter(|_| !with.is_empty())
        .map(|id| format!("node.id!={id}"));
    [DEFAULT_CONSTRAINT.to_owned()].into_iter().chain(excluded).collect()
}

/// The specifications that its tasks run, the newest first.
pub(crate) fn running_specs(service: &Service) -> impl Iterator<Item = &ServiceSpec> {
    let pending = service.rollout.iter().flat_map(|rollout| &rollout.pending);
    [&service.spec].into_iter().chain(pending.map(|pending| &*pending.spec))
}

pub fn first_spec() -> Result<ServiceSpec, ApiError> {
    // A failed update pauses beside the old tasks. After a rollback the leader would only try again.
    let update = json!({"order": "start-first", "parallelism": 0, "monitor_ms": 1500});
    let spec = json!({
        "mode": "global",
        "attachable": false,
        "prefer": ["node"],
        "update": update,
        "rollback": update,
        "publish": [
            {"published": 80, "target": HTTP_PORT, "proto": "tcp"},
            {"published": 443, "target": HTTPS_PORT, "proto": "tcp"},
        ],
        "env": {"XDG_CONFIG_HOME": format!("{FOLDER}/.config"), "XDG_DATA_HOME": format!("{FOLDER}/.data")},
        "run": {
            "entrypoint": command("run"),
            "user": format!("{NOBODY}:{NOBODY}"),
            "read_only": true,
            "cap_drop": ["ALL"],
            // The program of the official image has it as a file capability, and does not start without it.
            "cap_add": ["CAP_NET_BIND_SERVICE"],
            "mounts": [{"type": "tmpfs", "target": FOLDER, "mode": 0o1777}],
            "secrets": [{"source": PROXY, "uid": NOBODY, "mode": 0o400}],
        },
    });
    serde_json::from_value(spec).map_err(|e| ApiError::internal("the specification of the proxy", e))
}
