//! `netctl volume ls` and `inspect`.
//!
//! Volumes are local, so one name can have a *copy* on each node. The list merges two sources: the nodes'
//! reports of what is on their disks, and the *register*, the managers' record of which copies hold a
//! service's data.

use std::collections::{BTreeMap, BTreeSet};

use indicatif::HumanBytes;
use model::{
    ApiError, Code, NodeId,
    api::{DataReport, DataStore, RecordedCopy},
    register::CopyState,
};
use netd_util::shell::Word;
use serde::Serialize;

use crate::{
    CommandResult,
    context::{Context, ListArgs},
    output::{Cell, Column, Table, Tone, cell, column, optional_cell, stderr},
};

/// A volume on one node.
#[derive(Serialize)]
struct VolumeCopy<'a> {
    name: &'a str,
    node: NodeId,
    hostname: &'a str,
    /// `docker` or `process`. The two share no volume, even under one name. Empty if only the register has the copy.
    kind: &'static str,
    state: State,
    #[serde(flatten)]
    store: &'a DataStore,
}

/// What a copy means to the user, by the nodes' reports and the register together.
#[derive(Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(into = "&'static str")]
enum State {
    InUse,
    Unused,
    /// It holds data that nobody uses, while another node's volume of its name is in use.
    LeftBehind,
    /// It is the target of a move that is not finished.
    Incoming,
    /// It is in the register, and its node does not answer.
    Unreachable,
    /// The register has it as a service's data, but its node does not report it.
    Missing,
    /// It is the source of a finished move.
    Outdated,
    /// No task runs on it, but it holds a service's data.
    Reserved,
}

impl From<State> for &'static str {
    fn from(state: State) -> Self {
        match state {
            State::InUse => "in-use",
            State::Unused => "unused",
            State::LeftBehind => "left-behind",
            State::Incoming => "incoming",
            State::Unreachable => "unreachable",
            State::Missing => "missing",
            State::Outdated => "outdated",
            State::Reserved => "reserved",
        }
    }
}

const COLUMNS: &[Column] = &[
    column("NAME"),
    column("NODE"),
    column("KIND"),
    column("SIZE"),
    column("STATE"),
    column("USERS"),
];

async fn fetch_volumes(cx: &Context, path: &str) -> Result<(Vec<DataReport>, Vec<RecordedCopy>), ApiError> {
    let reports = cx.client.get(path).await?;
    match cx.client.get("/v1/volumes/register").await {
        // The managers have no leader. The nodes' answers still hold.
        Err(e) if e.retryable => Ok((reports, Vec::new())),
        register => Ok((reports, register?)),
    }
}

pub(super) async fn list(cx: &Context, list: &ListArgs) -> CommandResult {
    let (reports, register) = fetch_volumes(cx, "/v1/volumes").await?;
    cx.out
        .print_table(&table(&collect_copies(&reports, &register)), &list.filter)?;
    stderr(&describe_former_nodes(&reports, &register));
    require_all_answered(&reports)
}

pub(super) async fn inspect(cx: &Context, name: &str) -> CommandResult {
    let (reports, mut register) = fetch_volumes(cx, &format!("/v1/volumes?name={name}")).await?;
    register.retain(|copy| copy.name == name);
    let copies = collect_copies(&reports, &register);
    if copies.is_empty() {
        require_all_answered(&reports)?;
        return Err(ApiError::new(
            Code::NotFound,
            format!("no node has a volume {name}"),
            "netctl volume ls",
        ));
    }

    cx.out.print_object(name, &copies)?;
    require_all_answered(&reports)
}

/// Returns a note for each removed node with recorded copies. Its host name may now be that of a healthy node.
fn describe_former_nodes(reports: &[DataReport], register: &[RecordedCopy]) -> String {
    let members = BTreeSet::from_iter(reports.iter().map(|report| report.node));
    let of_former_nodes = register
        .iter()
        .filter(|copy| copy.state != CopyState::Unbound && !members.contains(&copy.node));

    BTreeMap::from_iter(of_former_nodes.map(|copy| (copy.node, &copy.hostname)))
        .into_iter()
        .map(|(node, host)| {
            format!(
                "note: the former {host} ({node}) has left the cluster, so its copies are unreachable; \
                 if one is lost for good: netctl volume rm NAME --node {node} --forget\n",
                node = Word(&node)
            )
        })
        .collect()
}

