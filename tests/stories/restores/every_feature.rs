//! Fills a cluster with every kind of object, every named field, and the names that need the extended syntax.
//!
//! [`fill`] fails until it uses each named field of [`ServiceSpec`] and [`NetworkFields`].

use std::fs;
use std::time::Duration;

use anyhow::ensure;
use lab::{Host, eventually};
use model::{
    ServiceSpec,
    fields::{FieldSet, NetworkFields},
};
use serde_json::{Value, json};
use tests::managers::http_within;
use tests::{create_app_network, start_web, tasks_of};

use crate::stored_formats::{completeness::list_field_names, fields};

const LIMIT: Duration = Duration::from_secs(30);

/// Together, these services use every named field of [`ServiceSpec`].
pub(super) const SERVICES: &[&str] = &[
    "web",
    "shop_web",
    "job",
    "seed",
    "fixed",
    "kept",
    "device",
    "policies",
    "container",
    "inner",
    "native",
    "store",
    "stays",
    "scraper",
    "mail",
];
/// No request has these fields of [`NetworkFields`]. netd sets them for the networks `leaving` and `small`.
const DERIVED_NETWORK_FIELDS: [&str; 2] = ["removed", "small_subnet"];

fn call(host: &Host, method: &str, path: &str, body: &Value) -> anyhow::Result<Value> {
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let (status, answer) = http_within(LIMIT, &host.socket(), method, path, None, &body)?;
    ensure!(status == 200, "{method} {path}: {answer}");
    Ok(serde_json::from_str(&answer)?)
}

fn put(host: &Host, path: &str, body: Value) -> anyhow::Result<()> {
    call(host, "PUT", path, &body).map(drop)
}

pub(super) fn service(host: &Host, name: &str) -> anyhow::Result<Value> {
    call(host, "GET", &format!("/v1/services/{name}"), &Value::Null)
}

/// `worker` joins the cluster of `manager`, and gets no tasks.
pub(super) fn fill(manager: &Host, worker: &Host) -> anyhow::Result<()> {
    create_app_network(manager)?;
    manager.netctl("network create back --internal")?.ok()?;
    manager.start_runner()?;
    start_web(manager, "app", 1)?;
    let key = manager.folder().join("key");
    fs::write(&key, "of no worth")?;
    fields::annotate(manager)?;
    fields::begin_job(manager, &key)?;
    fields::set_fields(manager)?;
    fields::set_network_fields(manager, worker, "")?;
    fields::set_container_fields(manager)?;
    fields::set_data_fields(manager)?;
    add_networks(manager)?;
    add_newer_names(manager)?;
    add_services(manager)?;
    remove_network_in_use(manager)?;
    let attachment = json!({
        "network": "app", "netns": manager.make_netns("box")?, "interface": "eth0",
        "ports": [{"published": 81, "target": 80, "proto": "tcp"}],
    });
    put(manager, "/v1/attachments/box", attachment)?;
    manager.netctl("cluster update autolock=true")?.ok().map(drop)
}

