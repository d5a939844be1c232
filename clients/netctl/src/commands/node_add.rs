//! `netctl node add`: installs netd on hosts over ssh, and joins them to the cluster.
//!
//! [`crate::provision`] plans and does the work. This module prints its plan and outcome, and asks
//! the user for sudo's password. `netctl setup` shares those parts.

use std::{
    io::{IsTerminal, stdin},
    time::Duration,
};

use model::{ApiError, Code};
use serde::Serialize;
use serde_json::json;

use crate::{
    CommandResult,
    commands::identity::read_secret,
    context::{Context, parse_duration},
    output::{Format, stderr, stdout},
    provision::{Options, Outcome, User},
    words::role_word,
};

#[derive(Debug, clap::Args)]
pub(crate) struct AddArgs {
    #[command(flatten)]
    options: Options,
    /// Only show the plan.
    #[arg(long)]
    dry_run: bool,
    /// How long to wait for each node to join, and then to become ready.
    #[arg(long, default_value = "60s", value_parser = parse_duration, value_name = "TIME")]
    timeout: Duration,
}

pub(crate) async fn run(cx: &Context, args: AddArgs) -> CommandResult {
    let mut terminal = Terminal::new(cx);
    let mut run = crate::provision::Run::prepare(&cx.client, &args.options, &mut terminal).await?;
    match cx.out.format {
        Format::Table | Format::Wide => stdout(&run.plan().to_string())?,
        // Scripts parse standard output in the other formats.
        _ if args.dry_run || run.refusal().is_some() => stderr(&run.plan().to_string()),
        _ => {}
    }

    let outcome = if args.dry_run {
        Outcome {
            errors: Vec::from_iter(run.refusal()),
            ..Outcome::default()
        }
    } else {
        run.apply(args.timeout, &mut terminal).await
    };
    print_outcome(cx, run.plan(), &outcome)?;
    combine_errors(&outcome, run.refusal().is_none())
}

/// Prints all errors but the last. Returns the last error's message, with the first error's code and all errors' hints.
///
/// `has_begun` means that steps have run.
pub(super) fn combine_errors(outcome: &Outcome, has_begun: bool) -> CommandResult {
    let Some((last, earlier)) = outcome.errors.split_last() else {
        return Ok(());
    };
    // Each error starts a line of its own, where scripts look for it.
    for error in earlier {
        stderr(&format!("error: {}\n", error.message));
    }

    let first = earlier.first().unwrap_or(last);
    let mut hints = Vec::from_iter(outcome.errors.iter().map(|e| e.hint.as_str()));
    hints.dedup();
    if has_begun {
        hints.push("remove the cause and repeat the command, which continues where it stopped");
    }
    Err(ApiError::new(first.code, &last.message, hints.join("\n")))
}

pub(super) fn print_outcome(cx: &Context, plan: &impl Serialize, outcome: &Outcome) -> CommandResult {
    for warning in &outcome.warnings {
        stderr(&format!("warning: {warning}\n"));
    }
    if cx.out.format == Format::Json {
        return cx.out.print_object("", &json!({"plan": plan, "outcome": outcome}));
    }

    outcome.ready.iter().try_for_each(|node| {
        let sentence = format!(
            "{} ({}) is a {}, and ready",
            node.id,
            node.hostname,
            role_word(node.role)
        );
        cx.out.print_result(&sentence, &node.id.to_string(), node)
    })
}

/// The user as [`crate::provision`] sees them: progress goes to standard error, passwords come from standard
/// input.
pub(super) struct Terminal {
    is_quiet: bool,
    /// Standard input can be read only once, so its password serves all hosts.
    piped_password: Option<String>,
}

impl Terminal {
    pub(super) fn new(cx: &Context) -> Terminal {
        Terminal {
            is_quiet: cx.out.format == Format::Name,
            piped_password: None,
        }
    }
}

impl User for Terminal {
    fn progress(&mut self, line: &str) {
        if !self.is_quiet {
            stderr(&format!("{line}\n"));
        }
    }

    fn sudo_password(&mut self, host: &str, is_retry: bool) -> Result<String, ApiError> {
        let hint = "type the password at a terminal, pass it on standard input, or log in as root";
        let refusal = |message| ApiError::new(Code::Forbidden, message, hint);
        let again = if is_retry { "that was wrong; " } else { "" };
        let prompt = format!("{again}password for sudo on {host}: ");
        let read = || read_secret(&prompt, hint).map_err(|_| refusal("sudo needs a password"));

        if stdin().is_terminal() {
            return read();
        }
        if is_retry {
            return Err(refusal("sudo refuses the password"));
        }
        if let Some(password) = &self.piped_password {
            return Ok(password.clone());
        }

        self.progress(&format!("{host}: read sudo's password from standard input ..."));
        let password = read()?;
        self.piped_password = Some(password.clone());
        Ok(password)
    }
}
