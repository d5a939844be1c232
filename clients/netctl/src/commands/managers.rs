//! `netctl node promote`, `demote` and `rm`, and `netctl cluster members` and `transfer`.
//!
//! *Managers* are the nodes that store the cluster's state in Raft. A promoted node first receives the log
//! as a learner, and votes once it has caught up.

use std::{collections::BTreeSet, time::Duration};

use clap::Args;
use model::{
    ApiError, Code, NodeId,
    api::{ChangeAnswer, MemberView, NodeView, QuorumView, RoleAnswer, RoleChange, Transfer, TransferAnswer, Vote},
    intent::Role,
};
use tokio::time::{Instant, sleep};

use crate::{
    CommandResult,
    commands::batch,
    context::{Context, ListArgs, WaitArgs, parse_duration},
    output::{Cell, Column, Format, Table, Tone, cell, column, optional_cell, stderr, wide},
    progress::Progress,
    wait,
    words::{health_cell, role_word},
};

/// Poll interval for the member list.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// How many elections `cluster transfer` starts for the manager that the user has named.
const TRANSFER_ATTEMPTS: u32 = 3;

#[derive(Debug, Clone, Args)]
pub(crate) struct Promote {
    /// Node ids (@2) or host names.
    #[arg(required = true)]
    nodes: Vec<String>,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct Demote {
    /// Node ids (@2) or host names.
    #[arg(required = true)]
    nodes: Vec<String>,
    /// Demote even if the remaining managers have no reachable majority. The cluster then accepts no changes until they
    /// return, or you recover it on one of them (netctl cluster init --force-new).
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct Remove {
    /// Node ids (@2) or host names.
    #[arg(required = true)]
    nodes: Vec<String>,
    /// Remove a node even if it is alive. All other nodes then reject it, and its tasks are placed elsewhere.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    wait: WaitArgs,
}

#[derive(Debug, Clone, Args)]
pub(crate) struct TransferArgs {
    /// Id (@2) or host name of the new leader; default: the manager with the most complete log.
    node: Option<String>,
    /// How long to wait for netd.
    #[arg(long, default_value = "30s", value_parser = parse_duration, value_name = "TIME")]
    timeout: Duration,
}

/// Formats a node for a URL path: `@2` or a host name.
pub(crate) fn node_path_segment(node: &str) -> Result<String, ApiError> {
    let is_hostname_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    if let Some(id) = NodeId::certain(node) {
        return Ok(id.in_path());
    }
    if !node.is_empty() && node.chars().all(is_hostname_char) {
        Ok(node.to_owned())
    } else {
        Err(ApiError::new(
            Code::Invalid,
            format!("{node:?} is neither a node id nor a host name"),
            "netctl node ls",
        ))
    }
}

async fn change_role(cx: &Context, node: &str, role: Role, force: bool) -> Result<RoleAnswer, ApiError> {
    let path = format!("/v1/nodes/{}/role", node_path_segment(node)?);
    cx.client.post(&path, &RoleChange { role, force }).await
}

pub(crate) async fn promote(cx: &Context, args: Promote) -> CommandResult {
    let mut progress = Progress::new(cx.out);
    let answers = batch::change_each(&args.nodes, async |node| {
        progress.set_status(&format!("promoting {node}"));
        change_role(cx, node, Role::Manager, false).await
    })
    .await?;

    if !args.wait.detach {
        let ids = answers.iter().map(|answer| answer.node).collect();
        wait_until_voting(cx, ids, args.wait.timeout, &mut progress).await?;
    }
    print_role_changes(cx, &answers, "a manager", !args.wait.detach)
}

/// Waits until the nodes are Raft voters.
async fn wait_until_voting(
    cx: &Context,
    mut ids: BTreeSet<NodeId>,
    timeout: Duration,
    progress: &mut Progress,
) -> Result<(), ApiError> {
    let deadline = Instant::now() + timeout;
    loop {
        let lag = match cx.client.get::<Vec<MemberView>>("/v1/cluster/members").await {
            Ok(members) => {
                for member in members.iter().filter(|member| member.vote == Some(Vote::Voter)) {
                    ids.remove(&member.id);
                }
                if ids.is_empty() {
                    return Ok(());
                }
                let lag = members
                    .iter()
                    .filter(|member| ids.contains(&member.id))
                    .map(describe_promotion);
                lag.collect::<Vec<_>>().join("; ")
            }
            // Retry through a leader change.
            Err(e) if e.retryable => e.message,
            Err(e) => return Err(e),
        };

        progress.set_status(&lag);
        if Instant::now() >= deadline {
            return Err(ApiError::new(
                Code::NotConverged,
                format!(
                    "accepted, but after {} s not every new manager votes: {lag}",
                    timeout.as_secs()
                ),
                "netctl cluster members",
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Describes the progress of a promotion.
fn describe_promotion(member: &MemberView) -> String {
    let who = format!("{} ({})", member.id, member.hostname);
    let problem = member
        .problem
        .as_ref()
        .map(|problem| format!(": {problem}"))
        .unwrap_or_default();
    match member.vote {
        Some(Vote::Voter) => format!("{who} votes"),
        Some(Vote::Learner) => format!(
            "{who} is receiving the log, {} entries so far",
            member.log_index.unwrap_or(0)
        ),
        _ => format!("{who} has not answered yet{problem}"),
    }
}

pub(crate) async fn demote(cx: &Context, args: Demote) -> CommandResult {
    let mut progress = Progress::new(cx.out);
    let answers = batch::change_each(&args.nodes, async |node| {
        progress.set_status(&format!("demoting {node}"));
        change_role(cx, node, Role::Worker, args.force).await
    })
    .await?;

    if !args.wait.detach
        && let Some(revision) = answers.iter().map(|answer| answer.revision).max()
    {
        wait::until_applied(cx, &args.wait, revision, &mut progress).await?;
    }
    print_role_changes(cx, &answers, "a worker", !args.wait.detach)
}

fn print_role_changes(cx: &Context, answers: &[RoleAnswer], role: &str, has_waited: bool) -> CommandResult {
    let lines: Vec<String> = answers
        .iter()
        .map(|answer| {
            if has_waited {
                format!("{} is {role}", answer.node)
            } else {
                answer.message.clone()
            }
        })
        .collect();
    let names: Vec<String> = answers.iter().map(|answer| answer.node.to_string()).collect();

    // Only the last warning counts: a second change makes the number of managers odd again.
    if let Some(warning) = answers.last().and_then(|answer| answer.warning.as_ref()) {
        stderr(&format!("warning: {warning}\n"));
    }
    cx.out.print_result(&lines.join("\n"), &names.join("\n"), &answers)
}

pub(crate) async fn remove(cx: &Context, args: Remove) -> CommandResult {
    let mut progress = Progress::new(cx.out);
    if args.force {
        wait::warn_of_missing_guards(cx, &args.nodes).await;
    }

    let mut removed = Vec::new();
    let mut answers: Vec<ChangeAnswer> = Vec::new();
    let requests = batch::remove_until_refused(&args.nodes, async |node| {
        progress.set_status(&format!("removing {node}"));
        let path = format!("/v1/nodes/{}?force={}", node_path_segment(node)?, args.force);
        answers.push(cx.client.delete(&path).await?);
        removed.push(node.clone());
        Ok(())
    });
    let requested = requests.await;
    let Some(revision) = answers.iter().map(|answer| answer.revision).max() else {
        return requested;
    };

    if !args.wait.detach
        && let Err(error) = wait::until_applied(cx, &args.wait, revision, &mut progress).await
    {
        return batch::join_errors(requested.err().into_iter().chain([error]));
    }
    let lines: Vec<&str> = answers.iter().map(|answer| answer.message.as_str()).collect();
    cx.out.print_result(&lines.join("\n"), &removed.join("\n"), &answers)?;
    requested
}

pub(crate) async fn transfer(cx: &Context, args: TransferArgs) -> CommandResult {
    let mut progress = Progress::new(cx.out);
    progress.set_status("transferring leadership");
    let client = cx.client.clone().with_timeout(args.timeout);
    let send = async |to| {
        client
            .post::<TransferAnswer>("/v1/cluster/transfer", &Transfer { to })
            .await
    };

    let answer = match args.node.as_deref().map(node_path_segment).transpose()? {
        Some(node) => {
            let wanted = client.get::<NodeView>(&format!("/v1/nodes/{node}")).await?.id;
            transfer_until_leading(wanted, async || send(Some(wanted.in_path())).await).await?
        }
        None => send(None).await?,
    };
    cx.out
        .print_result(&format!("{} leads", answer.leader), &answer.leader.to_string(), &answer)
}

/// Repeats a transfer until `wanted` has the lead.
///
/// A transfer starts an election, and netd answers with its winner. That is another manager if `wanted` stalls for an
/// election timeout, as a busy disk can make it.
async fn transfer_until_leading(
    wanted: NodeId,
    mut send: impl AsyncFnMut() -> Result<TransferAnswer, ApiError>,
) -> Result<TransferAnswer, ApiError> {
    let mut answer = send().await?;
    for _ in 1..TRANSFER_ATTEMPTS {
        if answer.leader == wanted {
            break;
        }
        answer = send().await?;
    }

    if answer.leader != wanted {
        return Err(wait::not_converged(
            format!(
                "{wanted} has lost {TRANSFER_ATTEMPTS} elections, and {} leads",
                answer.leader
            ),
            &format!("check the load and the disk of {wanted}, and repeat the command"),
        ));
    }
    Ok(answer)
}

pub(crate) async fn members(cx: &Context, list: &ListArgs) -> CommandResult {
    let members: Vec<MemberView> = cx.client.get("/v1/cluster/members").await?;
    cx.out.print_table(&members_table(&members), &list.filter)?;
    if cx.out.format == Format::Table || cx.out.format == Format::Wide {
        // If no manager answers, show only the table.
        if let Ok(quorum) = cx.client.get::<QuorumView>("/v1/cluster/quorum").await {
            stderr(&quorum_lines(&quorum));
        }
    }
    Ok(())
}

/// Describes how many managers vote, are reachable and may still fail, followed by any problem or warning.
pub(crate) fn quorum_lines(quorum: &QuorumView) -> String {
    let managers = match quorum.voters {
        1 => "1 manager".to_owned(),
        n => format!("{n} managers"),
    };
    let learners = match quorum.learners {
        0 => String::new(),
        n => format!(" and {n} that will vote"),
    };

    let mut text = format!(
        "{managers}{learners}; quorum {}, reached {}, {} more may fail; term {}\n",
        quorum.quorum, quorum.reachable, quorum.tolerated, quorum.term
    );
    if let Some(problem) = &quorum.problem {
        text.push_str(&format!("problem: {problem}\n"));
    }
    if let Some(warning) = &quorum.warning {
        text.push_str(&format!("warning: {warning}\n"));
    }
    text
}

const MEMBER_COLUMNS: &[Column] = &[
    column("ID"),
    column("HOSTNAME"),
    column("ROLE"),
    column("HEALTH"),
    column("ADDRESS"),
    column("RAFT"),
    column("TERM"),
    column("LOG"),
    column("REACHED"),
    column("RTT"),
    wide("APPLIED"),
    wide("PROBLEM"),
];

pub(crate) fn members_table(members: &[MemberView]) -> Table {
    let mut table = Table::new(MEMBER_COLUMNS);
    for member in members {
        let raft = match (member.leader, member.vote) {
            (true, _) => "leader",
            (false, Some(Vote::Voter)) => "voter",
            (false, Some(Vote::Learner)) => "learner",
            (false, Some(Vote::None)) => "waiting",
            (false, None) => "",
        };
        let reached = match member.reachable {
            Some(true) => Cell::toned("yes", Tone::Good),
            Some(false) => Cell::toned("no", Tone::Bad),
            None => cell(""),
        };

        let cells = vec![
            cell(member.id),
            cell(&member.hostname),
            cell(role_word(member.role)),
            health_cell(member.health),
            optional_cell(member.addr.as_ref()),
            cell(raft),
            optional_cell(member.term),
            optional_cell(member.log_index),
            reached,
            optional_cell(member.round_trip_us.map(format_round_trip)),
            optional_cell(member.applied),
            Cell::toned(member.problem.clone().unwrap_or_default(), Tone::Bad),
        ];
        table.row(member.id, cells, member);
    }
    table
}

/// Formats microseconds as `0.3 ms`, or from 10 ms on as `151 ms`.
fn format_round_trip(micros: u64) -> String {
    match micros {
        0..10_000 => format!("{}.{} ms", micros / 1000, micros % 1000 / 100),
        _ => format!("{} ms", micros / 1000),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture;

    #[tokio::test]
    async fn a_transfer_succeeds_only_if_the_named_manager_wins() {
        for (winners, expected) in [
            (&[2][..], Ok(NodeId(2))),
            (&[1, 3, 2], Ok(NodeId(2))),
            (&[1, 3, 1], Err("@2 has lost 3 elections, and @1 leads".to_owned())),
        ] {
            let mut answers = winners.iter().map(|id| TransferAnswer { leader: NodeId(*id) });
            let result = transfer_until_leading(NodeId(2), async || Ok(answers.next().unwrap())).await;

            let outcome = result.map(|answer| answer.leader).map_err(|error| error.message);
            assert_eq!(outcome, expected, "{winners:?}");
            assert!(answers.next().is_none(), "{winners:?}");
        }
    }

    #[test]
    fn members() {
        insta::assert_snapshot!(fixture::show(&members_table(&fixture::members())));
    }

    #[test]
    fn what_may_fail_is_said() {
        let q = QuorumView {
            voters: 4,
            learners: 1,
            quorum: 3,
            reachable: 3,
            tolerated: 0,
            leader: Some(NodeId(1)),
            term: 7,
            problem: None,
            warning: Some("4 managers bear 1 failures".into()),
        };
        assert_eq!(
            quorum_lines(&q),
            "4 managers and 1 that will vote; quorum 3, reached 3, 0 more may fail; term 7\nwarning: 4 managers bear 1 failures\n"
        );
    }

    #[test]
    fn trips() {
        assert_eq!(
            (format_round_trip(340), format_round_trip(151_000)),
            ("0.3 ms".into(), "151 ms".into())
        );
    }
}
