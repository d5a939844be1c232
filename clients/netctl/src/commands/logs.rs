//! `netctl service logs` and `netctl task logs`

use std::{collections::BTreeSet, time::Duration};

use clap::Args;
use model::{
    ApiError,
    api::{LogLine, Logs, LogsRequest},
};
use netd_util::clock::unix_ms;

use crate::{
    Run,
    context::Context,
    output::{self, Format},
    timestamps,
};

/// Poll interval of `--follow`.
const PAUSE: Duration = Duration::from_millis(250);

#[derive(Debug, Args)]
pub(crate) struct LogArgs {
    /// Keep printing new output.
    #[arg(short, long)]
    follow: bool,
    /// Show only this many of the last lines of each task.
    #[arg(short = 'n', long, value_name = "N")]
    tail: Option<u64>,
    /// Show only output since this time: 10m for the last ten minutes, or 2026-11-28T19:03:11Z (by each node's clock).
    #[arg(long, value_name = "TIME", value_parser = since)]
    since: Option<u64>,
    /// Prefix each line with its timestamp (RFC 3339, UTC; - if unknown).
    #[arg(short, long)]
    timestamps: bool,
}

fn since(text: &str) -> Result<u64, String> {
    timestamps::since(text, unix_ms())
}

/// Prints log lines, as one object each with `-o json`.
pub(crate) async fn run(cx: &Context, path: &str, args: &LogArgs) -> Run {
    let mut ask = LogsRequest {
        tail: args.tail,
        since_ms: args.since,
        follow: args.follow,
        ..LogsRequest::default()
    };
    let mut printed = BTreeSet::new();
    loop {
        let piece: Result<Logs, ApiError> = cx.client.post(path, &ask).await;
        let piece = match piece {
            Ok(piece) => piece,
            // Retry through a leader change; no output is lost.
            Err(e) if args.follow && e.retryable => {
                note(&mut printed, &e.message);
                tokio::time::sleep(PAUSE).await;
                continue;
            }
            Err(e) => return Err(e),
        };
        let mut text = String::new();
        for line in &piece.lines {
            text.push_str(&shown(cx.out.format, args.timestamps, line)?);
        }
        if !text.is_empty() {
            output::stdout(&text)?;
        }
        piece.problems.iter().for_each(|p| note(&mut printed, p));
        ask.after = piece.after;
        // Tasks that come later are read from their beginning.
        ask.tail = ask.tail.filter(|_| ask.after.is_empty() || piece.more);
        if piece.more {
            continue;
        }
        if !args.follow {
            return Ok(());
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Prints each distinct note once.
fn note(printed: &mut BTreeSet<String>, what: &str) {
    if printed.insert(what.to_owned()) {
        output::stderr(&format!("note: {what}\n"));
    }
}

/// `2026-11-28T19:03:11.042Z web.1@host | text`
fn shown(format: Format, timestamps: bool, line: &LogLine) -> Result<String, ApiError> {
    let at = line.at_ms.map_or("-".to_owned(), timestamps::rfc3339);
    let at = if timestamps { format!("{at} ") } else { String::new() };
    match format {
        Format::Json => output::line(line),
        Format::Name => Ok(format!("{at}{}\n", line.line)),
        Format::Table | Format::Wide => {
            let host = match line.hostname.is_empty() {
                true => line.node.0.to_string(),
                false => line.hostname.clone(),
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
        assert_eq!(shown(Format::Table, false, &line).unwrap(), "web.1@beta | GET / 200\n");
        assert_eq!(shown(Format::Name, false, &line).unwrap(), "GET / 200\n");
        let json = shown(Format::Json, false, &line).unwrap();
        assert!(
            json.starts_with('{') && json.ends_with("}\n") && json.lines().count() == 1,
            "{json}"
        );
        let stamped = "2026-11-28T19:03:11.042Z web.1@beta | GET / 200\n";
        assert_eq!(shown(Format::Table, true, &line).unwrap(), stamped);
        line.at_ms = None;
        assert_eq!(shown(Format::Name, true, &line).unwrap(), "- GET / 200\n");
        line.hostname.clear();
        assert_eq!(shown(Format::Wide, false, &line).unwrap(), "web.1@2 | GET / 200\n");
    }
}
