//! Creates, updates, rolls back and removes services through netd's socket, from request bodies in Swarm's JSON.
//!
//! netd-docker-api and `netctl import` call these functions. In this module `swarm` is the specification that
//! the client sent, `spec` is its translation, and `stored` is the existing service, or `None` at a creation.

use std::sync::Arc;

use model::{
    ApiError, Code, Map, Name, PublishMode, ServiceSpec,
    api::{NetworkInfo, Replace, ServiceAnswer, ServiceInfo, UpgradeView},
    format,
    handover::Deployment,
};
use netd_client::Client;
use netd_deployments::{end_first_stage, guards::port_addresses};
use serde_json::Value;

use super::{
    check, credentials, credentials_of,
    doubts::{self, Doubts},
    named_orders::SentOrders,
    networks, render, request,
    wire::Spec,
};
use crate::{
    Error, Outcome, Result,
    ids::random_id,
    json::{self, is_default},
    network, removal,
};

/// Holds the version that an update was based on. netd ignores an identical specification, whereas Swarm's clients
/// expect a new version, no old `UpdateStatus`, and another run of a job.
const BASED_ON_ANNOTATION: &str = "docker.based-on";

/// The parameters of a creation or an update that are not in its body.
#[derive(Clone, Default)]
pub struct Options {
    /// The header `X-Registry-Auth`. Without it, an update keeps the credentials.
    pub registry_auth: Option<String>,
    /// Keeps the credentials of the previous specification instead.
    pub auth_from_previous: bool,
    /// The version that an update is based on. Default: the current one.
    pub version: Option<u64>,
    /// Lets netd check the image and pin its digest, which takes up to 4 s.
    pub resolve_image: bool,
    /// Accepts a service whose tasks cannot start yet, as Swarm does, and warns of it.
    pub lenient: bool,
    /// Set if the request is part of the deployment of a stack.
    pub deployment: Option<Arc<Deployment>>,
    /// Stores nothing if the update leaves the specification as it is.
    pub skip_if_unchanged: bool,
    /// The published ports from which `docker stack deploy` may have dropped an address.
    pub short_ports: Vec<u16>,
    /// The number under which the leader records the request for `netctl stack rollback`.
    pub deployment_id: Option<u64>,
    /// The cluster's networks, if the caller follows them. Otherwise netd is asked for the list.
    pub networks: Option<Map<String, NetworkInfo>>,
}

/// Whether netd checks a service's mounts before it stores the service.
#[derive(Clone, Copy)]
enum MountCheck {
    Run,
    Skip,
}

/// Creates a service. One without a name gets a random name.
pub async fn create(netd: &Client, body: &Value, options: &Options) -> Result<Outcome> {
    let mut swarm = request::parse_body(body)?;
    if swarm.name.is_empty() {
        swarm.name = format!("service_{:.8}", random_id()?);
    }
    write_service(
        netd,
        &check::parse_name(&swarm.name)?,
        swarm,
        &SentOrders::of(body),
        None,
        options,
    )
    .await
}

/// Updates a service for a client of Docker's API. Unlike [`apply`], it keeps a stack's pushed image, and the addresses of its ports.
pub async fn update(netd: &Client, name: &str, body: &Value, options: &Options) -> Result<Outcome> {
    let mut swarm = request::parse_body(body)?;
    let mut stored = fetch_service(netd, name, options.version).await?;
    if options.deployment.is_some() {
        end_first_stage(&mut stored.service.spec);
    }
    if swarm.name.is_empty() {
        swarm.name = render::name(&stored.name, &stored.service.spec);
    }

    let kept_image_warning = request::keep_pushed_image(body, &mut swarm, &stored.service.spec);
    let kept_label_warning = request::keep_port_addresses(body, &mut swarm, &stored.service);
    let mut outcome = write_service(netd, &stored.name, swarm, &SentOrders::of(body), Some(&stored), options).await?;
    outcome
        .warnings
        .extend(kept_image_warning.into_iter().chain(kept_label_warning));
    Ok(outcome)
}

/// Creates the service, or updates it if it exists.
pub async fn apply(netd: &Client, body: &Value, options: &Options) -> Result<Outcome> {
    let name = json::field(body, "Name").as_str().unwrap_or_default();
    match fetch_service(netd, name, options.version).await {
        Ok(mut stored) => {
            end_first_stage(&mut stored.service.spec);
            let swarm = request::parse_body(body)?;
            write_service(netd, &stored.name, swarm, &SentOrders::of(body), Some(&stored), options).await
        }
        Err(e) if e.status == 404 => create(netd, body, options).await,
        Err(e) => Err(e),
    }
}

