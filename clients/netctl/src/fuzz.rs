//! The fuzz target for netctl's command line and its other input. It runs no command and opens no file.

use std::cell::RefCell;

use clap::{Command, CommandFactory, FromArgMatches};

use crate::{
    commands::{
        Cli, Noun,
        service::{Verb, create, flags::env_file},
        support_bundle::redact,
        top::keys,
    },
    hint, swarm_syntax,
};

thread_local! {
    /// Building it takes far longer than parsing a line.
    static COMMAND: RefCell<Command> = RefCell::new(Cli::command());
}

/// The first line is a command line, and the others are the hint of its error.
pub fn open(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let (line, rest) = text.split_once('\n').unwrap_or((&text, ""));
    let words = Vec::from_iter(line.split(' ').map(str::to_owned));
    command_line(&words);
    hint::show(&String::from_iter(rest.split_inclusive('\n').take(3)), &words);
    let _ = env_file::parse(&text, |_| None);
    keys::parse(bytes);
    redact::all(&mut ["status.json", "netd.log"].map(|name| (name, text.to_string())).into());
}

fn command_line(words: &[String]) {
    let line = ["netctl"].into_iter().chain(words.iter().map(String::as_str));
    let matches = COMMAND.with_borrow_mut(|command| command.try_get_matches_from_mut(line));
    match matches
        .and_then(|matches| Cli::from_arg_matches(&matches))
        .map(|cli| cli.noun)
    {
        Ok(Noun::Service(Verb::Create(args))) if !words.iter().any(|word| word.starts_with("--env-file")) => {
            let _ = create::spec(&args);
        }
        Ok(_) => {}
        Err(e) => drop(swarm_syntax::meant(words, &e)),
    }
}
