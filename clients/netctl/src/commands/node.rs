//! `netctl node`: declares the verbs for nodes, and implements listing, inspection and the log level.
//!
//! The other verbs are in `availability`, `managers`, `encryption` and `node_add`.

use std::time::Duration;

use clap::Subcommand;
use model::{
    api::{LogLevel, NodeOutage, NodeView, TaskView, VerdictView, worker_access::NodeAccess},
    intent::Availability,
    row::Datapath,
};

use crate::{
    CommandResult,
    commands::{availability, encryption, managers, node_add, service::tasks_table},
    context::{Context, ListArgs},
    output::{Cell, Column, Table, Tone, cell, column, optional, optional_cell, wide},
    words::{health_cell, role_word},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List the nodes as this node sees them; an asterisk marks this node.
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  netctl node ls\n  netctl node ls --filter health=down -q"
    )]
    Ls(ListArgs),
    /// Install netd on hosts over ssh, set up their Docker, and join them to this cluster.
    #[command(after_help = "\
Examples:
  netctl node add --manager root@n2 root@n3
  netctl node add me@198.51.100.4:2222 --dry-run
  netctl node add pi@n5 --package netd_0.7.0-1_arm64.deb

It restarts no Docker. After a failure, repeat it.

--manager also promotes the hosts that are workers already; the command never demotes one. For several hosts,
give --advertise-addr and --data-path-addr a device.
-o json prints the plan and the outcome as one object, and -q only the ids of the ready nodes.")]
    Add(node_add::AddArgs),
    /// Show the details of a node as JSON, with the verdict on it and its evidence.
    #[command(after_help = "Examples:\n  netctl node inspect n2\n  netctl node inspect n2 --from n3")]
    Inspect {
        /// Node id (@2) or host name.
        node: String,
        /// Show the verdict of this node instead of the local one.
        #[arg(long, value_name = "NODE")]
        from: Option<String>,
    },
    /// Show the log level of a node's netd, or change it until netd restarts.
    #[command(
        after_help = "Examples:\n  netctl node log-level n2\n  netctl node log-level n2 info,netd::decisions=debug"
    )]
    LogLevel {
        /// Node id (@2) or host name.
        node: String,
        /// As log.level in netd's configuration.
        level: Option<String>,
    },
    /// Change the availability, task limit, labels or access of nodes.
    #[command(
        after_help = "Examples:\n  netctl node update n2 --availability drain\n  netctl node update n2 n3 --max-tasks 50 --label-add zone=a\n  netctl node update n2 --access operate"
    )]
    Update(availability::Update),
    /// Set or remove labels of a node; tasks whose constraints no longer match move away.
    #[command(after_help = "Examples:\n  netctl node label n2 zone=a disk=ssd\n  netctl node label n2 zone-")]
    Label(availability::Labels),
    /// Move all tasks off nodes.
    #[command(after_help = "Examples:\n  netctl node drain n2\n  netctl node drain n2 --move-volumes")]
    Drain(availability::Drain),
    /// Stop placing new tasks on nodes; running tasks stay.
    #[command(after_help = "Example:\n  netctl node pause n2")]
    Pause(availability::Nodes),
    /// Let paused or drained nodes receive tasks again.
    #[command(after_help = "Example:\n  netctl node activate n2")]
    Activate(availability::Nodes),
    /// List the current and past tasks of a node.
    #[command(after_help = "Examples:\n  netctl node ps n2\n  netctl node ps n2 --filter wanted=yes")]
    Ps {
        /// Node id (@2) or host name.
        node: String,
        #[command(flatten)]
        list: ListArgs,
    },
    /// Promote workers to managers; each votes once it has caught up with the log.
    #[command(after_help = "Example:\n  netctl node promote n2 n3")]
    Promote(managers::Promote),
    /// Demote managers to workers.
    #[command(after_help = "Example:\n  netctl node demote n3")]
    Demote(managers::Demote),
    /// Replace the key with which a node encrypts its tunnels.
    #[command(after_help = "Example:\n  netctl node rekey n2")]
    Rekey(encryption::Rekey),
    /// Remove nodes that will not return from the cluster.
    #[command(
        after_help = "Example:\n  netctl node rm n3\n\nDemote a manager first. A node that is alive leaves by itself: netctl cluster leave."
    )]
    Rm(managers::Remove),
}

/// The output of `node inspect`.
#[derive(serde::Serialize)]
struct NodeDetails<'a> {
    #[serde(flatten)]
    node: encryption::InspectedNode<'a>,
    access: NodeAccess,
    /// One node's judgement of whether this node is alive, with its evidence. `None` if the request for it failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    verdict: Option<VerdictView>,
}

