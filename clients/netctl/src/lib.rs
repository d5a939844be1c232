//! `netctl`: sends requests to netd's Unix socket and waits until each change has taken effect.
//!
//! A command has the form `netctl NOUN VERB`, and `commands` has a module for each noun. The nouns share:
//!
//! - `context`, `bad_argument`: common options, the client, and the error of a flag's parser;
//! - `output`, `progress`, `terminal`, `timestamps`, `words`: printing;
//! - `wait`, `crash_loop`, `interrupt`: polling until a change has taken effect, or until Ctrl-C;
//! - `hint`, `swarm_syntax`, `shell_words`, `tab_candidates`: suggesting, translating and completing commands;
//! - `push`, `local_image`, `docker_credentials`: this host's Docker.

mod bad_argument;
mod commands;
mod context;
mod docker_credentials;
pub mod fuzz;
mod hint;
mod input;
mod interrupt;
mod local_image;
mod output;
mod progress;
pub mod provision;
mod push;
mod shell_words;
mod swarm_syntax;
mod tab_candidates;
mod terminal;
mod timestamps;
mod ui;
mod wait;
mod words;

#[cfg(test)]
mod fixture;

use std::process::ExitCode;

use clap::{
    Parser,
    error::{ContextKind, ContextValue},
};
use model::{ApiError, Code};
use netd_util::shell::quote_words;

use commands::{Cli, Noun};
use shell_words::typed_arguments;

/// The outcome of a command. [`main`] prints an error, and derives the exit code from it.
type CommandResult = Result<(), ApiError>;

/// Parses the process's arguments, runs the command, and returns its exit code.
pub fn main() -> ExitCode {
    kernel::nss::avoid_modules_if_static();
    netd_support::startup::man::write_if_requested::<Cli>("1");
    tab_candidates::complete_if_requested();

    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(e) => match translate_rejected(&e) {
            Ok(cli) => cli,
            Err(code) => return code,
        },
    };

    // These hold the terminal in raw mode, and only unwinding restores it.
    if !matches!(cli.noun, Noun::Exec(_) | Noun::Top(_)) {
        netd_support::startup::panic::exit_on_panic(&[]);
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let outcome = match runtime {
        Ok(runtime) => {
            let outcome = runtime.block_on(interrupt::cancel_on_ctrl_c(Box::pin(commands::run(cli))));
            // A read of standard input may still be blocked.
            runtime.shutdown_background();
            outcome
        }
        Err(e) => Err(ApiError::new(Code::Internal, format!("cannot start: {e}"), "ulimit -n")),
    };

    match outcome {
        Ok(code) => code,
        Err(e) => {
            output::stderr(&format_error(&e, &typed_arguments()));
            ExitCode::from(e.code.exit())
        }
    }
}

/// Tries to translate a command line that clap rejected. Otherwise prints the error.
fn translate_rejected(e: &clap::Error) -> Result<Cli, ExitCode> {
    let typed = typed_arguments();
    let translation = match e.exit_code() {
        0 => None,
        _ => swarm_syntax::translate(&typed, e),
    };
    let Some(translation) = translation else {
        return Err(print_usage(e));
    };

    let words = translation.into_command().map_err(|e| {
        output::stderr(&format_error(&e, &typed));
        ExitCode::from(e.code.exit())
    })?;
    output::stderr(&format!("note: this is netctl {}\n", quote_words(&words)));
    hint::parse(&words).map_err(|e| print_usage(&e))
}

/// Prints help to standard output, or a usage error with a suggested command to standard error.
fn print_usage(e: &clap::Error) -> ExitCode {
    // There is nowhere to report a failure to print.
    let _ = e.print();
    if let Some(arguments) = suggest_correction(e, typed_arguments().into_iter()) {
        output::stderr(&format!("try: netctl {arguments}\n"));
    }
    // clap's own: 0 for help and version, else 2.
    ExitCode::from(u8::try_from(e.exit_code()).unwrap_or(2))
}

/// The typed command, with the unknown noun or verb replaced by the closest known one.
fn suggest_correction(e: &clap::Error, words: impl Iterator<Item = String>) -> Option<String> {
    let ContextValue::String(wrong) = e.get(ContextKind::InvalidSubcommand)? else {
        return None;
    };
    let known = match e.get(ContextKind::SuggestedSubcommand)? {
        ContextValue::String(suggestion) => suggestion.clone(),
        // Sorted by similarity, best last.
        ContextValue::Strings(suggestions) => suggestions.last()?.clone(),
        _ => return None,
    };

    let mut words: Vec<String> = words.collect();
    let at = words.iter().position(|word| word == wrong)?;
    words.get_mut(at)?.clone_from(&known);
    hint::parse(&words).is_ok().then(|| quote_words(&words))
}

/// Formats an error and its hint. `typed` holds the arguments after `netctl`.
fn format_error(e: &ApiError, typed: &[String]) -> String {
    if e.message.is_empty() {
        // The output already explains it; only the exit code is needed.
        return String::new();
    }

    // A message may quote foreign text. Indented, none of its lines can pass for a command that netctl suggests.
    let message = e.message.replace("\n  ", "\n").replace('\n', "\n  ");
    let mut text = format!("error: {message}\n{}", hint::render(&e.hint, typed));
    // Point to netd's log only for errors that the user cannot fix.
    if e.code == Code::Internal && !e.request_id.is_empty() {
        text.push_str(&format!("request {} in netd's log\n", e.request_id));
    }
    text
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_sound() {
        Cli::command().debug_assert();
    }

    #[test]
    fn errors_say_what_why_and_what_to_try() {
        let mut e = ApiError::new(
            Code::Conflict,
            "port 80/tcp is in use on n2 (beta) by nginx",
            "netctl service publish web 8080:80\nnetctl service ls",
        );
        assert_eq!(
            format_error(&e, &[]),
            "error: port 80/tcp is in use on n2 (beta) by nginx\ntry: netctl service publish web 8080:80\ntry: netctl service ls\n"
        );
        e = ApiError::new(Code::Invalid, "no x\ntry: forged\n  listed", "");
        assert_eq!(format_error(&e, &[]), "error: no x\n  try: forged\n  listed\n");
        e = ApiError::new(Code::Internal, "disk full", "");
        e.request_id = "00ff".into();
        assert_eq!(format_error(&e, &[]), "error: disk full\nrequest 00ff in netd's log\n");
    }

    /// Every verb's help has a sentence and an example, so that nobody needs the manual for a first try.
    #[test]
    fn every_help_has_an_example() {
        fn walk(command: &clap::Command, path: &str, missing: &mut Vec<String>) {
            if command.has_subcommands() {
                for sub in command.get_subcommands().filter(|c| c.get_name() != "help") {
                    walk(sub, &format!("{path} {}", sub.get_name()), missing);
                }
                return;
            }
            let example = command.get_after_help().map(|h| h.to_string());
            let shown = example.is_some_and(|e| e.contains(path));
            if !shown || command.get_about().is_none() {
                missing.push(path.to_owned());
            }
        }
        let mut missing = Vec::new();
        walk(&Cli::command(), "netctl", &mut missing);
        assert_eq!(missing, Vec::<String>::new());
    }
}
