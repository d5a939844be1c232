//! Shell completion of commands, flags and object names.
//!
//! The shell runs netctl with [`ASKED`] set. Names come from the netd at `NETD_SOCKET`.

use std::time::Duration;

use clap::{Arg, Command, CommandFactory, Parser};
use clap_complete::env::CompleteEnv;
use clap_complete::{ArgValueCandidates, CompletionCandidate};
use serde_json::Value;

use crate::{
    commands::{Cli, completion::ASKED},
    context::Context,
};

/// Timeout for fetching names, short because the user is typing.
const LIMIT: Duration = Duration::from_secs(1);
/// Noun, API path of its list, and JSON field of an item's name.
const NOUNS: &[(&str, &str, &str)] = &[
    ("service", "/v1/services", "name"),
    ("node", "/v1/nodes", "hostname"),
    ("network", "/v1/networks", "name"),
    ("endpoint", "/v1/endpoints", "id"),
    ("task", "/v1/tasks", "id"),
    ("secret", "/v1/secrets", "name"),
    ("config", "/v1/configs", "name"),
];
/// Verbs that take a new name.
const NEW: &[&str] = &["create", "add"];

/// Prints completions and exits if the shell requested them; otherwise returns.
pub(crate) fn answer() {
    CompleteEnv::with_factory(command).var(ASKED).complete();
}

/// The command tree, with name completion on its arguments.
fn command() -> Command {
    let root = Cli::command().mut_subcommands(|verb| verb.mut_args(|arg| with_names(arg, "task", false)));
    NOUNS.iter().fold(root, |command, (noun, ..)| {
        command.mut_subcommand(noun, |n| {
            n.mut_subcommands(|verb| {
                let new = NEW.contains(&verb.get_name());
                verb.mut_args(|arg| with_names(arg, noun, new))
            })
        })
    })
}

fn with_names(arg: Arg, noun: &'static str, new: bool) -> Arg {
    let value = arg.get_value_names().and_then(<[_]>::first).map(ToString::to_string);
    let of = match (arg.get_long(), value.as_deref()) {
        (Some(flag), _) if flag.starts_with("network") => "network",
        (Some("node"), _) => "node",
        (_, Some("SERVICE" | "TO[:PORT][/udp]")) => "service",
        (None, Some("NAME" | "NAME=N" | "NODE" | "NODES" | "ID" | "TASK" | "FROM")) if !new => noun,
        _ => return arg,
    };
    let end = if value.as_deref() == Some("NAME=N") { "=" } else { "" };
    arg.add(ArgValueCandidates::new(move || {
        let names = names(of).unwrap_or_default();
        names
            .iter()
            .map(|name| CompletionCandidate::new(format!("{name}{end}")))
            .collect()
    }))
}

/// Fetches names from netd. Returns `None` if it does not answer.
fn names(noun: &str) -> Option<Vec<String>> {
    let (_, path, key) = NOUNS.iter().find(|(n, ..)| *n == noun)?;
    let context = Context::new(&Cli::try_parse_from(["netctl", "status"]).ok()?.common);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .ok()?;
    let asked = async { tokio::time::timeout(LIMIT, context.client.get::<Vec<Value>>(path)).await };
    let listed = runtime.block_on(asked).ok()?.ok()?;
    let mut names: Vec<String> = listed
        .iter()
        .filter_map(|one| Some(one[*key].as_str()?.to_owned()))
        .collect();
    // A slot's former tasks are listed too.
    names.sort_unstable();
    names.dedup();
    Some(names)
}
