//! Handles `/v1/attachments`, by which netd-cni connects containers of this node to the cluster's networks.
//!
//! An attachment is a container's endpoint together with its names and ports. The node's agent does the work.

use axum::extract::{Path, State};
use model::{
    EndpointId,
    api::{AttachmentCreate, AttachmentView},
};

use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail, parse_segment},
        body::Body,
    },
};

/// Lists this node's attachments.
pub(crate) async fn list(State(daemon): State<ApiState>) -> Result<Answer<Vec<AttachmentView>>, Fail> {
    Ok(Answer(daemon.cluster()?.attachments()))
}

/// Checks that an attachment is still intact, and returns it.
pub(crate) async fn check(State(daemon): State<ApiState>, path: Path<String>) -> Result<Answer<AttachmentView>, Fail> {
    let id: EndpointId = parse_segment(path)?;
    Ok(Answer(daemon.cluster()?.check_attachment(&id).await?))
}

/// Attaches a container under the id in the path.
pub(crate) async fn create(
    State(daemon): State<ApiState>,
    path: Path<String>,
    Body(req): Body<AttachmentCreate>,
) -> Result<Answer<AttachmentView>, Fail> {
    let id: EndpointId = parse_segment(path)?;
    Ok(Answer(daemon.cluster()?.create_attachment(id, req).await?))
}
