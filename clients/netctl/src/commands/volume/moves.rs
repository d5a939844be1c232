//! `netctl volume move`, and `netctl node drain --move-volumes`.
//!
//! The leader does the work: it stops the volume's tasks, copies the data, and starts them on the target.
//! netctl starts a move and follows it. The *register* is the managers' record of which node has the
//! current copy.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use clap::Args;
use indicatif::HumanBytes;
use model::{
    ApiError, Code, Name,
    api::{ChangeAnswer, Done, MoveView, MoveVolume, NodeView, PrepareDrain, RecordedCopy, ServiceView},
    intent::Availability,
    register::CopyState,
    spec::Mode,
};
use netd_util::shell::Word;

use crate::{
    CommandResult,
    commands::managers::node_path_segment,
    context::{Context, WaitArgs},
    output::stderr,
    progress::Progress,
    wait::{self, Poller, not_converged},
};

/// The leader measures each group of volumes on the node, and tries it on the other nodes.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Debug, Args)]
pub(crate) struct Move {
    /// Volume name.
    #[arg(value_parser = super::parse_volume_name)]
    name: String,
    /// The target: a node id (@2) or host name.
    #[arg(required_unless_present = "cancel")]
    node: Option<String>,
    /// The source, if several nodes have a volume of this name.
    #[arg(long, value_name = "NODE")]
    from: Option<String>,
    /// Move the tasks although their binds may have other files on the target.
    #[arg(long)]
    ignore_binds: bool,
    /// End a move that runs or has failed. The tasks run on the source again.
    #[arg(long, conflicts_with_all = ["node", "from", "ignore_binds"])]
    cancel: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

pub(super) async fn run(cx: &Context, args: Move) -> CommandResult {
    let Move {
        name,
        node: to,
        from,
        ignore_binds,
        cancel,
        wait,
    } = args;
    if cancel {
        let answer: ChangeAnswer = cx.client.delete(&move_path(&name)).await?;
        if !wait.detach {
            wait::until_applied(cx, &wait, answer.revision, &mut Progress::new(cx.out)).await?;
        }
        return cx.out.print_result(&answer.message, &name, &answer);
    }

    let started = run_move(cx, &name, &MoveVolume { to, from, ignore_binds }, &wait).await?;
    if !wait.detach {
        await_tasks(cx, &started, &started.services, &wait).await?;
    }
    let stage = if wait.detach { Stage::Started } else { Stage::Finished };
    cx.out
        .print_result(&describe_move(&name, &started, stage), &name, &started)
}

fn move_path(name: &str) -> String {
    format!("/v1/volumes/{name}/move")
}

/// How far netctl has followed a move.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Started,
    Finished,
}

fn describe_move(name: &str, started: &MoveView, stage: Stage) -> String {
    let MoveView { from, to, volumes, .. } = started;
    if volumes.is_empty() {
        return format!("{name} is on {to} already");
    }
    let line = |name| {
        if stage == Stage::Started {
            format!("{name} is moving from {from} to {to}")
        } else {
            format!(
                "{name} is on {to}, and verified; once you no longer need the old copy: netctl volume rm {name} --node {from}",
                name = Word(&name),
                from = Word(&from)
            )
        }
    };
    Vec::from_iter(volumes.iter().map(line)).join("\n")
}

/// Starts a move, and waits for its end unless detached. A move without volumes has nothing to do.
async fn run_move(cx: &Context, name: &str, request: &MoveVolume, args: &WaitArgs) -> Result<MoveView, ApiError> {
    let mut progress = Progress::new(cx.out);
    progress.set_status(&format!("{name}: checking the nodes"));
    let mut started: MoveView = cx.client.post(&move_path(name), request).await?;
    if !started.volumes.is_empty() {
        if args.detach {
            return Ok(started);
        }
        wait_for_move(cx, name, &started, args, &mut progress).await?;
    }

    // The view dates from the start of the move, but is printed as its result.
    "done".clone_into(&mut started.step);
    Ok(started)
}

/// Shows a move's progress until it ends. Fails if it has failed or was cancelled.
///
/// The timeout counts only while no leader answers, since the leader itself gives up a copy that stalls.
async fn wait_for_move(
    cx: &Context,
    name: &str,
    started: &MoveView,
    args: &WaitArgs,
    progress: &mut Progress,
) -> CommandResult {
    let MoveView { from, to, .. } = started;
    let hint = format!("the same command again\nnetctl volume move {} --cancel", Word(&name));
    let mut poller = Poller::new(args.timeout);
    let mut last_report: Option<Instant> = None;
    loop {
        match cx.client.get::<MoveView>(&move_path(name)).await {
            Ok(MoveView { failure: Some(why), .. }) => {
                return Err(ApiError::new(
                    Code::Conflict,
                    format!("{name} stays on {from}, since the move has failed: {why}"),
                    hint,
                ));
            }
            Ok(view) => {
                poller.extend(args.timeout);
                if last_report.is_none_or(|at| at.elapsed() > Duration::from_secs(1)) {
                    progress.set_status(&format!("{from} to {to}: {}{}", view.step, describe_amount(&view)));
                    last_report = Some(Instant::now());
                }
            }
            Err(e) if e.code == Code::NotFound => break,
            Err(e) if e.retryable => progress.set_status(&e.message),
            Err(e) => return Err(e),
        }
        if !poller.wait().await {
            return Err(not_converged(format!("the move of {name} to {to} goes on"), &hint));
        }
    }

    // The move no longer exists. Only the register tells whether it has succeeded.
    let register: Vec<RecordedCopy> = cx.client.get("/v1/volumes/register").await?;
    if register
        .iter()
        .any(|copy| copy.name == name && copy.node == started.node && copy.state == CopyState::Current)
    {
        return Ok(());
    }
    Err(ApiError::new(
        Code::Conflict,
        format!("{name} stays on {from}: its move was cancelled, or the leader changed before the copy began"),
        "the same command again",
    ))
}

