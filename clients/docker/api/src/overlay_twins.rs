//! Manages *twins*: the networks in the local dockerd that stand for the cluster's networks.
//!
//! dockerd can attach a container only to a network of its own. So when a plain container joins an overlay, a twin with
//! the driver of netd-docker-driver is created on demand. A cluster network with a local driver, such as macvlan, has
//! twins of that driver instead, which netd-run creates too.
//!
//! Clients never see a twin. It has its overlay's name, so only the ids in dockerd's responses must be replaced. In
//! this module, `local` is dockerd's description of one of its networks.

use std::time::Duration;

use model::api::{DockerNetwork, NetworkInfo};
use netd_swarm::{Error, Filters, Result, network};
use netd_util::shell::Word;
use serde_json::{Map, Value, json};
use tokio::{sync::Mutex, time::timeout};

use crate::{
    dockerd::Dockerd,
    http::{Query, escape},
    mirror::{Cluster, Mirror},
};

const DRIVER: &str = "netd";
/// The label of a twin that holds its overlay's id.
pub(crate) const LABEL: &str = DockerNetwork::LABEL;
/// Marks a twin that accepts `--ip`. Twins outlive upgrades, so one may lack it.
const FIXED_ADDRESSES_LABEL: &str = "netd.fixed-addresses";
/// Pause after a removal that failed.
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Serializes the changes of twins. Docker 20.10 lets concurrent requests create two networks of one name.
static CHANGE_LOCK: Mutex<()> = Mutex::const_new(());

/// Finds the overlay that Docker's clients know by exactly this name.
pub(crate) fn overlay_named<'a>(cluster: &'a Cluster, name: &str) -> Option<&'a NetworkInfo> {
    // The ingress network is `default` in netd, whatever clients call it.
    let keys = [&name.to_ascii_lowercase(), "default"];
    let mut candidates = keys.into_iter().filter_map(|key| cluster.networks.get(key));
    candidates.find(|info| network::name(info) == name)
}

/// Finds the overlay of which `local` is the twin. A user may have made the twin by hand, without the label.
pub(crate) fn overlay_of<'a>(cluster: &'a Cluster, local: &Value) -> Option<&'a NetworkInfo> {
    overlay_named(cluster, local["Name"].as_str()?).filter(|info| is_twin(local, info))
}

fn is_twin(local: &Value, info: &NetworkInfo) -> bool {
    match owner(local) {
        Some(id) => id == info.meta.id,
        None => local["Driver"] == DRIVER && local["IPAM"]["Options"]["network"] == info.name.as_str(),
    }
}

/// Returns the id of the cluster's network that `local` was made for.
pub(crate) fn owner(local: &Value) -> Option<&str> {
    DockerNetwork::owner(local)
}

/// Whether clients must not see `local`: it is a twin, or belongs to a swarm that dockerd is still in.
pub(crate) fn is_hidden(cluster: &Cluster, local: &Value) -> bool {
    owner(local).is_some() || local["Scope"] == "swarm" || overlay_of(cluster, local).is_some()
}

/// Lists dockerd's networks that may be twins.
pub(crate) async fn list(dockerd: &Dockerd) -> Result<Vec<Value>> {
    let mut networks: Vec<Value> = serde_json::from_value(dockerd.get("/networks").await?).unwrap_or_default();
    networks.retain(|local| local["Driver"] == DRIVER || owner(local).is_some());
    Ok(networks)
}

/// Creates the twin of `info` unless it exists. Replaces the twin of an earlier overlay of the same name.
pub(crate) async fn ensure(dockerd: &Dockerd, info: &NetworkInfo) -> Result<()> {
    let name = network::name(info);
    let _guard = CHANGE_LOCK.lock().await;
    match list(dockerd).await?.iter().find(|local| local["Name"] == name) {
        Some(local) if is_twin(local, info) => return Ok(()),
        Some(stale) if owner(stale).is_some() => remove(dockerd, stale).await?,
        _ => {}
    }

    if let Some(local) = network::docker_network(info) {
        let refused = |e| Error::new(500, format!("Could not attach to network {name}: {e}"));
        return create_local(dockerd, &local).await.map_err(refused);
    }

    let twin = json!({
        "Name": name,
        "CheckDuplicate": true,
        "Driver": DRIVER,
        // dockerd allows `--ip` only in a subnet that was named. This one covers a network that grows.
        "IPAM": {"Driver": DRIVER, "Options": {"network": info.name}, "Config": [{"Subnet": "0.0.0.0/0"}]},
        "EnableIPv6": info.network.subnet6.is_some(),
        "Internal": info.network.internal,
        "Labels": {LABEL: info.meta.id, FIXED_ADDRESSES_LABEL: ""},
    });
    dockerd.post("/networks/create", &twin).await.map(drop).map_err(|e| {
        let hint = match e.status {
            404 => "; try: systemctl enable --now netd-docker-driver",
            _ => "",
        };
        // After a 404, `docker run` would pull the image.
        Error::new(500, format!("Could not attach to network {name}: {e}{hint}"))
    })
}

