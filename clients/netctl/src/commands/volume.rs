//! `netctl volume ...`

use std::collections::BTreeSet;

use clap::Subcommand;
use indicatif::HumanBytes;
use model::{
    ApiError, Code, NodeId,
    api::{DataReport, DataStore},
};
use serde::Serialize;

use crate::{
    Run,
    context::{Context, ListArgs},
    output::{Cell, Column, Table, Tone, cell, column, maybe},
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// List each node's volumes, with their sizes and users.
    #[command(
        visible_alias = "list",
        after_help = "Examples:\n  netctl volume ls\n  netctl volume ls --filter state=left-behind"
    )]
    Ls(ListArgs),
    /// Show each copy of a volume as JSON.
    #[command(after_help = "Example:\n  netctl volume inspect shop_data")]
    Inspect {
        /// Volume name.
        #[arg(value_parser = volume_name)]
        name: String,
    },
}

fn volume_name(text: &str) -> Result<String, &'static str> {
    let name = text.trim();
    let is_valid = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c));
    is_valid
        .then(|| name.to_owned())
        .ok_or("a volume's name has letters, digits, _, . and -")
}

/// A volume on one node.
#[derive(Serialize)]
struct VolumeCopy<'a> {
    name: &'a str,
    node: NodeId,
    hostname: &'a str,
    /// `docker` or `process`. The two share no volume, even under one name.
    kind: &'static str,
    state: &'static str,
    #[serde(flatten)]
    store: &'a DataStore,
}

const IN_USE: &str = "in-use";
const UNUSED: &str = "unused";
/// It holds data that nobody uses, while another node's volume of its name is in use.
const LEFT_BEHIND: &str = "left-behind";

const COLUMNS: &[Column] = &[
    column("NAME"),
    column("NODE"),
    column("KIND"),
    column("SIZE"),
    column("STATE"),
    column("USERS"),
];

pub(crate) async fn run(cx: &Context, verb: Verb) -> Run {
    let path = match &verb {
        Verb::Ls(_) => "/v1/volumes".to_owned(),
        Verb::Inspect { name } => format!("/v1/volumes?name={name}"),
    };
    let reports: Vec<DataReport> = cx.client.get(&path).await.map_err(super::upgrade::explain_older_netd)?;
    let copies = copies(&reports);
    match verb {
        Verb::Ls(list) => cx.out.table(&table(&copies), &list.filter)?,
        Verb::Inspect { name } if copies.is_empty() => {
            require_all(&reports)?;
            return Err(ApiError::new(
                Code::NotFound,
                format!("no node has a volume {name}"),
                "netctl volume ls",
            ));
        }
        Verb::Inspect { name } => cx.out.one(&name, &copies)?,
    }
    require_all(&reports)
}

/// No script must take a silent node for an empty one.
fn require_all(reports: &[DataReport]) -> Run {
    let gap = |report: &DataReport| {
        Some(format!(
            "the volumes of {} are unknown: {}",
            report.hostname,
            report.error.as_ref()?.message
        ))
    };
    let gaps = Vec::from_iter(reports.iter().filter_map(gap));
    if gaps.is_empty() {
        return Ok(());
    }
    Err(ApiError::new(Code::NotConverged, gaps.join("\n"), "netctl node ls"))
}

fn running_users(store: &DataStore) -> BTreeSet<&str> {
    let running = store.users.iter().filter(|user| user.running && !user.nested);
    running.map(|user| user.name.as_str()).collect()
}

fn copies(reports: &[DataReport]) -> Vec<VolumeCopy<'_>> {
    let mut copies = Vec::new();
    for report in reports {
        let Some(data) = &report.data else { continue };
        for (kind, volumes) in [("docker", &data.volumes), ("process", &data.process_volumes)] {
            copies.extend(volumes.iter().map(|(name, store)| VolumeCopy {
                name,
                node: report.node,
                hostname: &report.hostname,
                kind,
                state: if running_users(store).is_empty() {
                    UNUSED
                } else {
                    IN_USE
                },
                store,
            }));
        }
    }
    let in_use = copies.iter().filter(|copy| copy.state == IN_USE);
    let in_use = BTreeSet::from_iter(in_use.map(|copy| (copy.kind, copy.name)));
    for copy in copies.iter_mut().filter(|copy| copy.state == UNUSED) {
        if !copy.store.empty && !copy.store.remote && in_use.contains(&(copy.kind, copy.name)) {
            copy.state = LEFT_BEHIND;
        }
    }
    copies.sort_by_key(|copy| (copy.name, copy.node));
    copies
}

fn table(copies: &[VolumeCopy]) -> Table {
    let mut table = Table::new(COLUMNS);
    for copy in copies {
        let state = match copy.state {
            LEFT_BEHIND => Cell::toned(copy.state, Tone::Bad),
            state => cell(state),
        };
        let cells = vec![
            cell(copy.name),
            cell(copy.hostname),
            cell(copy.kind),
            maybe(copy.store.bytes.map(HumanBytes)),
            state,
            cell(Vec::from_iter(running_users(copy.store)).join(",")),
        ];
        table.row(copy.name, cells, copy);
    }
    table
}
