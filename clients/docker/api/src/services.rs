//! The handlers of `/services`.
//!
//! Reads come from the in-memory mirror of the cluster. Writes go to netd through [`netd_swarm::service`].

use model::{api::ServiceInfo, intent::RolloutState};
use netd_swarm::{
    Error, Filters, Outcome, Result, parse_version,
    service::{self, Options},
};
use serde_json::{Value, json};

use crate::{
    api::Api,
    http::{Answer, Request, Response},
    mirror::{Cluster, Kind},
    networks::of_services::resolve_local,
    rendered_services::render,
    stack_deployments,
};

/// From API 1.30 on, clients pin an image's digest themselves.
const FIRST_MINOR_WITH_CLIENT_PINNING: u32 = 30;

fn visible_services(cluster: &Cluster) -> impl Iterator<Item = &ServiceInfo> {
    cluster
        .services
        .values()
        .filter(|info| service::is_visible(&info.service.spec))
}

pub(crate) fn find<'c>(cluster: &'c Cluster, reference: &str) -> Result<&'c ServiceInfo> {
    cluster.docker_tasks().service(reference)
}

fn matches(filters: &Filters, info: &ServiceInfo) -> bool {
    filters.prefix("name", info.name.as_str())
        && filters.prefix("id", &info.meta.id)
        && filters.labels("label", &info.service.spec.labels)
        && filters.exact("mode", service::mode(&info.service.spec))
        && filters.exact("runtime", "container")
}

pub(crate) async fn list(api: &Api, request: Request) -> Answer {
    api.mirror.manager().await?;
    let filters = Filters::parse(
        request.query.text("filters"),
        &["id", "label", "mode", "name", "runtime"],
    )?;
    api.deployments.note_listing(api.client_pid, &filters);

    // The array is assembled as text, so that the cached JSON of each service need not be parsed again.
    let mut body = String::from("[");
    api.services.with(&api.mirror, |cluster, texts| {
        for info in visible_services(cluster).filter(|info| matches(&filters, info)) {
            if body != "[" {
                body.push(',');
            }
            body.push_str(texts.get_or_render(info));
            if request.query.flag("status") {
                // Reopen the object to append a field.
                body.pop();
                let status = cluster.docker_tasks().service_status(info).to_string();
                body.extend([",\"ServiceStatus\":", &status, "}"]);
            }
        }
    });
    Ok(Response::bytes(200, "application/json", body + "]\n"))
}

pub(crate) async fn inspect(api: &Api, request: Request, reference: &str) -> Answer {
    let cluster = api.mirror.manager().await?;
    if request.query.flag("insertDefaults") {
        let mut answer = render(&cluster, find(&cluster, reference)?);
        service::insert_defaults(&mut answer);
        return Ok(Response::ok(&answer));
    }

    api.services.with(&api.mirror, |cluster, texts| {
        let text = texts.get_or_render(find(cluster, reference)?);
        Ok(Response::bytes(200, "application/json", format!("{text}\n")))
    })
}

fn default_options(request: &Request, body: &Value) -> Options {
    Options {
        short_ports: service::short_ports(body),
        registry_auth: request.headers.get("x-registry-auth").map(str::to_owned),
        resolve_image: request.minor() < FIRST_MINOR_WITH_CLIENT_PINNING,
        lenient: true,
        ..Options::default()
    }
}

/// Returns the value of `Warnings`, which in Docker's responses is null instead of empty.
fn warnings(outcome: &Outcome) -> Option<&[String]> {
    (!outcome.warnings.is_empty()).then_some(&outcome.warnings)
}

/// Waits until the mirror has caught up, so that the client's next read shows its own change.
async fn sync(api: &Api) {
    api.mirror.sync(&[Kind::Services, Kind::Tasks]).await;
}

pub(crate) async fn create(api: &Api, mut request: Request) -> Answer {
    let cluster = api.mirror.manager().await?;
    let mut body = request.json().await?;
    resolve_local(api, &mut body).await?;
    let options = Options {
        networks: Some(api.mirror.last().networks.clone()),
        deployment: api.deployments.of_request(api.client_pid, &cluster, &body),
        deployment_id: api.deployments.id_of_request(api.client_pid, &body),
        ..default_options(&request, &body)
    };

    let mut outcome = service::create(&api.netd, &body, &options).await?;
    sync(api).await;
    let failures =
        stack_deployments::confirm_in_file(&api.netd, &api.mirror, options.deployment.as_deref(), &outcome.id).await;
    outcome.warnings.extend(failures);
    Ok(Response::json(
        201,
        &json!({"ID": outcome.id, "Warnings": warnings(&outcome)}),
    ))
}

/// Whether all tasks of the service run, and its last update has succeeded.
///
/// Otherwise even an equal specification has an effect: a job runs again, a paused update resumes, and an old
/// `UpdateStatus` goes, which would end the client's wait with the wrong result.
fn is_settled(cluster: &Cluster, info: &ServiceInfo) -> bool {
    let status = cluster.docker_tasks().service_status(info);
    let rollout = info.service.rollout.as_ref();
    info.service.spec.job.is_none()
        && rollout.is_none_or(|rollout| rollout.state == RolloutState::Completed)
        && status["RunningTasks"] == status["DesiredTasks"]
}

pub(crate) async fn update(api: &Api, mut request: Request, reference: &str) -> Answer {
    let mut body = request.json().await?;
    let mut options = Options {
        version: Some(parse_version("service", request.query.text("version"))?),
        auth_from_previous: match request.query.text("registryAuthFrom") {
            "" | "spec" => false,
            "previous-spec" => true,
            other => return Err(Error::invalid(format!("unsupported registryAuthFrom value {other}"))),
        },
        ..default_options(&request, &body)
    };

    let cluster = api.mirror.manager().await?;
    let updated = find(&cluster, reference)?;
    let name = updated.name.as_str();
    options.deployment_id = api.deployments.id_of_request(api.client_pid, &body);
    options.deployment = api.deployments.of_request(api.client_pid, &cluster, &body);
    options.skip_if_unchanged = options.deployment.is_some() && is_settled(&cluster, updated);
    resolve_local(api, &mut body).await?;
    options.networks = Some(api.mirror.last().networks.clone());

    let outcome = match request.query.text("rollback") {
        "" | "none" => service::update(&api.netd, name, &body, &options).await,
        "previous" => service::rollback(&api.netd, name, options.version).await,
        other => return Err(Error::invalid(format!("unrecognized rollback option {other}"))),
    };

    // Catch up after a failure too: a client whose update was out of sequence reads the service again.
    sync(api).await;
    let mut outcome = outcome?;
    let failures =
        stack_deployments::confirm_in_file(&api.netd, &api.mirror, options.deployment.as_deref(), &outcome.id).await;
    outcome.warnings.extend(failures);
    Ok(Response::ok(&json!({"Warnings": warnings(&outcome)})))
}

pub(crate) async fn remove(api: &Api, reference: &str) -> Answer {
    let cluster = api.mirror.manager().await?;
    let info = find(&cluster, reference)?;
    if api.deployments.has_listed_stack_of(api.client_pid, &info.service.spec) {
        let deployment_id = api.deployments.id_of_removal(api.client_pid, &info.service.spec);
        service::remove_with_stack(&api.netd, info, deployment_id).await?;
    } else {
        service::remove(&api.netd, info).await?;
    }
    sync(api).await;
    api.removed.add(&cluster, info);
    Ok(Response::empty(200))
}
