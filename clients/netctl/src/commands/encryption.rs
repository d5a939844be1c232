//! The parts of commands that concern the WireGuard tunnels between nodes.
//!
//! These are `netctl node rekey`, the encryption fields of `node inspect` and `network inspect`, and the
//! wait for a switch of encryption, which the cluster makes in several phases.

use clap::Args;
use model::{
    api::{ChangeAnswer, Done, EncryptionProgress, EncryptionView, NetworkView, NodeView},
    encryption::EncryptionPhase,
    reasons::problem_lines,
};
use serde::Serialize;

use crate::{
    CommandResult,
    commands::managers::node_path_segment,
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

/// Replaces a node's tunnel key, and waits until the tunnels work again.
pub(crate) async fn rekey(cx: &Context, args: Rekey) -> CommandResult {
    let path = format!("/v1/nodes/{}/rekey", node_path_segment(&args.node)?);
    let changed: ChangeAnswer = cx.client.post(&path, &Done {}).await?;
    if !args.wait.detach {
        wait_until_settled(cx, &args.wait, changed.revision).await?;
    }
    cx.out.print_result(&changed.message, &args.node, &changed)
}

/// Waits until the change at `revision` is complete: encryption is off, or every pair of nodes has a
/// tunnel.
pub(crate) async fn wait_until_settled(cx: &Context, args: &WaitArgs, revision: u64) -> CommandResult {
    let mut progress = Progress::new(cx.out);
    let mut poller = Poller::new(args.timeout);
    let mut is_applied = false;

    loop {
        let status = cx.client.get::<EncryptionProgress>("/v1/cluster/encryption").await;
        let is_preparing = status
            .as_ref()
            .is_ok_and(|status| status.wanted && status.phase == EncryptionPhase::Prepare);
        let current = status.as_ref().ok().filter(|status| status.revision >= revision);
        let first_wait = current.and_then(|status| status.waits_for.first());
        let is_hopeless = is_preparing && first_wait.is_some_and(|wait| wait.device_fails);
        let state = match status {
            Ok(status) => match status.waits_for.first() {
                Some(wait) => format!("encryption waits in the phase {}: {}", status.phase, wait.reason),
                None if status.revision < revision || status.phase.step(status.wanted).is_some() => {
                    format!("encryption is in the phase {}", status.phase)
                }
                None if is_applied => return Ok(()),
                // The successful probes may have used a former key. Check again once all nodes have the change.
                None => {
                    wait::until_applied(cx, args, status.revision, &mut progress).await?;
                    is_applied = true;
                    continue;
                }
            },
            Err(e) if e.retryable => e.message,
            Err(e) => return Err(e),
        };

        let problem = problem_lines::decode_line(&state).or_remedy("netctl status");
        let state = &problem.message;
        progress.set_status(state);
        if is_hopeless || !poller.wait().await {
            let hint = problem.hint();
            let way_back = if is_preparing {
                "\nto give up: netctl cluster update encryption=off"
            } else {
                ""
            };
            return Err(wait::not_converged(
                format!("accepted as revision {revision}, but {state}"),
                &format!("{hint}{way_back}"),
            ));
        }
    }
}

/// A node as `node inspect` prints it.
#[derive(Serialize)]
pub(crate) struct InspectedNode<'a> {
    #[serde(flatten)]
    node: &'a NodeView,
    #[serde(skip_serializing_if = "Option::is_none")]
    encryption: Option<EncryptionView>,
}

/// Adds a node's encrypted tunnels, if it has some and answers.
pub(crate) async fn with_tunnels<'a>(cx: &Context, node: &'a NodeView) -> InspectedNode<'a> {
    let local = cx.client.get::<EncryptionView>("/v1/encryption").await;
    let mut encryption = None;
    if local.is_ok_and(|local| local.phase != EncryptionPhase::Off) && node.health == model::api::NodeHealth::Ready {
        let remote = cx.client.with_header("netd-node", &node.id.to_string());
        encryption = remote.get("/v1/encryption").await.ok();
    }
    InspectedNode { node, encryption }
}

/// A network as `network inspect` prints it.
#[derive(Serialize)]
pub(crate) struct InspectedNetwork<'a> {
    #[serde(flatten)]
    network: &'a NetworkView,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    encrypted: bool,
}

/// Adds whether a network requires encryption.
pub(crate) async fn with_requirement<'a>(cx: &Context, network: &'a NetworkView) -> InspectedNetwork<'a> {
    let local = cx.client.get::<EncryptionView>("/v1/encryption").await;
    let encrypted = local.is_ok_and(|local| local.networks.contains(&network.name));
    InspectedNetwork { network, encrypted }
}
