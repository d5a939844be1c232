//! Shell completion of commands, flags and object names.
//!
//! The shell runs netctl with [`COMPLETION_ENV`] set. Names come from the netd at `NETD_SOCKET`.

use std::time::Duration;

use clap::{Arg, Command, CommandFactory, Parser};
use clap_complete::env::CompleteEnv;
use clap_complete::{ArgValueCandidates, CompletionCandidate};
use serde_json::Value;

use crate::{
    commands::{Cli, completion::COMPLETION_ENV},
    context::Context,
};

/// Timeout for fetching names, short because the user is typing.
const FETCH_TIMEOUT: Duration = Duration::from_secs(1);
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
const CREATING_VERBS: &[&str] = &["create", "add"];

/// Prints completions and exits if the shell requested them; otherwise returns.
pub(crate) fn complete_if_requested() {
    CompleteEnv::with_factory(command_tree).var(COMPLETION_ENV).complete();
}

/// The command tree, with name completion on its arguments.
fn command_tree() -> Command {
    // Top-level commands such as `exec` and `trace` take a task.
    let mut root = Cli::command().mut_subcommands(|verb| verb.mut_args(|arg| with_name_completion(arg, Some("task"))));
    for (noun, ..) in NOUNS {
        root = root.mut_subcommand(noun, |command| {
            command.mut_subcommands(|verb| complete_verb(verb, noun))
        });
    }
    root
}

fn complete_verb(verb: Command, noun: &'static str) -> Command {
    let creates_object = CREATING_VERBS.contains(&verb.get_name());
    let positional_noun = if creates_object { None } else { Some(noun) };
    verb.mut_args(|arg| with_name_completion(arg, positional_noun))
}

/// Adds completion to `arg` if its flag or value name shows that it names an existing object.
///
/// `positional_noun` is the kind of object that the verb acts on, or `None` if the verb takes a new name.
fn with_name_completion(arg: Arg, positional_noun: Option<&'static str>) -> Arg {
    let value_name = arg.get_value_names().and_then(<[_]>::first).map(ToString::to_string);
    let completed_noun = match (arg.get_long(), value_name.as_deref(), positional_noun) {
        // Also `--network-add` and `--network-rm`.
        (Some(flag), ..) if flag.starts_with("network") => "network",
        (Some("node"), ..) => "node",
        (_, Some("SERVICE" | "TO[:PORT][/udp]"), _) => "service",
        (None, Some("NAME" | "NAME=N" | "NODE" | "NODES" | "ID" | "TASK" | "FROM"), Some(noun)) => noun,
        _ => return arg,
    };

    let suffix = if value_name.as_deref() == Some("NAME=N") {
        "="
    } else {
        ""
    };
    arg.add(ArgValueCandidates::new(move || {
        let names = fetch_names(completed_noun).unwrap_or_default();
        names
            .iter()
            .map(|name| CompletionCandidate::new(format!("{name}{suffix}")))
            .collect()
    }))
}

/// Fetches names from netd. Returns `None` if it does not answer.
fn fetch_names(noun: &str) -> Option<Vec<String>> {
    let (_, path, key) = NOUNS.iter().find(|(n, ..)| *n == noun)?;
    // Parsing any valid command yields the default options, including the socket from the environment.
    let context = Context::new(&Cli::try_parse_from(["netctl", "status"]).ok()?.common);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .ok()?;

    let request = async { tokio::time::timeout(FETCH_TIMEOUT, context.client.get::<Vec<Value>>(path)).await };
    let listed = runtime.block_on(request).ok()?.ok()?;

    let mut names: Vec<String> = listed
        .iter()
        .filter_map(|object| Some(object[*key].as_str()?.to_owned()))
        .collect();
    // The list of tasks includes former ones, which have the same ids as their successors.
    names.sort_unstable();
    names.dedup();
    Some(names)
}
