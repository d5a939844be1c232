//! `netctl volume move`, and the volumes of a drained node.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use clap::Args;
use indicatif::HumanBytes;
use model::{
    ApiError, Code, Name,
    api::{ChangeAnswer, Done, MoveView, MoveVolume, NodeView, PrepareDrain, RecordedCopy, ServiceInfo, ServiceView},
    register::CopyState,
    spec::Mode,
    task_data,
};

use super::{has_format, older_format};
use crate::{
    Run,
    commands::managers::in_path,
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
    #[arg(value_parser = super::volume_name)]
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

pub(super) async fn run(cx: &Context, args: Move) -> Run {
    let Move {
        name,
        node: to,
        from,
        ignore_binds,
        cancel,
        wait,
    } = args;
    if cancel {
        let answer: ChangeAnswer = cx.client.delete(&path(&name)).await?;
        if !wait.detach {
            wait::everywhere(cx, &wait, answer.revision, &mut Progress::new(cx.out)).await?;
        }
        return cx.out.done(&answer.message, &name, &answer);
    }
    if !has_format(cx, task_data::RELEASE).await? {
        let source = match &from {
            Some(node) => Some(node_view(cx, node).await?.id),
            None => None,
        };
        older_format::check_move(cx, &name, source).await?;
    }
    let begun = carry_out(cx, &name, &MoveVolume { to, from, ignore_binds }, &wait).await?;
    if !wait.detach {
        await_tasks(cx, &begun.services, &wait).await.map_err(|mut e| {
            e.message = format!("{}\n{}", outcome(&name, &begun, false), e.message);
            e
        })?;
    }
    cx.out.done(&outcome(&name, &begun, wait.detach), &name, &begun)
}

fn path(name: &str) -> String {
    format!("/v1/volumes/{name}/move")
}

fn outcome(name: &str, begun: &MoveView, detach: bool) -> String {
    let MoveView { from, to, volumes, .. } = begun;
    if volumes.is_empty() {
        return format!("{name} is on {to} already");
    }
    let line = |name| match detach {
        true => format!("{name} is moving from {from} to {to}"),
        false => {
            format!("{name} is on {to}, and verified; to delete the source: netctl volume rm {name} --node {from}")
        }
    };
    Vec::from_iter(volumes.iter().map(line)).join("\n")
}

async fn carry_out(cx: &Context, name: &str, request: &MoveVolume, args: &WaitArgs) -> Result<MoveView, ApiError> {
    let mut progress = Progress::new(cx.out);
    progress.say(&format!("{name}: checking the nodes"));
    let mut begun: MoveView = cx.client.post(&path(name), request).await?;
    if !args.detach && !begun.volumes.is_empty() {
        follow(cx, name, &begun, args, &mut progress).await?;
    }
    if !args.detach || begun.volumes.is_empty() {
        "done".clone_into(&mut begun.step);
    }
    Ok(begun)
}

/// The timeout counts only while no leader answers. The leader gives up a copy that stalls.
async fn follow(cx: &Context, name: &str, begun: &MoveView, args: &WaitArgs, progress: &mut Progress) -> Run {
    let MoveView { from, to, .. } = begun;
    let ways = format!("the same command again\nnetctl volume move {name} --cancel");
    let (mut poller, mut shown) = (Poller::new(args.timeout), None::<Instant>);
    loop {
        match cx.client.get::<MoveView>(&path(name)).await {
            Ok(MoveView { failure: Some(why), .. }) => {
                return Err(ApiError::new(
                    Code::Conflict,
                    format!("{name} stays on {from}, since the move has failed: {why}"),
                    ways,
                ));
            }
            Ok(view) => {
                poller.extend(args.timeout);
                if shown.is_none_or(|shown| shown.elapsed() > Duration::from_secs(1)) {
                    progress.say(&format!("{from} to {to}: {}{}", view.step, amount(&view)));
                    shown = Some(Instant::now());
                }
            }
            Err(e) if e.code == Code::NotFound => break,
            Err(e) if e.retryable => progress.say(&e.message),
            Err(e) => return Err(e),
        }
        if !poller.wait().await {
            return Err(not_converged(format!("the move of {name} to {to} goes on"), &ways));
        }
    }
    let register: Vec<RecordedCopy> = cx.client.get("/v1/volumes/register").await?;
    if register
        .iter()
        .any(|copy| copy.name == name && copy.node == begun.node && copy.state == CopyState::Current)
    {
        return Ok(());
    }
    Err(ApiError::new(
        Code::Conflict,
        format!("the move of {name} was cancelled"),
        "netctl volume ls",
    ))
}

fn amount(view: &MoveView) -> String {
    match (view.sent, view.bytes) {
        (0, _) => String::new(),
        (sent, Some(bytes)) if sent <= bytes => format!(", {} of about {}", HumanBytes(sent), HumanBytes(bytes)),
        (sent, _) => format!(", {}", HumanBytes(sent)),
    }
}

async fn await_tasks(cx: &Context, services: &BTreeSet<Name>, args: &WaitArgs) -> Run {
    let mut progress = Progress::new(cx.out);
    for service in services {
        wait::service_ready(cx, args, service, &mut progress).await?;
    }
    Ok(())
}

async fn node_view(cx: &Context, node: &str) -> Result<NodeView, ApiError> {
    cx.client.get(&format!("/v1/nodes/{}", in_path(node)?)).await
}

/// The node's copies that services have their data in, or have left.
async fn copies_on(cx: &Context, node: &str) -> Result<Vec<RecordedCopy>, ApiError> {
    let view = node_view(cx, node).await?;
    let mut copies: Vec<RecordedCopy> = cx.client.get("/v1/volumes/register").await?;
    copies.retain(|copy| copy.node == view.id && !(copy.services.is_empty() && copy.left_by.is_empty()));
    Ok(copies)
}

/// Refuses unless all data of the node's tasks can move. From then on, their unnamed volumes are in the register.
pub(crate) async fn prepare_drain(cx: &Context, node: &str, ignore_binds: bool) -> Run {
    let is_finished = has_format(cx, task_data::RELEASE).await?;
    if !is_finished {
        older_format::check_drain(cx, &node_view(cx, node).await?, ignore_binds).await?;
    }

    let request = PrepareDrain {
        node: node.to_owned(),
        ignore_binds,
    };
    let client = cx.client.clone().with_timeout(PREPARATION_TIMEOUT);
    match client.post::<Done>("/v1/volumes/prepare-drain", &request).await {
        // Release 0.4 lacks the route, and checks each move only when it begins.
        Err(e) if !is_finished && matches!(e.code, Code::NotFound | Code::Unsupported) => Ok(()),
        answer => answer.map(drop),
    }
}

/// Moves one group of volumes at a time, so that replicas are not down together.
pub(crate) async fn move_all_from(cx: &Context, node: &str, ignore_binds: bool, args: &WaitArgs) -> Run {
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

        // A service that is unwell already would never end the wait.
        let well = services
            .into_iter()
            .filter(|service| service.ready + service.complete >= service.wanted);
        let well = BTreeSet::from_iter(well.map(|service| service.name));
        let request = MoveVolume {
            from: Some(copy.node.to_string()),
            to: None,
            ignore_binds,
        };
        let moved = carry_out(cx, &copy.name, &request, args).await?;
        stderr(&format!("{}\n", outcome(&copy.name, &moved, false)));
        await_tasks(cx, &(&moved.services & &well), args).await?;
    }
}

/// Names the data on a drained node, and what its services do without it.
pub(crate) async fn name_kept_volumes(cx: &Context, node: &str) {
    let mut named = BTreeSet::new();
    // An older netd has no register.
    for copy in copies_on(cx, node).await.unwrap_or_default() {
        for name in copy.services.union(&copy.left_by) {
            let view = cx.client.get::<ServiceView>(&format!("/v1/services/{name}")).await;
            let trouble = view
                .ok()
                .and_then(|view| view.trouble())
                .filter(|text| text.contains(&copy.name));
            let plain = || format!("the volume {} of {name} stays on {}", copy.name, copy.hostname);
            stderr(&format!("warning: {}\n", trouble.unwrap_or_else(plain)));
            named.insert(name.clone());
        }
    }

    // The list of volumes has no binds, but a slot can wait for one too.
    let services = cx.client.list::<ServiceInfo>("/v1/services").await;
    for info in services.map(|list| list.items).unwrap_or_default() {
        let has_data_bind = info.service.spec.run().mounts.iter().any(task_data::is_data_bind);
        if let Some(problem) = info
            .service
            .problem
            .filter(|_| has_data_bind && !named.contains(&info.name))
        {
            stderr(&format!("warning: {problem}\n"));
        }
    }
}