/// Returns a service to its previous specification.
pub async fn rollback(netd: &Client, name: &str, version: Option<u64>) -> Result<Outcome> {
    let ServiceInfo { name, service, meta } = fetch_service(netd, name, version).await?;
    if service.previous.is_none() {
        return Err(Error::failed_precondition(format!(
            "service {} does not have a previous spec",
            meta.id
        )));
    }

    let netd = netd.with_header("if-match", &meta.version.to_string());
    let answer: ServiceAnswer = netd.post(&format!("/v1/services/{name}/rollback"), &()).await?;
    Ok(Outcome {
        warnings: answer.warnings.clone(),
        ..Outcome::new(meta.id, name, &answer.into())
    })
}

/// Removes a service and its registry credentials.
pub async fn remove(netd: &Client, info: &ServiceInfo) -> Result<Outcome> {
    remove_with_query(netd, info, "").await
}

/// Like [`remove`], for a client that removes a stack's services in any order: a gateway may go before its users.
///
/// `deployment_id` is set if a deployment prunes the service.
pub async fn remove_with_stack(netd: &Client, info: &ServiceInfo, deployment_id: Option<u64>) -> Result<Outcome> {
    let deployment = deployment_id.map(|id| format!("&deployment={id}")).unwrap_or_default();
    remove_with_query(netd, info, &format!("?with_stack=true{deployment}")).await
}

async fn remove_with_query(netd: &Client, info: &ServiceInfo, query: &str) -> Result<Outcome> {
    // A stack's service may have become a process, which `fetch_service` would hide.
    let path = format!("/v1/services/{}", info.name);
    let ServiceInfo { name, service, meta } = match netd.get::<ServiceInfo>(&path).await {
        Err(e) if e.code == Code::NotFound => return Err(Error::not_found("service", info.name.as_str())),
        stored => stored?,
    };
    let answer = removal::delete(netd, "service", &info.meta.id, &path, query).await?;

    let secrets = credentials_of(&service).cloned().collect();
    let mut warnings = answer.warnings.clone();
    warnings.extend(credentials::release(netd, &name, secrets).await);
    Ok(Outcome {
        warnings,
        ..Outcome::new(meta.id, name, &answer.into())
    })
}

/// Fetches a service that Docker's clients may see. Fails if `version` is given and is not the current one.
async fn fetch_service(netd: &Client, name: &str, version: Option<u64>) -> Result<ServiceInfo> {
    let missing = || Error::not_found("service", name);
    let name: Name = name.parse().map_err(|_| missing())?;
    match netd.get::<ServiceInfo>(&format!("/v1/services/{name}")).await {
        Ok(info) if !render::is_visible(&info.service.spec) => Err(missing()),
        Ok(info) if version.is_some_and(|version| version != info.meta.version) => Err(Error::out_of_sequence()),
        Err(e) if e.code == Code::NotFound => Err(missing()),
        result => Ok(result?),
    }
}

/// Translates `swarm`, and stores it as a new service or as the next specification of `stored`.
async fn write_service(
    netd: &Client,
    name: &Name,
    mut swarm: Spec,
    orders: &SentOrders,
    stored: Option<&ServiceInfo>,
    options: &Options,
) -> Result<Outcome> {
    let networks = match &options.networks {
        Some(known) => known.clone(),
        None => network::list(netd)
            .await?
            .into_iter()
            .map(|info| (info.name.to_string(), info))
            .collect(),
    };
    request::resolve_networks(&mut swarm, &networks)?;
    let (mut spec, doubts) = build_spec(netd, name, &swarm, orders, stored).await?;
    if !options.lenient {
        refuse_serious_doubts(&doubts)?;
    }
    let mut warnings = [doubts.serious, doubts.warnings].concat();

    if let Some(deployment) = &options.deployment {
        deployment.annotate(name, &mut spec, stored.map(|stored| &stored.service.spec));
    }
    let is_relevant = |info: &&NetworkInfo| network::is_ingress(info) || spec.networks.contains(&info.name);
    let networks = Vec::from_iter(networks.values().filter(is_relevant).cloned());
    let network_warnings = networks::prepare(netd, &spec, &networks).await?;
    if stored.is_none() {
        spec.behaviour = Some(model::spec::Behaviour::Swarm);
    }

    let image = &swarm.task_template.container_spec.image;
    set_registry_secret(netd, name, image, &mut spec, stored, options).await?;
    let mut secrets = Vec::from_iter(spec.run().registry_secret.clone());
    if let Some(stored) = stored {
        secrets.extend(credentials_of(&stored.service).cloned());
    }

    // Unused credentials are released after a failure too, so that a refused request leaves no secret behind.
    let result = send_with_mount_fallback(netd, name, spec, stored, options, &mut warnings).await;
    warnings.extend(check::warnings(&swarm));
    warnings.extend(network_warnings);
    warnings.extend(credentials::release(netd, name, secrets).await);

    let answer = match result {
        Ok(answer) => answer,
        Err(refusal) => return Err(translate_refusal(netd, &swarm.name, refusal).await),
    };
    warnings.extend(answer.warnings.clone());
    let id = match stored {
        Some(stored) => stored.meta.id.clone(),
        None => fetch_service(netd, name.as_str(), None).await?.meta.id,
    };
    Ok(Outcome {
        created: stored.is_none(),
        warnings,
        ..Outcome::new(id, name, &answer.into())
    })
}

