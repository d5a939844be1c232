//! Defines `netd-proxy`, the service that runs Caddy for all HTTPS routes.
//!
//! The leader creates it, and keeps its specification equal to [`desired_spec`]. The proxy reaches the *routed*
//! services, to which routes lead, from its own network. It must join theirs only in an older cluster, or if a user has
//! made its network internal (`model/src/proxy_reach.rs`).

use std::collections::BTreeMap;

use model::{
    ApiError, Intent, Name, NodeId, ServiceSpec,
    api::EngineDescription,
    https::{DEFAULT_CONSTRAINT, IMAGE_WITHOUT_SETTING, PROXY, routed_ports, warn_of_single_proxy},
    intent::{ObjectKey, Role, Service},
    limits::MAX_PROXY_NETWORKS,
    problem::Problem,
    proxy_reach::{self, running_specs},
};
use serde_json::json;

/// The annotation that marks the proxy's service, network and secret as netd's own. On the service, its value
/// is the configured image, so that a change of that setting can be detected.
pub const OWNER_ANNOTATION: &str = "netd.proxy";
/// The path of each task's secret. A manager delivers a [`crate::Bundle`] as its content.
pub const BUNDLE_PATH: &str = "/run/secrets/netd-proxy";
/// A tmpfs with the unpacked bundle.
pub(crate) const RUN_DIR: &str = "/run/proxy";
/// The file name of Caddy's configuration. No DNS name has an underscore, so no certificate's file collides.
pub(crate) const CONFIG_FILE: &str = "_caddy.json";
pub(crate) const HTTP_PORT: u16 = 8080;
pub(crate) const HTTPS_PORT: u16 = 8443;
const NOBODY_ID: u32 = 65534;

pub fn name() -> Name {
    PROXY.parse().expect("a valid name")
}

/// Returns the proxy's service. A user's own service of the same name does not count.
pub fn find(intent: &Intent) -> Option<&Service> {
    intent
        .services
        .get(&name())
        .filter(|service| service.spec.annotations.contains_key(OWNER_ANNOTATION))
}

/// Warns if the cluster has several nodes, and only one runs the proxy, or will after the first route.
pub fn check_redundancy(intent: &Intent) -> Option<Problem> {
    let placed = find(intent).and(intent.placements.get(&name()));
    let mut hosts = intent.nodes.iter().filter(|(id, node)| match placed {
        Some(placed) => placed.contains_key(id),
        None => node.role == Role::Manager && intent.fields.cluster.https_constraints.is_none(),
    });
    let (_, first) = hosts.next()?;
    (hosts.next().is_none() && intent.nodes.len() > 1).then(|| warn_of_single_proxy(&first.hostname))
}

/// Returns the command that unpacks the bundle, deletes stale files, and runs `caddy VERB`.
///
/// It unpacks into a temporary directory (`.$$`) and renames, so that a handshake never reads half a file.
pub fn command(verb: &str) -> Vec<String> {
    let script = format!(
        "cd {RUN_DIR}; mkdir .$$; tar -xf {BUNDLE_PATH} -C .$$; for old in *; do [ -e \".$$/$old\" ] || rm -f $old; done; \
         mv -f .$$/* .; rmdir .$$; exec caddy {verb} --config {CONFIG_FILE}"
    );
    vec!["sh".into(), "-ec".into(), script]
}

/// The networks on which the proxy could reach a service.
pub(crate) fn overlay_networks<'a>(intent: &Intent, spec: &'a ServiceSpec) -> Vec<&'a Name> {
    spec.networks
        .iter()
        .filter(|name| intent.fields.network(name).docker_network.is_none())
        .collect()
}

/// Chooses the proxy's networks in a cluster whose services have these specifications.
pub(crate) fn networks<'a>(intent: &Intent, specs: impl Iterator<Item = &'a ServiceSpec>) -> Vec<Name> {
    if !proxy_reach::is_on(intent) {
        return cover_services(intent, specs);
    }

    // Only a stored service can lack a VIP, since each change gives it one.
    let without_vip = intent.services.values().filter(|service| service.vips.is_empty());
    let needed = cover_services(intent, without_vip.flat_map(running_specs));
    match find(intent) {
        Some(proxy) if may_keep_networks(intent, proxy, &needed) => proxy.spec.networks.clone(),
        _ => needed,
    }
}

/// Whether the proxy stays on the networks that it has once joined, although only `needed` are of use.
///
/// Leaving them replaces its tasks, which ends the streams of all sites. So it leaves only when its tasks are being
/// replaced anyway, or when it alone would keep a network from being removed.
fn may_keep_networks(intent: &Intent, proxy: &Service, needed: &[Name]) -> bool {
    let joined = &proxy.spec.networks;
    if is_being_replaced(proxy) || needed.iter().any(|network| !joined.contains(network)) {
        return false;
    }

    let mut unneeded = joined.iter().filter(|network| !needed.contains(network));
    unneeded.all(|network| has_other_service(intent, network))
}

