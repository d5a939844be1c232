//! Handles `/v1/images`, which distributes container images without a registry.
//!
//! A client uploads an image to the runner (netd-run) of one node, and then asks the leader to copy it to
//! others.

use std::{collections::BTreeMap, time::Duration};

use axum::{Extension, extract::State};
use hyper_util::rt::TokioIo;
use model::{
    ApiError, Code, NodeId,
    api::{IMAGE_PROTOCOL, ImageCopies, ImageList, ImagePush, ImageView, NodeImages, RunnerRequest},
    intent::Role,
    pushed_image,
    spec::image::runs_on,
};
use netd_agent::runner_socket;
use netd_gossip::facts::is_forwarding;
use netd_leader::images::controller;
use netd_lifecycle::ClusterMember;
use netd_peer::{Caller, NodeStream};

use crate::{
    ApiState,
    http::{
        answer::{Answer, Fail},
        body::Body,
        upgrade::{Protocol, Switched, Upgrade},
    },
    pipeline::audit,
};

const RUNNER_TIMEOUT: Duration = Duration::from_secs(10);
/// Nodes that are tried for one upload. The managers come first, and may all lack Docker.
const MAX_TRIES: usize = 12;

/// Lists the pushed images that this node's runner has.
pub(crate) async fn list_here(State(daemon): State<ApiState>) -> Result<Answer<NodeImages>, Fail> {
    Ok(Answer(
        runner_socket::ask(&daemon.config, None, &RunnerRequest::Images, RUNNER_TIMEOUT).await?,
    ))
}

/// Lists the pushed images with their nodes and services. A node that does not answer is listed in `gaps`.
pub(crate) async fn list(
    State(daemon): State<ApiState>,
    Extension(caller): Extension<Caller>,
) -> Result<Answer<ImageList>, Fail> {
    let intent = daemon.cluster()?.intent();
    let mut images = BTreeMap::<String, ImageView>::new();
    let mut gaps = Vec::new();
    let answers = controller::list_images_call(&daemon, &caller)
        .on_each::<NodeImages>(intent.nodes.keys().copied().collect())
        .await;

    for (node, answer) in intent.nodes.values().zip(answers.into_values()) {
        if let Err(e) = &answer {
            gaps.push(format!("{}: {}", node.hostname, e.message));
        }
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

/// The protocol that a connection switches to for an upload.
pub(crate) struct ImageTransfer;

impl Protocol for ImageTransfer {
    const NAME: &str = IMAGE_PROTOCOL;
}

/// Connects the client to the first runner that accepts the image.
pub(crate) async fn upload(
    State(daemon): State<ApiState>,
    Extension(mut caller): Extension<Caller>,
    Upgrade(upgrade, _): Upgrade<ImageTransfer>,
    Body(push): Body<ImagePush>,
) -> Result<Switched<ImageTransfer>, Fail> {
    let member = daemon.cluster()?;
    pushed_image::require_digest(&push.name)?;
    if member.intent().is_confined(member.me) {
        return Err(Fail::new(
            Code::Forbidden,
            "this worker has the access read, so it may not push images",
            "push through a manager",
        ));
    }

    caller.request_id = caller.request_id.as_deref().map(audit::truncate);
    let request = RunnerRequest::ReceiveImage {
        name: push.name.clone(),
    };
    let mut first_error = None;
    for (node, hostname) in rank_receivers(&member, &push.platform) {
        match NodeStream::to_runner(&member, node, caller.clone(), "/v1/images/upload", &request).await {
            Ok(stream) => {
                member.clone().spawn(async move {
                    if let Ok(client) = upgrade.await {
                        stream.splice(&member, TokioIo::new(client), || true).await;
                    }
                });
                return Ok(Switched(ImageTransfer));
            }
            Err(e) => {
                let message = format!("no node takes the image; on {hostname}: {}", e.message);
                first_error.get_or_insert(ApiError { message, ..e });
            }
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

/// Lists the living nodes that can run `platform`, with their host names.
///
/// This node comes first, then the managers. Workers with read-only access come last.
fn rank_receivers(member: &ClusterMember, platform: &str) -> Vec<(NodeId, String)> {
    let intent = member.intent();
    let facts = member.facts();
    let platforms = [platform.to_owned()].into();
    let fitting = intent
        .nodes
        .iter()
        .filter(|(id, node)| is_forwarding(&facts, **id) && runs_on(&platforms, &node.machine.os, &node.machine.arch));

    let mut nodes = Vec::from_iter(fitting);
    nodes.sort_by_key(|(id, node)| (**id != member.me, node.role != Role::Manager, intent.is_confined(**id)));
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

/// Asks the leader to copy an uploaded image to further nodes, and returns the progress. Clients poll this
/// route.
pub(crate) async fn copy(
    State(daemon): State<ApiState>,
    Body(request): Body<CopyImage>,
) -> Result<Answer<ImageCopies>, Fail> {
    let member = daemon.cluster()?;
    member.manager()?;
    pushed_image::require_digest(&request.name)?;
    Ok(Answer(controller::request_copies(
        &member,
        &request.name,
        request.uploaded,
    )?))
}
