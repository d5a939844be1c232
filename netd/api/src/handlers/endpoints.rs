//! Handles `/v1/endpoints`, by which runners and other orchestrators connect their tasks on this node.
//!
//! An endpoint is the interface and address of a network namespace on one of the cluster's networks. The
//! handlers parse the request and delegate to the node's agent.

use std::time::Duration;

use axum::extract::{Path, State};
use model::{
    Code, EndpointId, Name,
    api::{
        EndpointAliases, EndpointCreate, EndpointDns, EndpointDrain, EndpointDrained, EndpointHealth, EndpointRemoved,
        EndpointView, EndpointWeight, Reservation, ReservationRequest,
    },
};

use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail, parse_segment},
        body::Body,
        labels,
        page::{FROM_SNAPSHOT, ListQuery, Page},
        parameters::Query,
    },
};

pub(crate) async fn list(
    State(daemon): State<ApiState>,
    Query(query): Query<ListQuery>,
) -> Result<Page<EndpointView>, Fail> {
    let member = daemon.cluster()?;
    let intent = member.intent();
    let table = member.endpoints();
    let rest = table.all().after(query.after::<EndpointId>()?);
    let matching = rest.filter(|(_, endpoint)| {
        query
            .label
            .matches(labels::of_service(&intent, endpoint.service.as_ref()))
    });
    let (page, next) = query.take(matching);
    let items = page
        .into_iter()
        .map(|(id, endpoint)| member.endpoint_view(id, endpoint))
        .collect();

    // A watch cannot continue this list, because it also has the other nodes' endpoints.
    let position = Ok(FROM_SNAPSHOT.to_owned());
    Ok(Page { items, next, position })
}

pub(crate) async fn inspect(State(daemon): State<ApiState>, path: Path<String>) -> Result<Answer<EndpointView>, Fail> {
    let id: EndpointId = parse_segment(path)?;
    let view = daemon
        .cluster()?
        .endpoint_views()
        .into_iter()
        .find(|view| view.id == id);
    view.map(Answer).ok_or_else(|| {
        Fail::new(
            Code::NotFound,
            format!("no endpoint {id} on this node"),
            "netctl endpoint ls",
        )
    })
}

pub(crate) async fn attach(
    State(daemon): State<ApiState>,
    path: Path<String>,
    Body(req): Body<EndpointCreate>,
) -> Result<Answer<EndpointView>, Fail> {
    let id: EndpointId = parse_segment(path)?;
    Ok(Answer(daemon.cluster()?.attach(id, req).await?))
}

/// Removes an endpoint. Succeeds even if it does not exist, so that orchestrators can retry.
pub(crate) async fn detach(
    State(daemon): State<ApiState>,
    path: Path<String>,
) -> Result<Answer<EndpointRemoved>, Fail> {
    let id: EndpointId = parse_segment(path)?;
    let existed = daemon.cluster()?.detach(&id).await?;
    Ok(Answer(EndpointRemoved { removed: existed }))
}

#[derive(serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct DrainQuery {
    /// For a second drain of a task that has ignored its stop signal: if it is its service's last task, it first takes
    /// new flows again for so many ms.
    serve_ms: Option<u64>,
}

/// Stops sending new flows to an endpoint, and waits for its open ones.
pub(crate) async fn drain(
    State(daemon): State<ApiState>,
    path: Path<String>,
    Query(query): Query<DrainQuery>,
    Body(req): Body<EndpointDrain>,
) -> Result<Answer<EndpointDrained>, Fail> {
    let id: EndpointId = parse_segment(path)?;
    let serve_for = query.serve_ms.map(Duration::from_millis);
    Ok(Answer(daemon.cluster()?.drain(&id, &req, serve_for).await?))
}

pub(crate) async fn undrain(State(daemon): State<ApiState>, path: Path<String>) -> Result<Answer<EndpointView>, Fail> {
    let id: EndpointId = parse_segment(path)?;
    Ok(Answer(daemon.cluster()?.undrain(&id)?))
}

pub(crate) async fn set_health(
    State(daemon): State<ApiState>,
    path: Path<String>,
    Body(req): Body<EndpointHealth>,
) -> Result<Answer<EndpointView>, Fail> {
    let id: EndpointId = parse_segment(path)?;
    Ok(Answer(daemon.cluster()?.set_health(&id, req.healthy)?))
}

/// Sets the endpoint's share of its service's new flows.
pub(crate) async fn set_weight(
    State(daemon): State<ApiState>,
    path: Path<String>,
    Body(req): Body<EndpointWeight>,
) -> Result<Answer<EndpointView>, Fail> {
    let id: EndpointId = parse_segment(path)?;
    Ok(Answer(daemon.cluster()?.set_weight(&id, req.weight)?))
}

/// Sets the servers that resolve names outside the cluster for this endpoint.
pub(crate) async fn set_dns(
    State(daemon): State<ApiState>,
    path: Path<String>,
    Body(req): Body<EndpointDns>,
) -> Result<Answer<EndpointView>, Fail> {
    let id: EndpointId = parse_segment(path)?;
    Ok(Answer(daemon.cluster()?.set_dns(&id, &req.servers).await?))
}

pub(crate) async fn set_aliases(
    State(daemon): State<ApiState>,
    path: Path<String>,
    Body(req): Body<EndpointAliases>,
) -> Result<Answer<EndpointView>, Fail> {
    let id: EndpointId = parse_segment(path)?;
    Ok(Answer(daemon.cluster()?.set_aliases(&id, &req.aliases)?))
}

/// Holds an address on a network for an endpoint that will be attached later.
pub(crate) async fn reserve(
    State(daemon): State<ApiState>,
    path: Path<String>,
    Body(req): Body<ReservationRequest>,
) -> Result<Answer<Reservation>, Fail> {
    let network: Name = parse_segment(path)?;
    Ok(Answer(daemon.cluster()?.reserve(&network, req.address).await?))
}
