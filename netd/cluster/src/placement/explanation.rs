//! Explains to the user why slots are unplaced.

use super::{
    Need, PlacementPlan, PlacementRequest,
    filter::{Filter, FilterMessage},
};
use model::spec::Mode;

/// Describes how many nodes each filter excluded, with a hint. Returns `None` if the plan is complete.
pub fn problem(plan: &PlacementPlan, ask: &PlacementRequest<'_>) -> Option<String> {
    let nobody = ask.mode == Mode::Global && plan.wanted == 0 && ask.ended.is_empty();
    if plan.unplaced == 0 && !nobody {
        return None;
    }
    let mut text = match (ask.mode, nobody) {
        (_, true) => "no node may have a task".to_owned(),
        (Mode::Global, _) => format!("{} of {} nodes have no task", plan.unplaced, plan.wanted),
        (Mode::Replicated, _) => format!("{} of {} tasks have no node", plan.unplaced, plan.wanted),
    };
    for (at, (filter, nodes)) in plan.excluded.iter().enumerate() {
        let told = FilterMessage(*filter, ask);
        match at {
            0 => text.push_str(&format!(": {told} excluded {nodes}")),
            _ => text.push_str(&format!(", {told} {nodes}")),
        }
    }
    // Base the hint on the filter that excluded the most nodes; the first wins a tie.
    // Few nodes may have a device, and then it matters what excluded those.
    let past_needs = |filter: Filter| !ask.needs.is_empty() && filter > Filter::Need(usize::MAX);
    let most = plan
        .excluded
        .iter()
        .rev()
        .max_by_key(|(filter, nodes)| (past_needs(*filter), *nodes));
    let hint = most.map_or("netctl node ls".to_owned(), |(filter, _)| hint(*filter, ask));
    Some(model::hint::inline(&text, &hint))
}

fn hint(filter: Filter, ask: &PlacementRequest<'_>) -> String {
    let service = ask.service;
    match filter {
        Filter::Health | Filter::Outage(_) => "netctl node ls".into(),
        Filter::Availability => "netctl node update NODE --availability active".into(),
        Filter::Avoid => format!("netctl service logs {service}"),
        Filter::Constraint(at) => {
            let text = ask.spec.constraints.get(at).map_or("", String::as_str);
            match text.strip_prefix("node.labels.").and_then(|t| t.split_once("==")) {
                Some((key, value)) if !value.contains(['*', '?', '/']) => {
                    format!("netctl node label NODE {}={}", key.trim(), value.trim())
                }
                _ => "use another --constraint, or other nodes: netctl node ls".into(),
            }
        }
        Filter::Near(at) if ask.near.get(at).is_some_and(|o| !o.exists) => {
            let missing = ask.near.get(at).map_or(String::new(), |o| o.name.to_string());
            format!("netctl service create {missing} -- COMMAND")
        }
        Filter::Near(_) | Filter::Apart(_) => "use another --near or --apart".into(),
        Filter::HostPorts => "use fewer tasks, more nodes, or a port of the mesh (--publish PORT)".into(),
        Filter::PerNode => format!("netctl service update {service} --max-per-node N"),
        Filter::MaxTasks => "netctl node update NODE --max-tasks N".into(),
        Filter::After(at) => match ask.after.get(at) {
            Some(o) if !o.exists => format!("netctl service create {} -- COMMAND", o.name),
            Some(o) => format!("netctl service ps {}", o.name),
            None => "netctl service ls".into(),
        },
        Filter::Platform => "use an image for the nodes' architecture, or add a node of the image's".into(),
        Filter::Need(at) => ask.needs.get(at).map_or("netctl node ls", Need::hint).into(),
        Filter::Generic if ask.gpus > 0 => "use fewer tasks or more GPUs, or share them with --gpus all".into(),
        Filter::Generic => "use fewer tasks, or add node-generic-resources to daemon.json on more nodes".into(),
        Filter::Untold => "netctl node inspect NODE".into(),
        Filter::Limits => "use larger nodes, or a smaller --limit-cpu or --limit-memory".into(),
        Filter::Cpu => "use more nodes, or a smaller --reserve-cpu; what is free shows netctl node inspect NODE".into(),
        Filter::Memory => {
            "use more nodes, or a smaller --reserve-memory; what is free shows netctl node inspect NODE".into()
        }
    }
}
