//! `/v1/endpoints`, used by orchestrators.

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
        answer::{Answer, Fail, segment},
        body::Body,
        labels,
        page::{FROM_SNAPSHOT, ListQuery, Page},
        parameters::Query,
    },
};

pub(crate) async fn list(State(d): State<ApiState>, Query(q): Query<ListQuery>) -> Result<Page<EndpointView>, Fail> {
    let c = d.cluster()?;
    let (intent, table) = (c.intent(), c.endpoints());
    let rest = table.all().after(q.after::<EndpointId>()?);
    let (page, next) = q.take(rest.filter(|(_, e)| q.label.matches(labels::of_service(&intent, e.service.as_ref()))));
    let items = page.into_iter().map(|(id, e)| c.endpoint_view(id, e)).collect();
    // The watch also has the other nodes' endpoints.
    let position = Ok(FROM_SNAPSHOT.to_owned());
    Ok(Page { items, next, position })
}

pub(crate) async fn one(State(d): State<ApiState>, path: Path<String>) -> Result<Answer<EndpointView>, Fail> {
    let id: EndpointId = segment(path)?;
    let view = d.cluster()?.endpoint_views().into_iter().find(|v| v.id == id);
    view.map(Answer).ok_or_else(|| {
        Fail::new(
            Code::NotFound,
            format!("no endpoint {id} on this node"),
            "netctl endpoint ls",
        )
    })
}

pub(crate) async fn attach(
    State(d): State<ApiState>,
    path: Path<String>,
    Body(req): Body<EndpointCreate>,
) -> Result<Answer<EndpointView>, Fail> {
    let id: EndpointId = segment(path)?;
    Ok(Answer(d.cluster()?.attach(id, req).await?))
}

/// Succeeds even if the endpoint does not exist, so that orchestrators can retry.
pub(crate) async fn detach(State(d): State<ApiState>, path: Path<String>) -> Result<Answer<EndpointRemoved>, Fail> {
    let id: EndpointId = segment(path)?;
    let existed = d.cluster()?.detach(&id).await?;
    Ok(Answer(EndpointRemoved { removed: existed }))
}

pub(crate) async fn drain(
    State(d): State<ApiState>,
    path: Path<String>,
    Body(req): Body<EndpointDrain>,
) -> Result<Answer<EndpointDrained>, Fail> {
    let id: EndpointId = segment(path)?;
    Ok(Answer(d.cluster()?.drain(&id, &req).await?))
}

pub(crate) async fn undrain(State(d): State<ApiState>, path: Path<String>) -> Result<Answer<EndpointView>, Fail> {
    let id: EndpointId = segment(path)?;
    Ok(Answer(d.cluster()?.undrain(&id)?))
}

pub(crate) async fn health(
    State(d): State<ApiState>,
    path: Path<String>,
    Body(req): Body<EndpointHealth>,
) -> Result<Answer<EndpointView>, Fail> {
    let id: EndpointId = segment(path)?;
    Ok(Answer(d.cluster()?.set_health(&id, req.healthy)?))
}

pub(crate) async fn weight(
    State(d): State<ApiState>,
    path: Path<String>,
    Body(req): Body<EndpointWeight>,
) -> Result<Answer<EndpointView>, Fail> {
    let id: EndpointId = segment(path)?;
    Ok(Answer(d.cluster()?.set_weight(&id, req.weight)?))
}

pub(crate) async fn dns(
    State(d): State<ApiState>,
    path: Path<String>,
    Body(req): Body<EndpointDns>,
) -> Result<Answer<EndpointView>, Fail> {
    let id: EndpointId = segment(path)?;
    Ok(Answer(d.cluster()?.set_dns(&id, &req.servers).await?))
}

pub(crate) async fn aliases(
    State(d): State<ApiState>,
    path: Path<String>,
    Body(req): Body<EndpointAliases>,
) -> Result<Answer<EndpointView>, Fail> {
    let id: EndpointId = segment(path)?;
    Ok(Answer(d.cluster()?.set_aliases(&id, &req.aliases)?))
}

pub(crate) async fn reserve(
    State(d): State<ApiState>,
    path: Path<String>,
    Body(req): Body<ReservationRequest>,
) -> Result<Answer<Reservation>, Fail> {
    let network: Name = segment(path)?;
    Ok(Answer(d.cluster()?.reserve(&network, req.address).await?))
}
