//! `netctl import swarm`: moves the services of a running Docker swarm to netd.
//!
//! By default it only creates a *copy* of each service beside the *original*. With `--hand-over`, the
//! copies also take the published ports, and the originals stop.
//!
//! `swarm` reads the swarm into the types of `source`. `plan` compares both clusters and lists each `step`
//! that is left, and `apply` runs those. No progress is stored: a repeated command plans again, and so
//! continues.

mod apply;
mod plan;
mod source;
mod step;
mod swarm;

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use model::{ApiError, Code};
use serde_json::json;

use self::{
    apply::Importer,
    plan::{Choices, Cluster, Plan},
    swarm::Manager,
};
use crate::{
    CommandResult,
    context::{Context, WaitArgs, parse_duration},
    output::stderr,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Copy the services of a running Docker swarm, with their networks, configs and node labels.
    #[command(
        after_help = "Examples:\n  netctl import swarm --dry-run\n  netctl import swarm shop                 run copies beside the swarm\n  netctl import swarm shop --hand-over     take the ports and stop the originals"
    )]
    Swarm(SwarmArgs),
}

#[derive(Debug, Args)]
pub(crate) struct SwarmArgs {
    #[command(flatten)]
    choices: Choices,
    /// Docker's socket on a manager of the swarm.
    #[arg(long, default_value = "/run/docker.sock", value_name = "PATH")]
    from: PathBuf,
    /// Only show the plan.
    #[arg(long)]
    dry_run: bool,
    /// Do not ask for confirmation.
    #[arg(short, long, conflicts_with = "dry_run")]
    yes: bool,
    /// Store the credentials of `docker login` for the images' registries. Swarm does not reveal its own.
    #[arg(long)]
    with_registry_auth: bool,
    /// Go on if nothing listens on a published port within --timeout.
    #[arg(long)]
    allow_silent_ports: bool,
    /// How long to wait for each service.
    #[arg(long, default_value = "5m", value_parser = parse_duration, value_name = "TIME")]
    timeout: Duration,
}

pub(crate) async fn run(cx: &Context, Verb::Swarm(args): Verb) -> CommandResult {
    let manager = Manager::new(&args.from);
    let plan = Plan::new(&manager.read().await?, &read_cluster(cx).await?, &args.choices)?;
    print_plan(cx, &plan)?;

    // A partial hand-over would cut a blocked service off from the peers that it stops.
    let is_hand_over_blocked = args.choices.hand_over && !plan.blocked.is_empty();
    if args.dry_run || plan.steps.is_empty() || is_hand_over_blocked {
        return refuse_blocked(&plan);
    }
    if !args.yes {
        crate::terminal::confirm_plan()?;
    }

    let importer = Importer {
        cx,
        manager,
        with_registry_auth: args.with_registry_auth,
        allow_silent_ports: args.allow_silent_ports,
        wait: WaitArgs {
            detach: false,
            timeout: args.timeout,
        },
    };
    importer.apply(&plan.steps).await?;

    refuse_blocked(&plan)?;
    if !args.choices.hand_over {
        stderr("The swarm is unchanged. To move the traffic, repeat the command with --hand-over.\n");
    }
    Ok(())
}

async fn read_cluster(cx: &Context) -> Result<Cluster, ApiError> {
    super::cluster_format::require_supported(&cx.client).await?;
    let mut cluster = Cluster {
        nodes: cx.client.get("/v1/nodes").await?,
        networks: cx.client.get("/v1/networks").await?,
        services: cx.client.get("/v1/services").await?,
        secrets: cx.client.get("/v1/secrets").await?,
        configs: cx.client.get("/v1/configs").await?,
        bypassed: super::datapath::bypassed_rules(cx).await?,
    };

    // The list omits the content.
    for config in &mut cluster.configs {
        *config = cx.client.get(&format!("/v1/configs/{}", config.name)).await?;
    }
    Ok(cluster)
}

fn print_plan(cx: &Context, plan: &Plan) -> CommandResult {
    let steps: Vec<String> = plan.steps.iter().map(ToString::to_string).collect();
    let mut text = String::from(if steps.is_empty() { "Nothing to do.\n" } else { "" });
    for (title, lines) in [("Plan", &steps), ("Notes", &plan.notes), ("Blocked", &plan.blocked)] {
        if !lines.is_empty() {
            text.push_str(&format!("{title}:\n  {}\n", lines.join("\n  ")));
        }
    }

    let answer = json!({"steps": steps, "notes": plan.notes, "blocked": plan.blocked});
    cx.out.print_result(&text, &steps.join("\n"), &answer)
}

/// Fails if any service cannot be imported. The printed plan has the reasons.
fn refuse_blocked(plan: &Plan) -> CommandResult {
    if plan.blocked.is_empty() {
        return Ok(());
    }
    Err(ApiError::new(
        Code::Conflict,
        "some services cannot be imported yet; the swarm is unchanged",
        "resolve the lines under Blocked, or name only the other services, and repeat the command",
    ))
}