/// Makes `spec` pull with the request's login, or with that of the previous specification, if `options` say so.
async fn set_registry_secret(
    netd: &Client,
    name: &Name,
    image: &str,
    spec: &mut ServiceSpec,
    stored: Option<&ServiceInfo>,
    options: &Options,
) -> Result<()> {
    let run = spec.run_mut();
    if let Some(header) = options.registry_auth.as_deref().filter(|header| !header.is_empty()) {
        run.registry_secret = credentials::store(netd, name, header, image, run.registry_secret.take()).await?;
    } else if options.auth_from_previous {
        let previous = stored
            .and_then(|stored| stored.service.previous.as_ref())
            .ok_or_else(|| Error::new(500, "service does not have a previous spec"))?;
        run.registry_secret.clone_from(&previous.run().registry_secret);
    }
    Ok(())
}

/// Whether the cluster's upgrade is finished, so that its leader knows all parameters of this release.
///
/// The view's `finished` would not do, since a node of the previous release answers for its own release.
async fn is_upgrade_finished(netd: &Client) -> Result<bool, ApiError> {
    let view: UpgradeView = netd.get("/v1/cluster/upgrade").await?;
    Ok(format::read_reported(&view.format).is_ok_and(|fields| format::is_finished(&fields)))
}

/// Whether the service has limits, reservations or placement rules, whose translation needs the list of nodes.
fn depends_on_nodes(swarm: &Spec) -> bool {
    let task = &swarm.task_template;
    let mut amounts = task
        .resources
        .iter()
        .flat_map(|resources| resources.limits.iter().chain(&resources.reservations));
    amounts.any(|amount| !is_default(amount)) || task.placement.iter().any(|placement| !is_default(placement))
}

/// Translates `swarm`, and returns the result with the doubts about it.
async fn build_spec(
    netd: &Client,
    name: &Name,
    swarm: &Spec,
    orders: &SentOrders,
    stored: Option<&ServiceInfo>,
) -> Result<(ServiceSpec, Doubts)> {
    let stored = stored.map(|stored| &stored.service);
    let nodes = if depends_on_nodes(swarm) {
        netd.list("/v1/nodes").await?.items
    } else {
        Vec::new()
    };

    let mut spec = request::build_spec(name, swarm, stored, &nodes)?;
    let doubts = doubts::find(swarm, &spec, stored, &nodes);
    orders.record(name.as_str(), swarm, &mut spec, stored.map(|stored| &stored.spec));
    Ok((spec, doubts))
}

/// Turns the first serious doubt into an error.
pub(super) fn refuse_serious_doubts(doubts: &Doubts) -> Result<()> {
    match doubts.serious.first() {
        Some(refusal) => Err(Error::invalid_argument(refusal)),
        None => Ok(()),
    }
}

/// Sends `spec`. If netd refuses a mount and `options.lenient` is set, retries without that check, and adds a warning.
async fn send_with_mount_fallback(
    netd: &Client,
    name: &Name,
    spec: ServiceSpec,
    stored: Option<&ServiceInfo>,
    options: &Options,
    warnings: &mut Vec<String>,
) -> Result<ServiceAnswer, ApiError> {
    // Any `Invalid` may be about a mount. If it has another cause, the second attempt fails too.
    let refusal = match send_spec(netd, name, spec.clone(), stored, options, MountCheck::Run).await {
        Err(e) if e.code == Code::Invalid && options.lenient && !spec.run().mounts.is_empty() => e,
        result => return result,
    };

    let answer = send_spec(netd, name, spec, stored, options, MountCheck::Skip).await?;
    warnings.push(format!(
        "tasks are rejected until this changes: {}; {}",
        refusal.message, refusal.hint
    ));
    Ok(answer)
}

