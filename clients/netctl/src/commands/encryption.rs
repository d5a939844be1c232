//! `netctl node rekey`, and the wait for a switch of encryption.

use clap::Args;
use model::{
    api::{ChangeAnswer, Done, EncryptionProgress, EncryptionView, NetworkView, NodeView},
    encryption::EncryptionPhase,
};
use serde::Serialize;

use crate::{
    Run,
    commands::managers::in_path,
    context::{Context, WaitArgs},
    progress::Progress,
    wait::{self, Poller},
};

#[derive(Debug, Args)]
pub(crate) struct Rekey {
    /// Node id (@2) or host name.
    node: String,
    #[command(flatten)]
    wait: WaitArgs,
}

pub(crate) async fn rekey(cx: &Context, args: Rekey) -> Run {
    let path = format!("/v1/nodes/{}/rekey", in_path(&args.node)?);
    let changed: ChangeAnswer = cx.client.post(&path, &Done {}).await?;
    if !args.wait.detach {
        settle(cx, &args.wait, changed.revision).await?;
    }
    cx.out.done(&changed.message, &args.node, &changed)
}

/// Waits until encryption is off, or on with every pair of nodes in touch.
pub(crate) async fn settle(cx: &Context, args: &WaitArgs, revision: u64) -> Run {
    let mut progress = Progress::new(cx.out);
    let mut poller = Poller::new(args.timeout);
    let mut applied = false;
    loop {
        let state = match cx.client.get::<EncryptionProgress>("/v1/cluster/encryption").await {
            Ok(now) => match now.waits_for.first() {
                Some(wait) => format!("encryption waits in the phase {}: {}", now.phase, wait.reason),
                None if now.revision < revision || now.phase.step(now.wanted).is_some() => {
                    format!("encryption is in the phase {}", now.phase)
                }
                None if applied => return Ok(()),
                // The nodes' probes may still be those with a former key.
                None => {
                    wait::everywhere(cx, args, now.revision, &mut progress).await?;
                    applied = true;
                    continue;
                }
            },
            Err(e) if e.retryable => e.message,
            Err(e) => return Err(e),
        };
        let (state, hint) = model::hint::split(&state);
        progress.say(state);
        if !poller.wait().await {
            let hint = if hint.is_empty() { "netctl status" } else { hint };
            return Err(wait::not_converged(
                format!("accepted as revision {revision}, but {state}"),
                hint,
            ));
        }
    }
}

#[derive(Serialize)]
pub(crate) struct InspectedNode<'a> {
    #[serde(flatten)]
    node: &'a NodeView,
    #[serde(skip_serializing_if = "Option::is_none")]
    encryption: Option<EncryptionView>,
}

/// Adds a node's encrypted tunnels, if it has some and answers.
pub(crate) async fn with_tunnels<'a>(cx: &Context, node: &'a NodeView) -> InspectedNode<'a> {
    let here = cx.client.get::<EncryptionView>("/v1/encryption").await;
    let mut encryption = None;
    if here.is_ok_and(|here| here.phase != EncryptionPhase::Off) && node.health == model::api::NodeHealth::Ready {
        let there = cx.client.with_header("netd-node", &node.id.to_string());
        encryption = there.get("/v1/encryption").await.ok();
    }
    InspectedNode { node, encryption }
}

#[derive(Serialize)]
pub(crate) struct InspectedNetwork<'a> {
    #[serde(flatten)]
    network: &'a NetworkView,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    encrypted: bool,
}

/// Adds whether a network requires encryption.
pub(crate) async fn with_requirement<'a>(cx: &Context, network: &'a NetworkView) -> InspectedNetwork<'a> {
    let here = cx.client.get::<EncryptionView>("/v1/encryption").await;
    let encrypted = here.is_ok_and(|here| here.networks.contains(&network.name));
    InspectedNetwork { network, encrypted }
}
