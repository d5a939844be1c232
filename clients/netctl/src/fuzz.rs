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
/// The command tree, which is cached because building it takes far longer than parsing a line.
    static COMMAND: RefCell<Command> = RefCell::new(Cli::command());
}

/// Feeds `bytes` to each of netctl's parsers. Their results are ignored: the fuzzer looks for panics.
///
/// The first line serves as a command line, and the next three as the hint of its error. The whole input
/// also serves as an env file, as key presses, and as the files of a support bundle.
pub fn open(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let (line, rest) = text.split_once('\n').unwrap_or((&text, ""));
    let words = Vec::from_iter(line.split(' ').map(str::to_owned));
    parse_command_line(&words);
    hint::render(&String::from_iter(rest.split_inclusive('\n').take(3)), &words);

    let _ = env_file::parse(&text, |_| None);
    keys::parse(bytes);
    redact::redact_files(&mut ["status.json", "netd.log"].map(|name| (name, text.to_string())).into());
}

fn parse_command_line(words: &[String]) {
    let line = ["netctl"].into_iter().chain(words.iter().map(String::as_str));
    let matches = COMMAND.with_borrow_mut(|command| command.try_get_matches_from_mut(line));
    match matches
        .and_then(|matches| Cli::from_arg_matches(&matches))
        .map(|cli| cli.noun)
    {
        // `--env-file` would open a file.
        Ok(Noun::Service(Verb::Create(args))) if !words.iter().any(|word| word.starts_with("--env-file")) => {
            let _ = create::build_spec(&args);
        }
        Ok(_) => {}
        Err(e) => drop(swarm_syntax::translate(words, &e)),
    }
}
