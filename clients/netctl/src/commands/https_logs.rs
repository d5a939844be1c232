//! `netctl https logs`: the requests that the proxy has answered, from all its nodes.

use clap::Args;
use model::{
    ApiError,
    api::{AccessLog, AccessLogRequest, AccessRecord},
};

use super::logs::{self, Page};
use crate::{
    CommandResult,
    context::Context,
    output::{self, Format},
    timestamps,
};

#[derive(Debug, Args)]
pub(crate) struct AccessLogArgs {
    /// Show only the requests for this name, or for NAME/PATH and the paths below it. *.example.com selects every name
    /// that this wildcard covers.
    name: Option<String>,
    /// Keep printing new requests.
    #[arg(short, long)]
    follow: bool,
    /// Show only this many of the last requests of each node.
    #[arg(short = 'n', long, value_name = "N")]
    tail: Option<u64>,
    /// Show only requests since this time: 10m for the last ten minutes, or 2026-11-28T19:03:11Z (by each node's clock).
    #[arg(long, value_name = "TIME", value_parser = logs::parse_since)]
    since: Option<u64>,
    /// Show only requests with a status of 500 or more.
    #[arg(long)]
    errors: bool,
}

/// Prints a line for each request, which is an object with `-o json`.
pub(super) async fn run(cx: &Context, args: AccessLogArgs) -> CommandResult {
    let mut request = AccessLogRequest {
        name: args.name,
        errors: args.errors,
        tail: args.tail,
        since_ms: args.since,
        ..AccessLogRequest::default()
    };

    logs::print_pages(cx, args.follow, async move || {
        let log: AccessLog = cx.client.post("/v1/https/logs", &request).await?;
        request.after = log.after;
        let lines = log.requests.iter().map(|record| format_record(cx.out.format, record));
        Ok(Page {
            text: lines.collect::<Result<_, _>>()?,
            problems: log.problems,
            more: log.more,
        })
    })
    .await
}

/// Formats a request, such as `2026-11-28T19:03:11.042Z n1 203.0.113.7 200 4.2ms 512B GET shop.example.com/cart`.
fn format_record(format: Format, record: &AccessRecord) -> Result<String, ApiError> {
    let url = as_word(&format!("{}{}", record.host, record.path));
    match format {
        Format::Json => return output::json_line(record),
        Format::Name => return Ok(format!("{url}\n")),
        Format::Table | Format::Wide => {}
    }

    let mut line = format!(
        "{} {} {} {} {} {}B {} {url}",
        timestamps::rfc3339(record.at_ms),
        as_word(&record.hostname),
        as_word(&record.client),
        record.status,
        format_latency(record.duration_us),
        record.bytes_out,
        as_word(&record.method),
    );
    if format == Format::Wide {
        let route = as_word(record.route.as_deref().unwrap_or_default());
        line += &format!(
            " {} route={route} agent={:?}",
            as_word(&record.protocol),
            record.user_agent
        );
    }
    if let Some(error) = &record.error {
        line += &format!(" error={error:?}");
    }
    Ok(line + "\n")
}

/// Escapes a client's text, so that it can neither steer the terminal nor pose as further columns or lines.
fn as_word(text: &str) -> String {
    if text.is_empty() {
        return "-".to_owned();
    }
    text.escape_debug().to_string().replace(' ', "\\u{20}")
}

/// Formats a duration with two or three digits, such as `0.4ms`, `120ms` or `2.5s`.
pub(super) fn format_latency(microseconds: u64) -> String {
    let milliseconds = microseconds as f64 / 1000.0;
    // The bounds are those from which rounding would add a digit.
    match milliseconds {
        ..9.95 => format!("{milliseconds:.1}ms"),
        ..999.5 => format!("{milliseconds:.0}ms"),
        _ => format!("{:.1}s", milliseconds / 1000.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record() -> AccessRecord {
        AccessRecord {
            at_ms: 1_795_892_591_042,
            hostname: "n1".into(),
            client: "203.0.113.7".into(),
            protocol: "HTTP/2.0".into(),
            method: "GET".into(),
            host: "shop.test".into(),
            path: "/cart".into(),
            status: 200,
            bytes_out: 512,
            duration_us: 4_210,
            ..AccessRecord::default()
        }
    }

    #[test]
    fn a_request_is_one_readable_line() {
        assert_eq!(
            format_record(Format::Table, &record()).unwrap(),
            "2026-11-28T19:03:11.042Z n1 203.0.113.7 200 4.2ms 512B GET shop.test/cart\n"
        );
        for (microseconds, text) in [(0, "0.0ms"), (9_960, "10ms"), (999_600, "1.0s"), (30_000_000, "30.0s")] {
            assert_eq!(format_latency(microseconds), text);
        }
    }

    #[test]
    fn the_texts_of_a_client_are_escaped() {
        let hostile = "\u{1b}[2J\n\u{9b}\u{202e} x";
        let record = AccessRecord {
            method: hostile.into(),
            host: hostile.into(),
            path: hostile.into(),
            user_agent: hostile.into(),
            error: Some(hostile.into()),
            ..record()
        };
        for format in [Format::Table, Format::Wide, Format::Name] {
            let line = format_record(format, &record).unwrap();
            assert!(
                line.trim_end().bytes().all(|byte| matches!(byte, b' '..=b'~')),
                "{line}"
            );
        }
        assert!(!as_word(hostile).contains(' '));
    }
}