fn describe_amount(view: &MoveView) -> String {
    match (view.sent, view.bytes) {
        (0, _) => String::new(),
        (sent, Some(bytes)) if sent <= bytes => format!(", {} of about {}", HumanBytes(sent), HumanBytes(bytes)),
        (sent, _) => format!(", {}", HumanBytes(sent)),
    }
}

/// Waits until `services` are ready after a move. If one is not, the error's first hint undoes the move.
async fn await_tasks(cx: &Context, moved: &MoveView, services: &BTreeSet<Name>, args: &WaitArgs) -> CommandResult {
    let MoveView { from, to, volumes, .. } = moved;
    let mut progress = Progress::new(cx.out);
    for service in services {
        let Err(mut error) = wait::service_ready(cx, args, service, wait::Required::All, &mut progress).await else {
            continue;
        };

        // A drain has paused the source.
        let mut commands = Vec::new();
        if node_view(cx, from)
            .await
            .is_ok_and(|node| node.availability != Availability::Active)
        {
            commands.push(format!("netctl node activate {}", Word(&from)));
        }

        // No command may wait, since its service may need one that a later command brings back.
        commands.extend(
            volumes
                .iter()
                .map(|volume| format!("netctl volume use {} {} --detach", Word(&volume), Word(&from))),
        );

        error.message = format!(
            "the data is on {to}, but {service} is not ready there; {from} still has the old copy\n{}",
            error.message
        );
        error.hint = format!(
            "to run on {from} again, with the data from before the move: {}\n{}",
            commands.join(" && "),
            error.hint
        );
        return Err(error);
    }
    Ok(())
}

pub(super) async fn node_view(cx: &Context, node: &str) -> Result<NodeView, ApiError> {
    cx.client.get(&format!("/v1/nodes/{}", node_path_segment(node)?)).await
}

/// The node's copies that services have their data in, or have left.
pub(super) async fn copies_on(cx: &Context, node: &str) -> Result<Vec<RecordedCopy>, ApiError> {
    let view = node_view(cx, node).await?;
    let mut copies: Vec<RecordedCopy> = cx.client.get("/v1/volumes/register").await?;
    copies.retain(|copy| {
        let has_or_had_users = !copy.services.is_empty() || !copy.left_by.is_empty();
        copy.node == view.id && has_or_had_users
    });
    Ok(copies)
}

/// Refuses unless all data of the node's tasks can move. From then on, their unnamed volumes are in the register.
pub(crate) async fn prepare_drain(cx: &Context, node: &str, ignore_binds: bool) -> CommandResult {
    let request = PrepareDrain {
        node: node.to_owned(),
        ignore_binds,
    };
    let client = cx.client.clone().with_timeout(PREPARATION_TIMEOUT);
    client
        .post::<Done>("/v1/volumes/prepare-drain", &request)
        .await
        .map(drop)
}

/// Moves all volumes off a node, one group at a time, so that replicas are not down together.
pub(crate) async fn move_all_from(cx: &Context, node: &str, ignore_binds: bool, args: &WaitArgs) -> CommandResult {
    loop {
        // The volumes of a global service stay, since each node has its own.
        let services: Vec<ServiceView> = cx.client.get("/v1/services").await?;
        let replicated = services
            .iter()
            .filter(|view| view.service.spec.mode == Mode::Replicated);
        let replicated = BTreeSet::from_iter(replicated.map(|view| view.name.clone()));
        let mut copies = copies_on(cx, node).await?.into_iter();
        let Some(copy) = copies.find(|copy| !copy.services.is_disjoint(&replicated)) else {
            return Ok(());
        };

        // Wait only for services that were healthy before. Another might never become ready.
        let healthy = services
            .into_iter()
            .filter(|service| service.ready + service.complete >= service.wanted);
        let healthy = BTreeSet::from_iter(healthy.map(|service| service.name));
        let request = MoveVolume {
            from: Some(copy.node.to_string()),
            to: None,
            ignore_binds,
        };
        let moved = run_move(cx, &copy.name, &request, args).await?;
        await_tasks(cx, &moved, &(&moved.services & &healthy), args).await?;
        stderr(&format!("{}\n", describe_move(&copy.name, &moved, Stage::Finished)));
    }
}