pub(crate) async fn run(cx: &Context, verb: Verb) -> CommandResult {
    match verb {
        Verb::Ls(list) => {
            let nodes: Vec<NodeView> = cx.client.get("/v1/nodes").await?;
            cx.out
                .print_table(&table(&nodes, &fetch_outages(cx).await), &list.filter)
        }
        Verb::Add(args) => node_add::run(cx, args).await,
        Verb::Update(args) => availability::update(cx, args).await,
        Verb::Label(args) => availability::label(cx, args).await,
        Verb::Drain(args) => availability::drain(cx, args).await,
        Verb::Pause(args) => availability::set(cx, args, Availability::Pause).await,
        Verb::Activate(args) => availability::set(cx, args, Availability::Active).await,
        Verb::Promote(args) => managers::promote(cx, args).await,
        Verb::Demote(args) => managers::demote(cx, args).await,
        Verb::Rekey(args) => encryption::rekey(cx, args).await,
        Verb::Rm(args) => managers::remove(cx, args).await,
        Verb::Ps { node, list } => {
            let path = format!("/v1/nodes/{}/tasks", managers::node_path_segment(&node)?);
            let tasks: Vec<TaskView> = cx.client.get(&path).await?;
            cx.out.print_table(&tasks_table(&tasks), &list.filter)
        }
        Verb::LogLevel { node, level } => {
            // The header makes the local netd forward the request to that node.
            let remote = cx.client.with_header("netd-node", &node);
            let current: LogLevel = match level {
                Some(level) => remote.put("/v1/log-level", &LogLevel { level }).await?,
                None => remote.get("/v1/log-level").await?,
            };
            cx.out
                .print_result(&format!("{node} logs at {}", current.level), &current.level, &current)
        }
        Verb::Inspect { node, from } => {
            let path = format!("/v1/nodes/{}", managers::node_path_segment(&node)?);
            let view: NodeView = cx.client.get(&path).await?;
            let verdict_path = format!("/v1/nodes/{}/verdict", view.id.in_path());
            let verdict = match from {
                Some(judge) => Some(cx.client.with_header("netd-node", &judge).get(&verdict_path).await?),
                None => cx.client.get(&verdict_path).await.ok(),
            };
            let details = NodeDetails {
                verdict,
                node: encryption::with_tunnels(cx, &view).await,
                access: cx.client.get(&format!("{path}/access")).await?,
            };
            cx.out.print_object(&view.id.to_string(), &details)
        }
    }
}

const COLUMNS: &[Column] = &[
    column("ID"),
    column("HOSTNAME"),
    column("ROLE"),
    column("HEALTH"),
    column("AVAILABILITY"),
    column("ADDRESS"),
    column("TASKS"),
    column("APPLIED"),
    wide("DATAPATH"),
    wide("VERSION"),
    optional("NOTE"),
    wide("PROBLEMS"),
];

/// Fetches the nodes on which a daemon is down. The list only adds remarks to a table, so it is empty if
/// netd is too old or too slow to answer.
pub(super) async fn fetch_outages(cx: &Context) -> Vec<NodeOutage> {
    const TIMEOUT: Duration = Duration::from_secs(3);

    let client = cx.client.clone().with_timeout(TIMEOUT);
    client.get("/v1/cluster/outages").await.unwrap_or_default()
}

pub(crate) fn table(nodes: &[NodeView], outages: &[NodeOutage]) -> Table {
    let mut table = Table::new(COLUMNS);
    for node in nodes {
        table.row(node.id, node_cells(node, outages), node);
    }
    table
}

/// Like [`table`], for the status screen.
pub(super) fn text_table(nodes: &[NodeView], outages: &[NodeOutage]) -> Table {
    let mut table = Table::new(COLUMNS);
    for node in nodes {
        table.text_row(node_cells(node, outages));
    }
    table
}

fn node_cells(node: &NodeView, outages: &[NodeOutage]) -> Vec<Cell> {
    let mark = if node.me { "*" } else { "" };
    let role = match (node.role, node.leader) {
        (_, true) => "leader",
        (role, false) => role_word(role),
    };
    let outage = outages.iter().find(|outage| outage.node == node.id);
    let note = outage.map(|outage| format!("no new tasks: {}", outage.cause.cause()));
    vec![
        cell(format!("{}{mark}", node.id)),
        cell(&node.hostname),
        cell(role),
        health_cell(node.health),
        cell(availability_word(node.availability)),
        optional_cell(node.addr.as_ref()),
        cell(node.tasks),
        optional_cell(node.applied),
        cell(node.datapath.map_or("", datapath_word)),
        optional_cell(node.version.as_ref()),
        Cell::toned(note.unwrap_or_default(), Tone::Warn),
        Cell::toned(node.problems.join("; "), Tone::Bad),
    ]
}

pub(crate) fn availability_word(availability: Availability) -> &'static str {
    match availability {
        Availability::Active => "active",
        Availability::Pause => "pause",
        Availability::Drain => "drain",
    }
}

fn datapath_word(datapath: Datapath) -> &'static str {
    match datapath {
        Datapath::Ebpf => "ebpf",
        Datapath::Ipvs => "ipvs",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture;

    #[test]
    fn nodes() {
        insta::assert_snapshot!(fixture::show(&table(&fixture::nodes(), &[])));
    }
}