/// Fails if a node did not report, so that no script takes it for a node without volumes.
fn require_all_answered(reports: &[DataReport]) -> CommandResult {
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

/// Returns all copies with their states, sorted by name and node.
fn collect_copies<'a>(reports: &'a [DataReport], register: &'a [RecordedCopy]) -> Vec<VolumeCopy<'a>> {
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
                    State::Unused
                } else {
                    State::InUse
                },
                store,
            }));
        }
    }

    mark_left_behind(&mut copies);
    merge_register(&mut copies, reports, register);
    copies.sort_by_key(|copy| (copy.name, copy.node));
    copies
}

/// Marks each unused copy that holds data of its own, if the same volume is in use on another node.
fn mark_left_behind(copies: &mut [VolumeCopy]) {
    let in_use = copies.iter().filter(|copy| copy.state == State::InUse);
    let in_use = BTreeSet::from_iter(in_use.map(|copy| (copy.kind, copy.name)));
    for copy in copies.iter_mut().filter(|copy| copy.state == State::Unused) {
        let has_local_data = !copy.store.empty && !copy.store.remote;
        if has_local_data && in_use.contains(&(copy.kind, copy.name)) {
            copy.state = State::LeftBehind;
        }
    }
}

/// Refines the states by the register, and adds the recorded copies that no node has reported.
fn merge_register<'a>(copies: &mut Vec<VolumeCopy<'a>>, reports: &[DataReport], register: &'a [RecordedCopy]) {
    static UNKNOWN_STORE: DataStore = DataStore {
        directory: None,
        writers: None,
        path: None,
        remote: false,
        external: false,
        empty: false,
        bytes: None,
        users: Vec::new(),
    };

    let mut recorded = BTreeMap::from_iter(register.iter().map(|copy| ((copy.name.as_str(), copy.node), copy)));
    for copy in copies.iter_mut() {
        let Some(record) = recorded.remove(&(copy.name, copy.node)) else {
            continue;
        };
        copy.state = match record.state {
            CopyState::Incoming => State::Incoming,
            CopyState::Outdated => State::Outdated,
            _ if copy.state == State::InUse => State::InUse,
            _ if !record.services.is_empty() => State::Reserved,
            _ if !record.left_by.is_empty() => State::LeftBehind,
            _ => copy.state,
        };
    }

    let answered = BTreeSet::from_iter(
        reports
            .iter()
            .filter(|report| report.data.is_some())
            .map(|report| report.node),
    );
    for record in recorded.into_values() {
        let state = match record.state {
            CopyState::Unbound => continue,
            CopyState::Incoming => State::Incoming,
            _ if !answered.contains(&record.node) => State::Unreachable,
            _ if !record.services.is_empty() => State::Missing,
            // The copy is gone from its node, and no service needs it.
            _ => continue,
        };
        copies.push(VolumeCopy {
            name: &record.name,
            node: record.node,
            hostname: &record.hostname,
            kind: "",
            state,
            store: &UNKNOWN_STORE,
        });
    }
}

fn table(copies: &[VolumeCopy]) -> Table {
    let mut table = Table::new(COLUMNS);
    for copy in copies {
        let state: &str = copy.state.into();
        let tone = match copy.state {
            State::LeftBehind | State::Unreachable | State::Missing => Tone::Bad,
            _ => Tone::Plain,
        };
        let cells = vec![
            cell(copy.name),
            cell(copy.hostname),
            cell(copy.kind),
            optional_cell(copy.store.bytes.map(HumanBytes)),
            Cell::toned(state, tone),
            cell(Vec::from_iter(running_users(copy.store)).join(",")),
        ];
        table.row(copy.name, cells, copy);
    }
    table
}
