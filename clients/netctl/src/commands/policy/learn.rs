//! `netctl policy learn`: prints the rules that would allow the traffic which the nodes have counted.
//!
//! Nodes count while a network or service has the mode `audit` or `enforce`. Each *edge* is the traffic
//! from one client to one server's ports; its field `missing` holds the rule that it lacks.

use clap::Args;
use model::{
    ApiError, Code, Name,
    api::{NetworkView, PolicyView, ServiceView},
};
use netd_util::shell::Word;
use policy::{labels, modes};
use serde_json::json;

use super::{
    learnt_rule::{format_span, rule_command},
    stack_labels,
};
use crate::{
    CommandResult,
    context::Context,
    output::{self, Format, counted, stderr},
};

#[derive(Debug, Args)]
pub(crate) struct LearnArgs {
    /// Only the traffic on this network.
    #[arg(long, value_name = "NETWORK")]
    network: Option<Name>,
    /// Print labels for stack files instead of commands, with the present modes.
    #[arg(long)]
    labels: bool,
}

/// Prints the missing rules. Fails afterwards if the counts are incomplete.
pub(super) async fn run(cx: &Context, mut view: PolicyView, args: &LearnArgs) -> CommandResult {
    if let Some(name) = &args.network {
        let network: NetworkView = cx.client.get(&format!("/v1/networks/{name}")).await?;
        view.edges.retain(|edge| edge.networks.contains(name));
        view.networks.retain(|other, _| other == name);
        view.services.retain(|service, _| network.services.contains(service));
    }

    let is_counting = view.networks.values().chain(view.services.values()).any(modes::is_on);
    if view.edges.is_empty() && !is_counting {
        let name = args.network.as_ref().map_or("NETWORK", Name::as_str);
        return Err(ApiError::new(
            Code::Conflict,
            "policy is off, so no traffic is counted",
            format!("netctl network update {} --policy-in audit", Word(&name)),
        ));
    }

    note_edges_without_proposal(&view);
    view.edges.retain(|edge| edge.missing.is_some());
    if cx.out.format == Format::Json {
        cx.out.print_object(
            "",
            &json!({"edges": view.edges, "gaps": view.gaps, "counted_s": view.counted_s}),
        )?;
    } else if args.labels {
        print_labels(cx, &view).await?;
    } else {
        output::stdout(&String::from_iter(view.edges.iter().map(rule_command)))?;
    }

    match view.counted_s {
        Some(seconds) => stderr(&format!(
            "note: {} missing; the nodes have counted for {} or longer, and rarer traffic is not known\n",
            counted(view.edges.len() as u64, "rule"),
            format_span(seconds)
        )),
        None => stderr("note: no task with a mode has run, so nothing is counted yet\n"),
    }

    if view.gaps.is_empty() {
        return Ok(());
    }
    Err(ApiError::new(
        Code::Degraded,
        format!("the picture is incomplete:\n  {}", view.gaps.join("\n  ")),
        "netctl status",
    ))
}

/// Prints a note for each edge with connections that no rule allows, and for which netd proposes none.
fn note_edges_without_proposal(view: &PolicyView) {
    for edge in &view.edges {
        if edge.rule.is_none() && edge.missing.is_none() && edge.connections() > 0 {
            stderr(&format!(
                "note: {:?} has reached {:?} on {:?}; if that recurs, write its rule yourself\n",
                edge.from, edge.to, edge.ports
            ));
        }
    }
}

/// Prints the rules and modes as labels for stack files.
async fn print_labels(cx: &Context, view: &PolicyView) -> CommandResult {
    let services: Vec<ServiceView> = cx.client.get("/v1/services").await?;
    let networks: Vec<NetworkView> = cx.client.get("/v1/networks").await?;

    let specs = services
        .into_iter()
        .map(|view| (view.name, view.service.spec))
        .collect();
    let stacks_of_networks = networks
        .into_iter()
        .filter_map(|view| Some((view.name, labels::stack_in(&view.labels)?)))
        .collect();
    output::stdout(&stack_labels::render(view, &specs, &stacks_of_networks))
}