fn is_being_replaced(proxy: &Service) -> bool {
    proxy.rollout.as_ref().is_some_and(|rollout| rollout.is_open())
}

fn has_other_service(intent: &Intent, network: &Name) -> bool {
    let mut others = intent.services.iter().filter(|(name, _)| name.as_str() != PROXY);
    others.any(|(_, service)| service.networks().any(|joined| joined == network))
}

/// Chooses the proxy's own network, and at least one of each routed service among `specs`.
fn cover_services<'a>(intent: &Intent, specs: impl Iterator<Item = &'a ServiceSpec>) -> Vec<Name> {
    let routed = specs.filter(|spec| !routed_ports(spec).is_empty());
    let mut unreached = Vec::from_iter(routed.map(|spec| overlay_networks(intent, spec)));
    let mut chosen = vec![name()];

    // Keep the current networks that are still of use, since a change replaces the proxy's tasks.
    if let Some(proxy) = find(intent) {
        for network in &proxy.spec.networks {
            if network.as_str() != PROXY && unreached.iter().any(|options| options.contains(&network)) {
                chosen.push(network.clone());
            }
        }
    }

    // Greedy set cover: add the network that reaches the most remaining services.
    loop {
        unreached.retain(|options| !options.iter().any(|network| chosen.contains(network)));
        let mut users = BTreeMap::<&Name, usize>::new();
        for network in unreached.iter().flatten() {
            *users.entry(network).or_default() += 1;
        }

        // Internal networks are the last choice, because they usually hold the databases.
        let has_egress = |name: &Name| intent.networks.get(name).is_none_or(|network| !network.internal);
        match users.into_iter().max_by_key(|(name, users)| (has_egress(name), *users)) {
            Some((best, _)) => chosen.push(best.clone()),
            None => return chosen,
        }
    }
}

/// Returns the specification that the routes and settings call for. A user's changes, such as limits, are kept.
pub fn desired_spec(intent: &Intent) -> Result<ServiceSpec, ApiError> {
    let mut spec = find(intent).map_or_else(initial_spec, |proxy| Ok(proxy.spec.clone()))?;
    let settings = &intent.fields.cluster;

    let image = settings.https_image.as_deref().unwrap_or(IMAGE_WITHOUT_SETTING);
    let previous_image = spec.annotations.insert(OWNER_ANNOTATION.into(), image.into());
    if previous_image.as_deref() != Some(image) {
        spec.run_mut().image = Some(image.into());
    }

    spec.placement.constraints = settings
        .https_constraints
        .clone()
        .unwrap_or_else(|| default_constraints(intent));
    spec.networks = networks(intent, intent.services.values().flat_map(running_specs));
    spec.networks.truncate(MAX_PROXY_NETWORKS);

    // Go listens with Multipath TCP by default, and the kernel refuses to close such a socket for a reload. A stored
    // proxy that lacks the variable gets it only once its tasks are replaced anyway.
    if find(intent).is_none_or(|proxy| is_being_replaced(proxy) || proxy.spec.replaces(&spec)) {
        let godebug = spec.env.entry("GODEBUG".into());
        godebug.or_insert_with(|| "multipathtcp=0".into());
    }
    Ok(spec)
}

/// Places the proxy on the managers that have Docker, or on all managers if none has.
///
/// A task on a manager without Docker would never start, and so block each update.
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
    let (with_docker, without_docker): (Vec<_>, Vec<_>) = managers.partition(has_docker);

    let mut constraints = vec![DEFAULT_CONSTRAINT.to_owned()];
    if !with_docker.is_empty() {
        constraints.extend(without_docker.iter().map(|id| format!("node.id!={id}")));
    }
    constraints
}

/// Returns the specification of a new proxy, without its image, networks and constraints.
pub fn initial_spec() -> Result<ServiceSpec, ApiError> {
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
        "env": {"XDG_CONFIG_HOME": format!("{RUN_DIR}/.config"), "XDG_DATA_HOME": format!("{RUN_DIR}/.data")},
        "run": {
            "entrypoint": command("run"),
            "user": format!("{NOBODY_ID}:{NOBODY_ID}"),
            "read_only": true,
            "cap_drop": ["ALL"],
            // The program of the official image has it as a file capability, and does not start without it.
            "cap_add": ["CAP_NET_BIND_SERVICE"],
            "mounts": [{"type": "tmpfs", "target": RUN_DIR, "mode": 0o1777}],
            "secrets": [{"source": PROXY, "uid": NOBODY_ID, "mode": 0o400}],
        },
    });
    serde_json::from_value(spec).map_err(|e| ApiError::internal("the specification of the proxy", e))
}
