//! `netctl events`: prints changes of the cluster's objects as they happen.
//!
//! netd's watch first replays the events that the node remembers, then sends a `Synced` line, and then live
//! events. After that line, netctl reconnects if the connection breaks.

use clap::Args;
use model::{
    ApiError,
    api::{Event, EventAction, LineKind, WatchLine},
};
use netd_client::WatchEvent;
use netd_util::{clock::unix_ms, escape};

use crate::{
    CommandResult,
    bad_argument::BadArgument,
    context::Context,
    output::{self, Format},
    timestamps,
};

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  netctl events\n  netctl events --since 10m --kind node --no-follow")]
pub(crate) struct EventArgs {
    /// Also show earlier events since this time: 10m for the last ten minutes, or 2026-11-28T19:03:11Z.
    #[arg(long, value_name = "TIME", value_parser = parse_since)]
    since: Option<u64>,
    /// Show only events about this kind of object; may be repeated.
    #[arg(long, value_parser = ["service", "network", "node", "secret", "config", "task", "endpoint"])]
    kind: Vec<String>,
    /// Show only events about objects with this label; may be repeated.
    #[arg(long, value_name = "KEY[=VALUE]")]
    label: Vec<String>,
    /// Print the events that this node remembers, and exit.
    #[arg(long)]
    no_follow: bool,
}

fn parse_since(text: &str) -> Result<u64, BadArgument> {
    timestamps::parse_since(text, unix_ms())
}

impl EventArgs {
    /// Whether to print `event`. `live` is false while the history is replayed.
    fn selects(&self, event: &Event, live: bool) -> bool {
        let in_time = self.since.map_or(live || self.no_follow, |since| event.at_ms >= since);
        in_time && (self.kind.is_empty() || self.kind.contains(&event.kind))
    }
}

pub(crate) async fn run(cx: &Context, args: EventArgs) -> CommandResult {
    let labels = netd_docker_client::escape(&args.label.join(","));
    let path = format!("/v1/watch/events?label={labels}");

    let mut watch = cx.client.watch(&path, WatchLine::<Event>::resume);
    let mut live = false;
    loop {
        let line = match watch.next().await {
            WatchEvent::Up => continue,
            WatchEvent::Down(e) if !live => return Err(e),
            WatchEvent::Down(e) => {
                output::stderr(&format!("note: {}; connecting again\n", e.message));
                continue;
            }
            WatchEvent::Item(line) => line,
        };

        live |= line.kind == LineKind::Synced;
        if live && args.no_follow {
            return Ok(());
        }

        if let Some(event) = line.object.filter(|event| args.selects(event, live)) {
            output::stdout(&format_event(cx.out.format, &event)?)?;
        }
    }
}

/// Formats an event as a line, such as
/// `2026-11-28T19:03:11.042Z task web.1@2 updated: failed: exit status 1`.
fn format_event(format: Format, event: &Event) -> Result<String, ApiError> {
    let Event { kind, name, .. } = event;
    let action = match event.action {
        EventAction::Created => "created",
        EventAction::Updated => "updated",
        EventAction::Removed => "removed",
    };

    match format {
        Format::Json => output::json_line(event),
        Format::Name => Ok(format!("{name}\n")),
        Format::Table | Format::Wide => {
            let mut words = vec![action, event.state.as_deref().unwrap_or_default(), &event.message];
            words.retain(|word| !word.is_empty());
            let node = event.node.map(|id| id.to_string()).unwrap_or_default();
            Ok(format!(
                "{} {kind} {name}{node} {}\n",
                timestamps::rfc3339(event.at_ms),
                escape::line(&words.join(": "))
            ))
        }
    }
}
