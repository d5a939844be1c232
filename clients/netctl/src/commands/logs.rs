//! `netctl service logs` and `netctl task logs`.
//!
//! netd returns logs in pages. Each has a cursor, `after`, from which the next request continues.
//! `--follow` keeps polling with the last cursor.

use std::{
    collections::BTreeSet,
    io::{self, IsTerminal},
    time::Duration,
};

use clap::Args;
use model::{
    ApiError,
    api::{LogLine, Logs, LogsRequest},
};
use netd_util::{clock::unix_ms, escape};

use crate::{
    CommandResult,
    bad_argument::BadArgument,
    context::Context,
    output::{self, Format, Output},
    timestamps,
};

/// Poll interval of `--follow`.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub(crate) struct LogArgs {
    /// Keep printing new output.
    #[arg(short, long)]
    follow: bool,
    /// Show only this many of the last lines of each task.
    #[arg(short = 'n', long, value_name = "N")]
    tail: Option<u64>,
    /// Show only output since this time: 10m for the last ten minutes, or 2026-11-28T19:03:11Z (by each node's clock).
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<u64>,
    /// Prefix each line with its timestamp (RFC 3339, UTC; - if unknown).
    #[arg(short, long)]
    timestamps: bool,
}

pub(super) fn parse_since(text: &str) -> Result<u64, BadArgument> {
    timestamps::parse_since(text, unix_ms())
}

/// Prints log lines, as one object each with `-o json`.
pub(crate) async fn run(cx: &Context, path: &str, args: &LogArgs) -> CommandResult {
    let mut request = LogsRequest {
        tail: args.tail,
        since_ms: args.since,
        follow: args.follow,
        ..LogsRequest::default()
    };

    print_pages(cx, args.follow, async move || {
        let page: Logs = cx.client.post(path, &request).await?;
        request.after = page.after;
        // `--tail` applies to the backlog. Tasks that start later are read from their beginning.
        if !request.after.is_empty() && !page.more {
            request.tail = None;
        }

        let lines = page
            .lines
            .iter()
            .map(|line| format_line(cx.out.format, args.timestamps, line));
        Ok(Page {
            text: lines.collect::<Result<_, _>>()?,
            problems: page.problems,
            more: page.more,
        })
    })
    .await
}

/// A formatted piece of a log.
pub(super) struct Page {
    pub(super) text: String,
    pub(super) problems: Vec<String>,
    /// Whether the next page is there already.
    pub(super) more: bool,
}

/// Prints the pages that `next_page` fetches, until the log ends. With `follow`, it then polls for new ones.
pub(super) async fn print_pages(
    cx: &Context,
    follow: bool,
    next_page: impl AsyncFnMut() -> Result<Page, ApiError>,
) -> CommandResult {
    output::while_stdout_is_read(poll_pages(cx, follow, next_page)).await
}

async fn poll_pages(
    cx: &Context,
    follow: bool,
    mut next_page: impl AsyncFnMut() -> Result<Page, ApiError>,
) -> CommandResult {
    let mut printed_notes = BTreeSet::new();
    loop {
        let page = match next_page().await {
            Ok(page) => page,
            // Retry through a leader change; no output is lost.
            Err(e) if follow && e.retryable => {
                note_once(&mut printed_notes, &e.message);
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            Err(e) => return Err(e),
        };

        let text = page.text;
        if !text.is_empty() {
            print_lines(cx.out, &text)?;
        }
        for problem in &page.problems {
            note_once(&mut printed_notes, problem);
        }

        if page.more {
            continue;
        }
        if !follow {
            return Ok(());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Prints what tasks have written. Their colours pass, since many programs colour their logs, but no other control
/// sequence does. With `-q`, a pipe or a file gets the lines unchanged.
fn print_lines(out: Output, text: &str) -> CommandResult {
    if out.format == Format::Name && !io::stdout().is_terminal() {
        return output::stdout_unescaped(text);
    }

    // A task with a terminal ends its lines with both characters.
    let mut text = escape::lines_with_colors(&text.replace("\r\n", "\n"), |_| true);
    if text.contains('\x1b') && io::stdout().is_terminal() {
        // No task may colour or hide the lines of another.
        text = text.replace('\n', "\x1b[0m\n");
    }
    output::stdout_unescaped(&text)
}

/// Prints each distinct note once.
fn note_once(printed_notes: &mut BTreeSet<String>, note: &str) {
    if printed_notes.insert(note.to_owned()) {
        output::stderr(&format!("note: {note}\n"));
    }
}

/// Formats a line of a log, such as `2026-11-28T19:03:11.042Z web.1@host | text`.
fn format_line(format: Format, timestamps: bool, line: &LogLine) -> Result<String, ApiError> {
    let at = line.at_ms.map_or("-".to_owned(), timestamps::rfc3339);
    let at = if timestamps { format!("{at} ") } else { String::new() };
    match format {
        Format::Json => output::json_line(line),
        Format::Name => Ok(format!("{at}{}\n", line.line)),
        Format::Table | Format::Wide => {
            let host = if line.hostname.is_empty() {
                line.node.0.to_string()
            } else {
                line.hostname.clone()
            };
            Ok(format!("{at}{}@{host} | {}\n", line.task, line.line))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines() {
        let mut line = LogLine {
            task: "web.1".parse().unwrap(),
            node: model::NodeId(2),
            hostname: "beta".into(),
            at_ms: Some(1_795_892_591_042),
            line: "GET / 200".into(),
            stderr: false,
        };
        assert_eq!(
            format_line(Format::Table, false, &line).unwrap(),
            "web.1@beta | GET / 200\n"
        );
        assert_eq!(format_line(Format::Name, false, &line).unwrap(), "GET / 200\n");
        let json = format_line(Format::Json, false, &line).unwrap();
        assert!(
            json.starts_with('{') && json.ends_with("}\n") && json.lines().count() == 1,
            "{json}"
        );
        let stamped = "2026-11-28T19:03:11.042Z web.1@beta | GET / 200\n";
        assert_eq!(format_line(Format::Table, true, &line).unwrap(), stamped);
        line.at_ms = None;
        assert_eq!(format_line(Format::Name, true, &line).unwrap(), "- GET / 200\n");
        line.hostname.clear();
        assert_eq!(
            format_line(Format::Wide, false, &line).unwrap(),
            "web.1@2 | GET / 200\n"
        );
    }
}
