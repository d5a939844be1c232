//! Explains to the user why slots are unplaced.
//!
//! For example: `2 of 5 tasks have no node: health excluded 1, memory 2`, followed by a hint on how to lift the
//! main obstacle.
use netd_util::shell::Word;

use super::{
    Need, PlacementPlan, PlacementRequest,
    filter::{Filter, FilterMessage},
};
use model::spec::Mode;

/// Describes how many nodes each filter excluded, with a hint. Returns `None` if the plan is complete.
pub fn describe_problem(plan: &PlacementPlan, request: &PlacementRequest<'_>) -> Option<String> {
    let matches_no_node = request.mode == Mode::Global && plan.wanted == 0 && request.ended.is_empty();
    if plan.unplaced == 0 && !matches_no_node {
        return None;
    }

    let mut text = match (request.mode, matches_no_node) {
        (_, true) => "no node may have a task".to_owned(),
        (Mode::Global, _) => format!("{} of {} nodes have no task", plan.unplaced, plan.wanted),
        (Mode::Replicated, _) => format!("{} of {} tasks have no node", plan.unplaced, plan.wanted),
    };
    for (index, (filter, nodes)) in plan.excluded.iter().enumerate() {
        let reason = FilterMessage(*filter, request);
        match index {
            0 => text.push_str(&format!(": {reason} excluded {nodes}")),
            _ => text.push_str(&format!(", {reason} {nodes}")),
        }
    }

    let hint = match main_obstacle(plan, request) {
        Some(filter) => hint_for(filter, request),
        None => "netctl node ls".to_owned(),
    };
    Some(model::hint::inline(&text, &hint))
}

/// Picks the filter that excluded the most nodes. The earlier filter wins a tie.
///
/// If the service needs a device, most nodes may lack it, and what matters is why the remaining ones were
/// excluded. So the filters that run after the check of needs take precedence.
fn main_obstacle(plan: &PlacementPlan, request: &PlacementRequest<'_>) -> Option<Filter> {
    let (filter, _) = plan.excluded.iter().rev().max_by_key(|(filter, nodes)| {
        // Filters compare in the order in which they run, and this bound lies behind every need.
        let runs_after_needs = !request.needs.is_empty() && *filter > Filter::Need(usize::MAX);
        (runs_after_needs, *nodes)
    })?;
    Some(*filter)
}

/// Suggests a command or a change that addresses `filter`.
fn hint_for(filter: Filter, request: &PlacementRequest<'_>) -> String {
    let service = request.service;
    match filter {
        Filter::Health | Filter::Outage(_) => "netctl node ls".into(),
        Filter::Availability => "netctl node update NODE --availability active".into(),
        Filter::Avoid => format!("netctl service logs {service}"),
        Filter::Constraint(index) => {
            let text = request.spec.constraints.get(index).map_or("", String::as_str);
            match text.strip_prefix("node.labels.").and_then(|rest| rest.split_once("==")) {
                Some((key, value)) if !value.contains(['*', '?', '/']) => {
                    format!(
                        "netctl node label NODE {}",
                        Word(format!("{}={}", key.trim(), value.trim()))
                    )
                }
                _ => "use another --constraint, or other nodes: netctl node ls".into(),
            }
        }
        Filter::Near(index) if request.near.get(index).is_some_and(|other| !other.exists) => {
            let name = request
                .near
                .get(index)
                .map_or(String::new(), |other| other.name.to_string());
            format!("netctl service create {name} -- COMMAND")
        }
        Filter::Near(_) | Filter::Apart(_) => "use another --near or --apart".into(),
        Filter::HostPorts => "use fewer tasks, more nodes, or a port of the mesh (--publish PORT)".into(),
        Filter::PerNode => format!("netctl service update {service} --max-per-node N"),
        Filter::MaxTasks => "netctl node update NODE --max-tasks N".into(),
        Filter::After(index) => match request.after.get(index) {
            Some(other) if !other.exists => format!("netctl service create {} -- COMMAND", other.name),
            Some(other) => format!("netctl service ps {}", other.name),
            None => "netctl service ls".into(),
        },
        Filter::Platform => "use an image for the nodes' architecture, or add a node of the image's".into(),
        Filter::Need(index) => request.needs.get(index).map_or("netctl node ls", Need::hint).into(),
        Filter::Generic if request.gpus > 0 => "use fewer tasks or more GPUs, or share them with --gpus all".into(),
        Filter::Generic => "use fewer tasks, or add node-generic-resources to daemon.json on more nodes".into(),
        Filter::CapacityUnreported => "netctl node inspect NODE".into(),
        Filter::Limits => "use larger nodes, or a smaller --limit-cpu or --limit-memory".into(),
        Filter::Cpu => "use more nodes, or a smaller --reserve-cpu; what is free shows netctl node inspect NODE".into(),
        Filter::Memory => {
            "use more nodes, or a smaller --reserve-memory; what is free shows netctl node inspect NODE".into()
        }
    }
}
