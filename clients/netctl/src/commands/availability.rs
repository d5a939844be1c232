//! `netctl node update`, `label`, `drain`, `pause` and `activate`.
//!
//! All of them send a [`NodeChange`] for each node, and wait until the cluster has applied it. A node's
//! *availability* says whether it gets tasks: an active node does, a paused one keeps those that it has,
//! and a drained one gives them up.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use clap::Args;
use model::{
    ApiError, Code,
    api::{
        ChangeAnswer, NodeChange, NodeView, ServiceView,
        worker_access::{self, AccessChange},
    },
    intent::Availability,
};
use netd_util::shell::{Word, quote_words};

use crate::{
    CommandResult,
    bad_argument::BadArgument,
    commands::{address, batch, managers::node_path_segment, volume},
    context::{Context, WaitArgs},
    output::counted,
    progress::Progress,
    wait::{self, Poller},
};

pub(crate) fn parse_availability(text: &str) -> Result<Availability, BadArgument> {
    match text {
        "active" => Ok(Availability::Active),
        "pause" => Ok(Availability::Pause),
        "drain" => Ok(Availability::Drain),
        _ => Err(BadArgument::with_advice(
            text,
            "is not active, pause or drain",
            "use --availability active",
        )),
    }
}

fn parse_access(text: &str) -> Result<AccessChange, BadArgument> {
    let own = match text.trim().to_ascii_lowercase().as_str() {
        "default" => None,
        role => Some(
            worker_access::parse(role)
                .map_err(|_| BadArgument::new(text, "is not read, operate, administer or default"))?,
        ),
    };
    Ok(AccessChange { own })
}

