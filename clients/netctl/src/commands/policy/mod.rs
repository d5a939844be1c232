//! `netctl policy`: manages network policy, which says who may connect to whom.
//!
//! A *rule* allows traffic, and is written `FROM TO[:PORTS]`. The *mode* of a network or service decides
//! about all other traffic: `audit` counts it, and `enforce` denies it. An *edge* is the counted traffic
//! between one client and one server.

mod learn;
mod learnt_rule;
mod list;
mod stack_labels;

use clap::{Args, Subcommand};
use model::{
    ApiError, Code,
    api::{ChangeAnswer, Done, PolicyAnswer, PolicyChange, PolicyQuestion, PolicyView},
};
use netd_util::{shell::Word, text::and_more};

use crate::{
    CommandResult,
    context::{Context, ListArgs, WaitArgs},
    output::{Format, stderr},
    wait,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Verb {
    /// Add a rule. It closes nothing: only the mode enforce does.
    #[command(
        after_help = "Examples:\n  netctl policy allow web db:5432\n  netctl policy allow proxy label:tier=web:8080\n  netctl policy allow web 203.0.113.0/24:53/udp"
    )]
    Allow(RuleArgs),
    /// List the rules with their hits, and the modes.
    #[command(visible_alias = "list", after_help = "Example:\n  netctl policy ls")]
    Ls(ListArgs),
    /// Remove a rule. The connections that need it stop.
    #[command(visible_alias = "remove", after_help = "Example:\n  netctl policy rm web db:5432")]
    Rm(RuleArgs),
    /// Say whether a connection would pass, without sending anything.
    #[command(after_help = "\
Example:
  netctl policy check web db:5432

The check follows a VIP, a published port at nodes:PORT, the client's --egress, and a gateway on the way. It
assumes that the gateway does not masquerade into the network. A trace sees that too.")]
    Check {
        /// A service, an address, nodes or outside.
        from: String,
        /// The same, with the port on which it listens.
        #[arg(value_name = "TO:PORT[/udp]")]
        to: String,
    },
    /// Print the rules that the counted traffic lacks.
    #[command(after_help = "Examples:\n  netctl policy learn --network shop\n  netctl policy learn --labels")]
    Learn(learn::LearnArgs),
    /// Forget the counted traffic and the hits. Rules and modes stay.
    #[command(after_help = "Example:\n  netctl policy reset")]
    Reset,
}

#[derive(Debug, Args)]
pub(crate) struct RuleArgs {
    /// A service, label:KEY=VALUE, stack:NAME, network:NAME, nodes, outside, or a range of addresses.
    from: String,
    /// The same, with the ports on which it listens: db:5432, dns:53/udp, web:80,8000-8100; default: all traffic.
    #[arg(value_name = "TO[:PORTS][/udp]")]
    to: String,
    #[command(flatten)]
    wait: WaitArgs,
}

pub(crate) async fn run(cx: &Context, verb: Verb) -> CommandResult {
    match verb {
        Verb::Allow(args) => change_rules(cx, &args, RuleChange::Add).await,
        Verb::Rm(args) => change_rules(cx, &args, RuleChange::Remove).await,
        Verb::Ls(args) => list::show(cx, &fetch_policy(cx).await?, &args),
        Verb::Check { from, to } => check(cx, &PolicyQuestion { from, to }).await,
        Verb::Learn(args) => learn::run(cx, fetch_policy(cx).await?, &args).await,
        Verb::Reset => {
            let done: Done = cx.client.post("/v1/policy/reset", &Done {}).await?;
            cx.out.print_result("the nodes count anew", "", &done)
        }
    }
}

pub(super) async fn fetch_policy(cx: &Context) -> Result<PolicyView, ApiError> {
    cx.client.get("/v1/policy").await
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RuleChange {
    Add,
    Remove,
}

/// Adds or removes rules, and waits until all nodes have applied that.
async fn change_rules(cx: &Context, args: &RuleArgs, kind: RuleChange) -> CommandResult {
    let rules = policy::admission::parse_rules(&[format!("{} {}", args.from, args.to)])?;
    let rules = Vec::from_iter(rules.iter().map(ToString::to_string));
    let mut change = PolicyChange::default();
    match kind {
        RuleChange::Add => change.add.clone_from(&rules),
        RuleChange::Remove => change.remove.clone_from(&rules),
    }
    let changed: ChangeAnswer = cx.client.post("/v1/policy/rules", &change).await?;

    if !args.wait.detach {
        let owners = Vec::from_iter(rules.iter().cloned().map(model::api::GuardOwner::Rule));
        wait::until_enforced(cx, &args.wait, changed.revision, &owners).await?;
        check_effect(&fetch_policy(cx).await?, &rules, kind)?;
    }

    let state = match kind {
        RuleChange::Add => "set",
        RuleChange::Remove => "removed",
    };
    let lines = Vec::from_iter(rules.iter().map(|rule| format!("rule {rule} is {state}")));
    cx.out.print_result(&lines.join("\n"), &rules.join("\n"), &changed)
}

/// Fails if a node cannot enforce policy, and warns of each of the changed `rules` that lacks the intended effect.
fn check_effect(view: &PolicyView, rules: &[String], kind: RuleChange) -> CommandResult {
    if let Some(gap) = &view.cannot_enforce {
        return Err(wait::not_converged(
            format!("the change is stored, but may not hold on {gap}"),
            "netctl status",
        ));
    }

    for rule in view.rules.iter().filter(|rule| rules.contains(&rule.rule)) {
        if kind == RuleChange::Remove {
            // Labels define rules too, and `policy rm` does not change labels.
            stderr(&format!(
                "warning: the {} still has the rule {}\n",
                rule.origin, rule.rule
            ));
        } else if let Some(problem) = &rule.problem {
            stderr(&format!("warning: {problem}\n"));
        }
    }
    Ok(())
}

fn allow_command(rule: &str) -> String {
    let (from, to) = rule.split_once(' ').unwrap_or_default();
    format!("netctl policy allow {} {}", Word(&from), Word(&to))
}

/// Asks whether a connection would pass. A denial is an error, whose hint adds the missing rule.
async fn check(cx: &Context, question: &PolicyQuestion) -> CommandResult {
    let answer: PolicyAnswer = cx.client.post("/v1/policy/check", question).await?;
    if answer.passes || cx.out.format == Format::Json {
        cx.out.print_result(&answer.why, "", &answer)?;
    }
    if answer.passes {
        return Ok(());
    }

    let hint = answer
        .missing
        .as_deref()
        .map_or("netctl network ls".to_owned(), allow_command);
    Err(ApiError::new(Code::Degraded, format!("denied: {}", answer.why), hint))
}

/// Warns of counted traffic that the network's new mode denies, and of what stays open.
pub(super) async fn warn_after_mode_change(cx: &Context, network: &model::Name) {
    // The mode is set already, so a failure to fetch warnings must not fail the command.
    let Ok(view) = fetch_policy(cx).await else { return };
    let broken = Vec::from_iter(
        view.edges
            .iter()
            .filter(|edge| edge.blocked && edge.networks.contains(network) && edge.connections() > 0)
            .filter_map(|edge| edge.missing.as_deref()),
    );
    if let Some(first) = broken.first() {
        let denied = and_more(first, broken.len() - 1);
        stderr(&format!(
            "warning: the audit has seen traffic that is denied now: {denied}; try: netctl policy learn\n"
        ));
    }

    for warning in view.warnings.iter().chain(&view.gaps) {
        stderr(&format!("warning: {warning}\n"));
    }
}