/// Replaces the twin of `info` if it lacks [`FIXED_ADDRESSES_LABEL`], and so refuses `--ip`.
///
/// Fails while that twin has containers, since they refer to it by id.
pub(crate) async fn allow_fixed_addresses(dockerd: &Dockerd, info: &NetworkInfo) -> Result<()> {
    let guard = CHANGE_LOCK.lock().await;
    let twins = list(dockerd).await?;
    let is_old = |twin: &&Value| owner(twin) == Some(&info.meta.id) && twin["Labels"][FIXED_ADDRESSES_LABEL].is_null();
    let Some(old) = twins.iter().find(is_old) else {
        return Ok(());
    };

    let name = network::name(info);
    let filters = escape(&json!({"network": [name]}).to_string());
    let users = dockerd
        .get(&format!("/containers/json?all=1&filters={filters}"))
        .await?;
    if let Some(user) = users[0]["Names"][0].as_str().map(|user| user.trim_start_matches('/')) {
        return Err(Error::invalid(format!(
            "fixed addresses on {name} need this node's containers to leave it once, since they joined under an older netd; \
             try: docker network disconnect {name} {user}",
            name = Word(&name),
            user = Word(&user)
        )));
    }

    remove(dockerd, old).await?;
    drop(guard);
    ensure(dockerd, info).await
}

/// Creates the twin of a network with a local driver.
///
/// With `--config-from`, this may first need a temporary network: see [`DockerNetwork::probe`].
async fn create_local(dockerd: &Dockerd, local: &DockerNetwork) -> Result<()> {
    let mut config = match local.config_from() {
        Some(name) => Some(dockerd.get(&format!("/networks/{}", escape(&name))).await?),
        None => None,
    };
    if let Some((name, body)) = config.as_ref().and_then(|config| local.probe(config)) {
        match dockerd.post("/networks/create", &body).await {
            // A conflict means that an interrupted attempt has left the probe behind, which serves as well.
            Err(e) if e.status != 409 => return Err(e),
            _ => config = Some(dockerd.get(&format!("/networks/{name}")).await?),
        }
        dockerd.delete(&format!("/networks/{name}")).await?;
    }

    dockerd
        .post("/networks/create", &local.body(config.as_ref()))
        .await
        .map(drop)
}

async fn remove(dockerd: &Dockerd, twin: &Value) -> Result<()> {
    let path = format!("/networks/{}", twin["Id"].as_str().unwrap_or_default());
    match dockerd.delete(&path).await {
        Err(e) if e.status != 404 => Err(e),
        _ => Ok(()),
    }
}

/// Removes the twins and probes whose overlay is gone. Tries all of them, and returns the first error.
pub(crate) async fn sweep(dockerd: &Dockerd, mirror: &Mirror) -> Result<()> {
    let _guard = CHANGE_LOCK.lock().await;
    let twins = list(dockerd).await?;
    let cluster = match mirror.member().await {
        Ok(cluster) => cluster,
        Err(e) if e.is_no_swarm() => mirror.last(),
        Err(e) => return Err(e),
    };

    let mut result = Ok(());
    for twin in &twins {
        if owner(twin).is_some_and(|id| cluster.networks.values().all(|info| info.meta.id != id)) {
            result = result.and(remove(dockerd, twin).await);
        }
    }
    result
}

/// Sweeps at the start, and after each change of the cluster's networks.
pub(crate) async fn keep_swept(dockerd: Dockerd, mirror: Mirror) {
    let mut changes = mirror.changes();
    let mut reported = None;
    loop {
        let swept_networks = changes.borrow_and_update().networks.clone();
        let failure = sweep(&dockerd, &mirror).await.err().map(|e| e.message);
        if failure != reported
            && let Some(failure) = &failure
        {
            tracing::info!("twins of removed networks stay for now: {failure}");
        }
        reported = failure;

        let pause = if reported.is_some() { RETRY_DELAY } else { Duration::MAX };
        let changed = changes.wait_for(|cluster| cluster.networks.diff(&swept_networks).next().is_some());
        if matches!(timeout(pause, changed).await, Ok(Err(_))) {
            return;
        }
    }
}

/// Adds the names of overlays to a filter of events by their ids, which dockerd does not know.
pub(crate) fn widen_event_filter(cluster: &Cluster, filters: &Filters, query: &mut Query) {
    let references = filters.values("network").iter().map(String::as_str);
    let overlays = references
        .clone()
        .filter_map(|reference| network::find(cluster.networks.values(), reference).ok()?.info());
    let wanted: Vec<&str> = overlays.map(network::name).chain(references).collect();
    if wanted.is_empty() {
        return;
    }

    let raw_filters: Map<String, Value> = serde_json::from_str(query.text("filters")).unwrap_or_default();
    let mut widened: Value = raw_filters.keys().map(|key| (key, filters.values(key))).collect();
    widened["network"] = wanted.into();
    query.set("filters", widened);
}

/// Turns dockerd's event about a twin into one about the overlay. Returns false if clients must not see it.
pub(crate) fn rewrite_event(cluster: &Cluster, event: &mut Value) -> bool {
    let attributes = &event["Actor"]["Attributes"];
    if event["Type"] != "network" {
        return true;
    }
    let name = attributes["name"].as_str();
    let is_about_probe = name.and_then(DockerNetwork::probed_by).is_some();
    if is_about_probe {
        return false;
    }

    // An event has no labels, so a twin is recognised by its name and driver.
    let driver = &attributes["type"];
    let overlay = name
        .and_then(|name| overlay_named(cluster, name))
        .filter(|info| *driver == DRIVER || *driver == network::driver(info));
    let Some(info) = overlay else {
        // A twin is destroyed after its overlay, when only the driver is left to tell it by.
        let is_twin_removal = *driver == DRIVER && event["Action"] == "destroy";
        return !is_twin_removal;
    };

    event["Actor"]["ID"] = network::id(info).into();
    event["Actor"]["Attributes"]["type"] = network::driver(info).into();
    // A twin is made on demand, so its creation and removal are not those of the overlay.
    !matches!(event["Action"].as_str(), Some("create" | "destroy"))
}