#[derive(Debug, Clone, Args)]
pub(crate) struct Update {
    /// Node ids (@2) or host names.
    #[arg(required = true)]
    nodes: Vec<String>,
    /// Whether the nodes get tasks: active (yes), pause (no new ones) or drain (none; running tasks move away).
    #[arg(long, value_parser = parse_availability)]
    availability: Option<Availability>,
    /// Maximum number of tasks on each node; 0: no limit.
    #[arg(long, value_name = "N")]
    max_tasks: Option<u32>,
    /// What root on these workers may do: read, operate (run tasks on all nodes), administer, or default (worker-access).
    #[arg(long, value_name = "ROLE", value_parser = parse_access)]
    access: Option<AccessChange>,
    /// Label to set; may be repeated.
    #[arg(long, value_name = "NAME=VALUE")]
    label_add: Vec<String>,
    /// Label to remove; may be repeated.
    #[arg(long, value_name = "NAME")]
    label_rm: Vec<String>,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct Labels {
    /// Node id (@2) or host name.
    node: String,
    /// Labels to change: zone=a sets one, zone- removes it.
    #[arg(required = true, value_name = "NAME=VALUE|NAME-")]
    labels: Vec<String>,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct Nodes {
    /// Node ids (@2) or host names.
    #[arg(required = true)]
    nodes: Vec<String>,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct Drain {
    #[command(flatten)]
    nodes: Nodes,
    /// First move the volumes of their services to other nodes, also the unnamed ones. Each volume's tasks stop while
    /// it is copied.
    #[arg(long, conflicts_with = "detach")]
    move_volumes: bool,
    /// With --move-volumes: go on although the tasks' binds may have other files on their next node.
    #[arg(long, requires = "move_volumes")]
    ignore_binds: bool,
}

fn invalid_label(text: &str) -> ApiError {
    ApiError::new(
        Code::Invalid,
        format!("{text:?} neither sets nor removes a label"),
        "netctl node label NODE zone=a\nnetctl node label NODE zone-",
    )
}

/// Parses label changes: `zone=a` sets a label, and `zone-` removes it, which gives the value `None`.
fn parse_labels(words: &[String]) -> Result<BTreeMap<String, Option<String>>, ApiError> {
    let mut labels = BTreeMap::new();
    for text in words {
        let (name, value) = match text.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (text.strip_suffix('-').ok_or_else(|| invalid_label(text))?, None),
        };
        if name.is_empty() {
            return Err(invalid_label(text));
        }
        if labels.insert(name.to_owned(), value).is_some() {
            return Err(ApiError::new(
                Code::Invalid,
                format!("the label {name} is named twice"),
                format!("netctl node label NODE {}", Word(&text)),
            ));
        }
    }
    Ok(labels)
}

pub(crate) async fn update(cx: &Context, args: Update) -> CommandResult {
    let words: Vec<String> = args
        .label_add
        .iter()
        .cloned()
        .chain(args.label_rm.iter().map(|label| format!("{label}-")))
        .collect();
    if let Some(bad) = args.label_add.iter().find(|label| !label.contains('=')) {
        return Err(invalid_label(bad));
    }

    let change = NodeChange {
        annotations: Default::default(),
        availability: args.availability,
        labels: parse_labels(&words)?,
        max_tasks: args.max_tasks,
    };
    if change == NodeChange::default() && args.access.is_none() {
        return Err(ApiError::new(
            Code::Invalid,
            "no change was given",
            "--availability, --access, --max-tasks, --label-add or --label-rm",
        ));
    }
    apply_change(cx, &args.nodes, &change, args.access.as_ref(), &args.wait).await
}

pub(crate) async fn label(cx: &Context, args: Labels) -> CommandResult {
    let change = NodeChange {
        labels: parse_labels(&args.labels)?,
        ..NodeChange::default()
    };
    apply_change(cx, &[args.node], &change, None, &args.wait).await
}

pub(crate) async fn set(cx: &Context, args: Nodes, availability: Availability) -> CommandResult {
    let change = NodeChange {
        availability: Some(availability),
        ..NodeChange::default()
    };
    apply_change(cx, &args.nodes, &change, None, &args.wait).await
}

/// Drains nodes. With `--move-volumes`, first checks that the data of all of them can move, and then moves it.
pub(crate) async fn drain(cx: &Context, drain: Drain) -> CommandResult {
    let Drain {
        nodes: args,
        move_volumes,
        ignore_binds,
    } = drain;
    if move_volumes {
        move_volumes_away(cx, &args, ignore_binds).await?;
    }
    set(cx, args, Availability::Drain).await
}

/// Pauses the nodes, and moves their volumes to other nodes. After a failure the nodes stay paused.
async fn move_volumes_away(cx: &Context, args: &Nodes, ignore_binds: bool) -> CommandResult {
    super::cluster_format::require_supported(&cx.client).await?;

    // A paused node keeps its tasks on their data, and is the target of no move.
    let pause = NodeChange {
        availability: Some(Availability::Pause),
        ..NodeChange::default()
    };
    for node in &args.nodes {
        let path = node_path(node)?;
        if cx.client.get::<NodeView>(&path).await?.availability == Availability::Active {
            cx.client.post::<ChangeAnswer>(&path, &pause).await?;
        }
    }

    for node in &args.nodes {
        let prepared = volume::prepare_drain(cx, node, ignore_binds).await;
        prepared.map_err(|e| with_recovery_hint(e, node, &args.nodes))?;
    }
    for node in &args.nodes {
        let moved = volume::move_all_from(cx, node, ignore_binds, &args.wait).await;
        moved.map_err(|e| with_recovery_hint(e, node, &args.nodes))?;
    }
    Ok(())
}

fn node_path(node: &str) -> Result<String, ApiError> {
    Ok(format!("/v1/nodes/{}", node_path_segment(node)?))
}

/// Adds what the user can do with the `paused` nodes, after the data of `node` has not moved.
fn with_recovery_hint(mut error: ApiError, node: &str, paused: &[String]) -> ApiError {
    error.message.push_str(&format!(
        "\n{node} takes no new tasks until you run: netctl node activate {}",
        quote_words(paused)
    ));
    error.hint.push_str(&format!(
        "\nif its services may stop, or start elsewhere without their data: netctl node drain {}",
        Word(&node)
    ));
    error
}

/// Changes the nodes, waits for the effect, and prints the result.
///
/// It sends all changes before waiting, so that tasks do not settle on a node that is drained next.
async fn apply_change(
    cx: &Context,
    nodes: &[String],
    change: &NodeChange,
    access: Option<&AccessChange>,
    args: &WaitArgs,
) -> CommandResult {
    let drains = change.availability == Some(Availability::Drain);
    let mut stranded = BTreeSet::new();
    if drains {
        for node in nodes {
            stranded.extend(volume::warn_of_stranded_replicas(cx, node).await);
        }
    }

    let mut answers: Vec<ChangeAnswer> = Vec::new();
    batch::change_each(nodes, async |node| {
        let path = node_path(node)?;
        // Access has a route of its own. Of two responses, the later has the revision that covers both changes.
        let mut answer = None;
        if *change != NodeChange::default() {
            answer = Some(cx.client.post::<ChangeAnswer>(&path, change).await?);
        }
        if let Some(access) = access {
            answer = Some(cx.client.put(&format!("{path}/access"), access).await?);
        }
        answers.extend(answer);
        Ok(())
    })
    .await?;

    if !args.detach {
        if drains {
            wait::warn_of_stale_nodes(cx).await;
        }
        let revision = answers.iter().map(|answer| answer.revision).max().unwrap_or(0);
        let mut progress = Progress::new(cx.out);
        wait::until_applied(cx, args, revision, &mut progress).await?;
        super::https::warn_without_proxy(cx, &mut progress).await;
        if drains {
            wait_until_drained(cx, nodes, args, &mut progress).await?;
            address::wait_for_handover(cx, nodes, args).await?;
        }
    }

    for (node, answer) in nodes.iter().zip(&answers) {
        if drains {
            volume::warn_of_kept_volumes(cx, node, &stranded).await;
        }
        let sentence = if drains && !args.detach {
            format!("{node} is drained: no task is left on it")
        } else {
            answer.message.clone()
        };
        cx.out.print_result(&sentence, node, answer)?;
    }
    Ok(())
}

/// For so long, the start of a successor does not count against the timeout of a drain.
const MAX_SUCCESSOR_WAIT: Duration = Duration::from_secs(600);

/// After so long without progress, a drain says what holds its moves up.
const EXPLAIN_AFTER: Duration = Duration::from_secs(5);

/// Waits until the nodes have no tasks, and the successors of those are ready. The timeout restarts whenever the count falls.
async fn wait_until_drained(
    cx: &Context,
    nodes: &[String],
    args: &WaitArgs,
    progress: &mut Progress,
) -> Result<(), ApiError> {
    let mut poller = Poller::new(args.timeout);
    let mut fewest = u32::MAX;
    let mut progressed_at = Duration::ZERO;
    let mut has_explained = false;
    loop {
        let mut pending = Vec::new();
        let mut hints = Vec::new();
        let mut count = 0;
        let mut read_error = None;
        for node in nodes {
            let view = cx.client.get::<NodeView>(&node_path(node)?).await;
            if view.as_ref().is_ok_and(|view| view.awaited_successors > 0) {
                poller.postpone(poller.waited().min(progressed_at + MAX_SUCCESSOR_WAIT) + args.timeout);
            }
            match view {
                Ok(view) if view.tasks > 0 => {
                    count += view.tasks;
                    let mut line = format!("{node} has {}", counted(view.tasks.into(), "task"));
                    if view.health == model::api::NodeHealth::DaemonDown {
                        line.push_str(", which it cannot stop without its netd");
                        hints.push(format!("start or unlock netd on {node}, or shut that host down"));
                    }
                    pending.push(line);
                    hints.push(format!("netctl node ps {}", Word(&node)));
                }
                Ok(view) if view.awaited_successors > 0 => {
                    let successors = counted(view.awaited_successors.into(), "successor");
                    pending.push(format!("{node} waits for {successors} to become ready"));
                    hints.push("netctl status".to_owned());
                }
                Ok(_) => {}
                Err(e) if e.retryable => read_error = Some(e.message),
                Err(e) => return Err(e),
            }
        }

        if pending.is_empty() && read_error.is_none() {
            return Ok(());
        }

        pending.extend(read_error);
        if count < fewest {
            fewest = count;
            progressed_at = poller.waited();
            poller.extend(args.timeout);
        }

        if !has_explained && poller.waited() > progressed_at + EXPLAIN_AFTER {
            has_explained = true;
            for service in list_services(cx).await {
                if let Some(why) = service.stuck {
                    progress.note(&format!("{}: {why}", service.name));
                }
            }
        }

        progress.set_status(&pending.join("; "));
        if !poller.wait().await {
            let mut message = format!(
                "accepted, but after {} {}",
                wait::format_seconds(poller.waited()),
                pending.join("; ")
            );
            for line in placement_problems(cx).await {
                message.push_str("\n  ");
                message.push_str(&line);
            }
            hints.push("netctl node ls".to_owned());
            return Err(ApiError::new(Code::NotConverged, message, hints.join("\n")));
        }
    }
}

/// The services only explain a wait, so a failure to read them gives none.
async fn list_services(cx: &Context) -> Vec<ServiceView> {
    cx.client.get("/v1/services").await.unwrap_or_default()
}

/// Fetches the reasons why tasks cannot be placed elsewhere.
async fn placement_problems(cx: &Context) -> Vec<String> {
    list_services(cx)
        .await
        .iter()
        .filter_map(|service| Some(format!("{}: {}", service.name, service.trouble()?)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_are_set_and_taken_away() {
        let words = |w: &[&str]| parse_labels(&w.iter().map(|s| (*s).to_owned()).collect::<Vec<_>>());
        let got = words(&["zone=a", "rack-", "note=a=b", "empty="]).unwrap();
        assert_eq!(got["zone"].as_deref(), Some("a"));
        assert_eq!(got["rack"], None);
        assert_eq!(got["note"].as_deref(), Some("a=b"));
        assert_eq!(got["empty"].as_deref(), Some(""));
        for bad in [&["zone"][..], &["=a"], &["-"], &["zone=a", "zone-"]] {
            assert_eq!(words(bad).unwrap_err().code.exit(), 2, "{bad:?}");
        }
    }

    #[test]
    fn words_of_availability() {
        assert_eq!(parse_availability("drain"), Ok(Availability::Drain));
        assert!(
            parse_availability("Drained")
                .unwrap_err()
                .to_string()
                .contains("active, pause or drain")
        );
    }
}
