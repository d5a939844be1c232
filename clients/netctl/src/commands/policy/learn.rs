//! `netctl policy learn`

use std::collections::BTreeMap;

use clap::Args;
use model::{
    ApiError, Code, Name, ServiceSpec,
    api::{NetworkView, PolicyEdge, PolicyView, ServiceView},
};
use policy::{End, Rule, labels, modes};
use serde_json::json;

use super::allow_command;
use crate::{
    Run,
    context::Context,
    output::{self, Format, counted, stderr},
};

#[derive(Debug, Args)]
pub(crate) struct LearnArgs {
    /// Only the traffic on this network.
    #[arg(long, value_name = "NETWORK")]
    network: Option<Name>,
    /// Print labels for stack files instead of commands.
    #[arg(long)]
    labels: bool,
}

pub(super) async fn run(cx: &Context, mut view: PolicyView, args: &LearnArgs) -> Run {
    if let Some(name) = &args.network {
        let network: NetworkView = cx.client.get(&format!("/v1/networks/{name}")).await?;
        view.edges.retain(|edge| edge.networks.contains(name));
        view.networks.retain(|other, _| other == name);
        view.services.retain(|service, _| network.services.contains(service));
    }
    if view.edges.is_empty() && !view.networks.values().chain(view.services.values()).any(modes::is_on) {
        let name = args.network.as_ref().map_or("NETWORK", Name::as_str);
        return Err(ApiError::new(
            Code::Conflict,
            "policy is off, so no traffic is counted",
            format!("netctl network update {name} --policy-in audit"),
        ));
    }
    for edge in view
        .edges
        .iter()
        .filter(|edge| edge.rule.is_none() && edge.missing.is_none() && edge.connections() > 0)
    {
        stderr(&format!(
            "note: {:?} has reached {:?} on {:?}; if that recurs, write its rule yourself\n",
            edge.from, edge.to, edge.ports
        ));
    }
    view.edges.retain(|edge| edge.missing.is_some());
    if cx.out.format == Format::Json {
        cx.out.one(
            "",
            &json!({"edges": view.edges, "gaps": view.gaps, "counted_s": view.counted_s}),
        )?;
    } else if args.labels {
        let services: Vec<ServiceView> = cx.client.get("/v1/services").await?;
        output::stdout(&as_labels(
            &view.edges,
            &services
                .into_iter()
                .map(|view| (view.name, view.service.spec))
                .collect(),
        ))?;
    } else {
        output::stdout(&String::from_iter(view.edges.iter().map(command)))?;
    }
    match view.counted_s {
        Some(seconds) => stderr(&format!(
            "note: {} missing; the nodes have counted for {} or longer, and rarer traffic is not known\n",
            counted(view.edges.len() as u64, "rule"),
            span(seconds)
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

fn span(seconds: u64) -> String {
    match seconds {
        ..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        _ => format!("{} h", seconds / 3600),
    }
}

/// What has never passed may be an attack, so its line is a comment.
fn command(edge: &PolicyEdge) -> String {
    let command = allow_command(edge.missing.as_deref().unwrap_or_default());
    match edge.connections() {
        0 => format!("# {command}  # denied, last {} ago\n", span(edge.idle_s)),
        count => format!("{command}  # {}\n", counted(count, "connection")),
    }
}

/// A rule goes to its server, or else to its client. Each value includes the label's present entries.
fn as_labels(edges: &[PolicyEdge], specs: &BTreeMap<Name, ServiceSpec>) -> String {
    let (mut added, mut text) = (BTreeMap::<_, BTreeMap<_, Vec<String>>>::new(), String::new());
    for edge in edges {
        let rule = edge
            .missing
            .as_deref()
            .filter(|_| edge.connections() > 0)
            .and_then(|text| Rule::parse(text).ok()?.pop());
        let (owner, key, other, ports) = match rule {
            Some(Rule {
                from,
                to: End::Service(owner),
                ports,
            }) if specs.contains_key(&owner) && owner.as_str() != model::https::PROXY => {
                (owner, labels::FROM, from, ports)
            }
            Some(Rule {
                from: End::Service(owner),
                to,
                ports,
            }) if specs.contains_key(&owner) => (owner, labels::TO, to, ports),
            _ => {
                text += &format!("# {}", command(edge).trim_start_matches("# "));
                continue;
            }
        };
        let stack = labels::stack(&specs[&owner]);
        let short = match &other {
            End::Service(name) => stack
                .as_ref()
                .and_then(|stack| name.as_str().strip_prefix(&format!("{stack}_"))?.parse().ok())
                .map(End::Service),
            _ => None,
        };
        added
            .entry((stack, owner))
            .or_default()
            .entry(key)
            .or_default()
            .push(short.unwrap_or(other).with_ports(ports));
    }
    let mut heading = None;
    for ((stack, owner), values) in added {
        if heading.replace(stack.clone()).as_ref() != Some(&stack) {
            text += &format!(
                "--- # {}\nservices:\n",
                stack
                    .as_ref()
                    .map_or("no stack".to_owned(), |stack| format!("stack {}", stack.escape_debug()))
            );
        }
        let short = stack
            .and_then(|stack| owner.as_str().strip_prefix(&format!("{stack}_")))
            .unwrap_or(owner.as_str());
        text += &format!("  {short}:\n    deploy:\n      labels:\n");
        for (key, entries) in values {
            text += &format!(
                "        {key}: {}\n",
                json!(labels::extended(&specs[&owner], key, entries))
            );
        }
    }
    text
}