async fn send_spec(
    netd: &Client,
    name: &Name,
    mut spec: ServiceSpec,
    stored: Option<&ServiceInfo>,
    options: &Options,
    mount_check: MountCheck,
) -> Result<ServiceAnswer, ApiError> {
    let mut query = match mount_check {
        MountCheck::Run => format!("resolve_image={}", options.resolve_image),
        MountCheck::Skip => format!("resolve_image={}&check_mounts=false", options.resolve_image),
    };
    // Only netd-docker-api is lenient.
    let is_docker_stack_deploy = options.lenient && options.deployment.is_some();
    if is_docker_stack_deploy && !model::spec::PortList::of(&spec).is_empty() {
        query.push_str("&omits_addresses=true");
    }
    // The leader decides, since a renamed service may yet inherit a guard.
    let before = stored.map(|stored| stored.service.spec.clone()).unwrap_or_default();
    let open = port_addresses::new_open_databases(&spec, &before);
    if is_docker_stack_deploy
        && open
            .iter()
            .any(|(port, _)| options.short_ports.contains(&port.published))
        && is_upgrade_finished(netd).await?
    {
        query.push_str("&check_databases=true");
    }
    if let Some(id) = options.deployment_id {
        query.push_str(&format!("&deployment={id}"));
    }
    let Some(ServiceInfo { service, .. }) = stored else {
        let netd = netd.with_header("if-none-match", "*");
        return netd.put(&format!("/v1/services/{name}?{query}"), &spec).await;
    };

    // Only the leader can tell whether a tag still has the same digest.
    if options.skip_if_unchanged && !options.resolve_image && spec == service.spec {
        return Ok(ServiceAnswer {
            revision: service.changed,
            message: format!("service {name} is unchanged"),
            warnings: Vec::new(),
        });
    }
    if options.version.is_some() || spec.job.is_some() {
        spec.annotations
            .insert(BASED_ON_ANNOTATION.into(), service.changed.to_string());
    }
    netd.post(
        &format!("/v1/services/{name}/update?{query}"),
        &Replace::new(service, spec),
    )
    .await
}

/// Gives netd's refusal the status and text of Swarm's.
async fn translate_refusal(netd: &Client, name: &str, refusal: ApiError) -> Error {
    let translated = match (refusal.reason.as_str(), &refusal.about) {
        ("exists", _) => Some(Error::already_exists(format!(
            "name conflicts with an existing object: service {name} already exists"
        ))),
        ("port_held", Some(port)) => port_conflict(netd, name, &port.name).await,
        // A secret or config is missing. After a 404, clients would take the service for gone.
        _ if refusal.code == Code::NotFound => Some(Error::invalid_argument(&refusal.message)),
        _ => None,
    };
    match translated {
        Some(error) => Error {
            cause: Some(Box::new(refusal)),
            ..error
        },
        None => refusal.into(),
    }
}

/// Builds Swarm's error for the port `key`, which another service publishes.
///
/// Returns `None` if that service cannot be determined. The client then gets netd's own refusal.
async fn port_conflict(netd: &Client, name: &str, key: &str) -> Option<Error> {
    let services = netd.list::<ServiceInfo>("/v1/services").await.ok()?.items;
    let mut others = services
        .iter()
        .filter(|other| !other.name.as_str().eq_ignore_ascii_case(name));
    let wanted: model::PortSpec = key.parse().ok()?;
    let (holder, port) = others.find_map(|other| {
        let port = other
            .service
            .published()
            .places()
            .find(|range| range.on == wanted.on && range.has(wanted.proto, wanted.published))?;
        Some((other, port))
    })?;

    let kind = match port.mode {
        PublishMode::Ingress => "an ingress",
        PublishMode::Host => "a host-published",
    };
    Some(Error::invalid_argument(format!(
        "port '{}' is already in use by service '{}' ({}) as {kind} port",
        wanted.published,
        render::name(&holder.name, &holder.service.spec),
        holder.meta.id
    )))
}