fn add_networks(host: &Host) -> anyhow::Result<()> {
    let networks = [
        (
            "vault",
            json!({
                "subnet": "10.80.0.0/24", "further_subnets": ["10.81.0.0/24"], "encrypted": true,
                "ipam": {"gateways": ["10.80.0.1"]},
            }),
        ),
        ("vlan", json!({"docker_network": r#"{"Driver":"ipvlan"}"#})),
    ];
    let mut used = Vec::from(DERIVED_NETWORK_FIELDS.map(|field| json!({field: true})));
    for (name, spec) in networks {
        put(host, &format!("/v1/networks/{name}"), spec.clone())?;
        used.push(spec);
    }
    host.netctl("network update vlan -d --policy-in audit --policy-out audit")?
        .ok()?;
    host.netctl("policy allow -d web db:5432")?.ok()?;
    used.push(json!({"policy_in": "audit", "policy_out": "audit"}));
    ensure_all_fields::<NetworkFields>(&used)
}

fn add_services(host: &Host) -> anyhow::Result<()> {
    put(host, "/v1/services/policies", service(host, "2048")?["spec"].take())?;
    let container = json!({
        "networks": ["app"], "runner": "mine", "run": {"image": "web"}, "unset_env": ["HOME"], "behaviour": "swarm",
        "publish": [{"published": 8080, "target": 80, "proto": "tcp"}],
    });
    run_container(host, "container", container)?;
    // Without the field `behaviour`, these flags with an image ask for Swarm's behaviour. Its update must not switch to that.
    let native = json!({
        "runner": "mine", "run": {"image": "web"}, "ports_optional": true, "monitor_overlaps": true,
        "behaviour": "netd", "https": {"shop.test": {"port": 80}}, "allow_link_local": ["169.254.77.7"], "drain_delay_ms": 1, "read_metrics": true,
        "policy_in": "audit", "policy_out": "audit", "allow_link_local_v6": ["fd00:ec2::254"],
    });
    // No node may run the proxy, so nothing is ordered.
    host.netctl(
        "cluster update acme-email=me@shop.test acme-directory=https://ca.test/ https-constraints=node.labels.edge==1",
    )?
    .ok()?;
    host.netctl("cluster update acme-dns-provider=rfc2136 acme-dns-image=lego:4 acme-dns-resolvers=192.0.2.53")?
        .ok()?;
    put(host, "/v1/services/native", native)?;
    put(
        host,
        "/v1/services/stays",
        json!({"networks": ["app"], "volumes": "stay", "stay_all": true, "gateway": true,
               "update_stops_first": true, "rollback_stops_first": true, "https_without_password": ["shop.test/api"],
               "https_routes": {"shop.test/api": {"port": 80, "strip_prefix": true, "upstream": "h2c"}}}),
    )?;
    add_ways_out(host)?;
    lab::eventually("the proxy", LIMIT, || service(host, "netd-proxy").map(|_| true))?;
    let specs = SERVICES.iter().map(|name| Ok(service(host, name)?["spec"].take()));
    ensure_all_fields::<ServiceSpec>(&specs.collect::<anyhow::Result<Vec<_>>>()?)
}

/// Adds a service that leaves through a gateway, one that leaves from a floating address, and an address that a job moves.
fn add_ways_out(host: &Host) -> anyhow::Result<()> {
    for (name, egress) in [("scraper", "stays"), ("mail", "198.18.0.84")] {
        let spec = json!({"networks": ["app"], "egress": egress});
        put(host, &format!("/v1/services/{name}"), spec)?;
    }
    host.netctl("service create move-ip --mode replicated-job --replicas 0 --detach -- true")?
        .ok()?;
    host.netctl("address add 203.0.113.7 --moved-by move-ip")?
        .ok()
        .map(drop)
}

/// With their tasks, the names also appear in endpoints, assignments, histories and events.
fn add_newer_names(host: &Host) -> anyhow::Result<()> {
    put(host, "/v1/networks/tasks", json!({}))?;
    for (name, network) in [("tasks", "app"), ("inner", "tasks")] {
        let run = json!({"image": "web", "secrets": [{"source": "key"}], "configs": [{"source": "note"}]});
        run_container(host, name, json!({"networks": [network], "runner": "mine", "run": run}))?;
    }
    put(host, "/v1/services/7", json!({"runner": "mine", "job": {}}))?;
    let end = json!({"state": "complete", "generation": service(host, "7")?["generation"]});
    put(host, "/v1/tasks/7.1/status", end)?;
    eventually("the job to end", LIMIT, || Ok(service(host, "7")?["complete"] == 1)).map(drop)
}

/// The network lasts, hidden, because no runner stops its task.
fn remove_network_in_use(host: &Host) -> anyhow::Result<()> {
    put(host, "/v1/networks/leaving", json!({}))?;
    run_container(
        host,
        "last",
        json!({"networks": ["leaving"], "runner": "mine", "run": {"image": "web"}}),
    )?;
    call(host, "DELETE", "/v1/services/last", &Value::Null)?;
    call(host, "DELETE", "/v1/networks/leaving?grace_ms=1", &Value::Null).map(drop)
}

/// Creates a service, and reports its task as a runner of containers would.
fn run_container(host: &Host, name: &str, spec: Value) -> anyhow::Result<()> {
    let endpoint = json!({"network": spec["networks"][0], "service": name, "slot": 1});
    put(host, &format!("/v1/services/{name}"), spec)?;
    eventually("its task to be placed", LIMIT, || Ok(!tasks_of(host, name)?.is_empty()))?;
    put(host, &format!("/v1/endpoints/{name}.1"), endpoint)?;
    let service = service(host, name)?;
    let run = json!({
        "id": format!("{name:0<25}"), "service_id": service["meta"]["id"], "image": "web", "came_up": true,
        "log_attributes": {"team": "one"},
    });
    let status = json!({"state": "running", "generation": service["generation"], "run": run});
    put(host, &format!("/v1/tasks/{name}.1/status"), status)
}

/// Fails unless each field of the struct `T` is a key of one of `specs`.
fn ensure_all_fields<T: FieldSet>(specs: &[Value]) -> anyhow::Result<()> {
    for field in list_field_names::<T>() {
        ensure!(
            specs.iter().any(|spec| spec.get(field.as_str()).is_some()),
            "nothing uses the field {field} of {}; set it in {}",
            std::any::type_name::<T>(),
            file!()
        );
    }
    Ok(())
}
