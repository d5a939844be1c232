//! `/v1/attachments`, used by netd-cni.

use axum::extract::{Path, State};
use model::{
    EndpointId,
    api::{AttachmentCreate, AttachmentView},
};

use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail, segment},
        body::Body,
    },
};

pub(crate) async fn list(State(d): State<ApiState>) -> Result<Answer<Vec<AttachmentView>>, Fail> {
    Ok(Answer(d.cluster()?.attachments()))
}

pub(crate) async fn check(State(d): State<ApiState>, path: Path<String>) -> Result<Answer<AttachmentView>, Fail> {
    let id: EndpointId = segment(path)?;
    Ok(Answer(d.cluster()?.check_attachment(&id).await?))
}

pub(crate) async fn create(
    State(d): State<ApiState>,
    path: Path<String>,
    Body(req): Body<AttachmentCreate>,
) -> Result<Answer<AttachmentView>, Fail> {
    let id: EndpointId = segment(path)?;
    Ok(Answer(d.cluster()?.create_attachment(id, req).await?))
}
