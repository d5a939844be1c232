//! `/v1/images`

use std::{collections::BTreeMap, time::Duration};

use axum::{Extension, extract::State};
use cluster::view::forwards;
use hyper_util::rt::TokioIo;
use model::{
    ApiError, Code, NodeId,
    api::{IMAGE_PROTOCOL, ImageCopies, ImageList, ImagePush, ImageView, NodeImages, RunnerRequest},
    intent::Role,
    pushed_image,
    spec::image::runs_on,
};
use netd_agent::runner_socket;
use netd_leader::{images::controller, task_check::check_pushed_image};
use netd_lifecycle::ClusterMember;
use netd_peer::{Caller, NodeStream};

use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail},
        body::Body,
        upgrade::{Protocol, Switched, Upgrade},
    },
};

const RUNNER_TIMEOUT: Duration = Duration::from_secs(10);
/// Nodes that are tried for one upload. The managers come first, and may all lack Docker.
const MAX_TRIES: usize = 12;

pub(crate) async fn list_here(State(d): State<ApiState>) -> Result<Answer<NodeImages>, Fail> {
    Ok(Answer(
        runner_socket::ask(&d.config, None, &RunnerRequest::Images, RUNNER_TIMEOUT).await?,
    ))
}

pub(crate) async fn list(
    State(d): State<ApiState>,
    Extension(caller): Extension<Caller>,
) -> Result<Answer<ImageList>, Fail> {
    let intent = d.cluster()?.intent();
    let (mut images, mut gaps) = (BTreeMap::<String, ImageView>::new(), Vec::new());
    let answers = controller::list_images_call(&d, &caller)
        .on_each::<NodeImages>(intent.nodes.keys().copied().collect())
        .await;
    for (node, answer) in intent.nodes.values().zip(answers.into_values()) {
        gaps.extend(
            answer
                .as_ref()
                .err()
                .map(|e| format!("{}: {}", node.hostname, e.message)),
        );
        for (name, facts) in answer.unwrap_or_default().pushed {
            let view = images.entry(name).or_default();
            view.facts.get_or_insert(facts);
            view.nodes.push(node.hostname.clone());
        }
    }
    for (name, service) in &intent.services {
        for image in pushed_image::of_service(service) {
            images
                .entry(image.to_owned())
                .or_default()
                .services
                .insert(name.clone());
        }
    }
    let images = images
        .into_iter()
        .map(|(name, view)| ImageView { name, ..view })
        .collect();
    Ok(Answer(ImageList { images, gaps }))
}

pub(crate) struct ImageTransfer;

impl Protocol for ImageTransfer {
    const NAME: &str = IMAGE_PROTOCOL;
}

pub(crate) async fn upload(
    State(d): State<ApiState>,
    Extension(mut caller): Extension<Caller>,
    Upgrade(upgrade, _): Upgrade<ImageTransfer>,
    Body(push): Body<ImagePush>,
) -> Result<Switched<ImageTransfer>, Fail> {
    let c = d.cluster()?;
    check_pushed_image(&c.intent(), &push.name)?;
    if c.intent().is_confined(c.me) {
        return Err(Fail::new(
            Code::Forbidden,
            "this worker has the access read, so it may not push images",
            "push through a manager",
        ));
    }
    caller.request_id = caller.request_id.map(|id| format!("{id:.512}"));
    let (request, mut first_error) = (
        RunnerRequest::ReceiveImage {
            name: push.name.clone(),
        },
        None,
    );
    for (node, hostname) in receivers(&c, &push.platform) {
        match NodeStream::to_runner(&c, node, caller.clone(), "/v1/images/upload", &request).await {
            Ok(stream) => {
                c.clone().spawn(async move {
                    if let Ok(client) = upgrade.await {
                        stream.splice(&c, TokioIo::new(client), || true).await;
                    }
                });
                return Ok(Switched(ImageTransfer));
            }
            Err(e) => drop(first_error.get_or_insert(ApiError {
                message: format!("no node takes the image; on {hostname}: {}", e.message),
                ..e
            })),
        }
    }
    Err(Fail(first_error.unwrap_or_else(|| {
        let message = format!(
            "the image is built for {:.80}, which no living node runs",
            push.platform
        );
        ApiError::new(
            Code::Invalid,
            message,
            "build it for the nodes, with --platform or the key platform",
        )
        .because("cannot_run")
    })))
}

fn receivers(c: &ClusterMember, platform: &str) -> Vec<(NodeId, String)> {
    let (intent, facts, platforms) = (c.intent(), c.facts(), [platform.to_owned()].into());
    let fitting = intent
        .nodes
        .iter()
        .filter(|(id, node)| forwards(&facts, **id) && runs_on(&platforms, &node.machine.os, &node.machine.arch));
    let mut nodes = Vec::from_iter(fitting);
    nodes.sort_by_key(|(id, node)| (**id != c.me, node.role != Role::Manager, intent.is_confined(**id)));
    nodes
        .into_iter()
        .take(MAX_TRIES)
        .map(|(id, node)| (*id, node.hostname.clone()))
        .collect()
}

/// An image to copy.
#[derive(serde::Deserialize, schemars::JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct CopyImage {
    /// `netd.invalid/NAME:DIGEST`.
    name: String,
    /// Makes the leader ask the nodes anew. Set it in the first request after an upload.
    #[serde(default)]
    uploaded: bool,
}

pub(crate) async fn copy(
    State(d): State<ApiState>,
    Body(request): Body<CopyImage>,
) -> Result<Answer<ImageCopies>, Fail> {
    let c = d.cluster()?;
    c.manager()?;
    check_pushed_image(&c.intent(), &request.name)?;
    Ok(Answer(controller::request_copies(&c, &request.name, request.uploaded)?))
}
