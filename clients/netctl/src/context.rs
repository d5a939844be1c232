//! The options that many subcommands ("verbs") share, and the [`Context`] in which each of them runs.

use std::time::Duration;

use clap::Args;
use model::{ApiError, Code, Name, api::TaskView, units};
use netd_client::{Client, DEFAULT_SOCKET, SOCKET_ENV, Target};

use crate::{
    bad_argument::BadArgument,
    output::{self, Filter, Format, Output},
};

const YEAR_MS: u64 = 365 * 24 * 3_600_000;

/// Options of every verb.
#[derive(Debug, Args)]
#[command(next_help_heading = "Common options")]
pub(crate) struct Common {
    /// Path of netd's Unix socket, or ssh://[user@]host[:port][/path] for a remote host that has netctl in its PATH.
    #[arg(long, global = true, env = SOCKET_ENV, default_value = DEFAULT_SOCKET, value_name = "PATH|ssh://HOST")]
    pub(crate) socket: Target,
    /// Output format: table, wide (more columns), json (netd's response) or name (names only).
    #[arg(
        short,
        long,
        global = true,
        value_enum,
        default_value_t,
        value_name = "FORMAT",
        hide_possible_values = true
    )]
    pub(crate) output: Format,
    /// Print only names; same as -o name.
    #[arg(short, long, global = true)]
    pub(crate) quiet: bool,
}

/// Options of verbs that change something.
#[derive(Debug, Clone, Args)]
pub(crate) struct WaitArgs {
    /// Return without waiting for the nodes to apply the change.
    #[arg(short, long)]
    pub(crate) detach: bool,
    /// How long to wait for the change to take effect.
    #[arg(long, default_value = "60s", value_parser = parse_duration, value_name = "TIME")]
    pub(crate) timeout: Duration,
}

/// Options of lists.
#[derive(Debug, Clone, Args)]
pub(crate) struct ListArgs {
    /// Show only rows whose column has this value, e.g. health=ready; may be repeated.
    #[arg(short, long, value_name = "COLUMN=VALUE")]
    pub(crate) filter: Vec<Filter>,
}

/// Warns that no leader has confirmed the response. A verb that polls warns once.
fn warn_of_stale_response(why: &str) {
    static WARNED: std::sync::Once = std::sync::Once::new();
    WARNED.call_once(|| output::stderr(&format!("note: what is shown may be old: {why}\n")));
}

/// What every command needs: the client of netd's API, and the way to print results.
pub(crate) struct Context {
    pub(crate) client: Client,
    pub(crate) out: Output,
}

impl Context {
    /// Reads the current and past tasks of a service.
    pub(crate) async fn tasks_of(&self, service: &Name) -> Result<Vec<TaskView>, ApiError> {
        let path = format!("/v1/services/{service}/tasks");
        match self.client.get(&path).await {
            // The service is too large for one response.
            Err(e) if e.code == Code::Invalid => Ok(self.client.list(&path).await?.items),
            tasks => tasks,
        }
    }

    pub(crate) fn new(common: &Common) -> Self {
        let format = if common.quiet { Format::Name } else { common.output };
        Context {
            client: Client::to(common.socket.clone()).with_notice(warn_of_stale_response),
            out: Output::new(format),
        }
    }

    /// A client with the same ssh login that prints no notes, for a command that owns the screen or runs for days.
    pub(crate) fn quiet_client(&self) -> Client {
        self.client.clone().with_notice(|_| ())
    }
}

/// Parses a duration of at most a year.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, BadArgument> {
    let ms = units::parse_time(text)
        .ok_or_else(|| BadArgument::with_advice(text, "is not a time", format!("use {}", units::TIME_EXAMPLES)))?;
    if ms <= YEAR_MS {
        Ok(Duration::from_millis(ms))
    } else {
        Err(BadArgument::new(text, "is longer than a year"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times() {
        for (text, ms) in [
            ("10s", 10_000),
            ("500ms", 500),
            ("2m", 120_000),
            ("1h", 3_600_000),
            ("7", 7_000),
            ("0s", 0),
            ("1m30s", 90_000),
        ] {
            assert_eq!(parse_duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "s", "-1s", "99999999999999999999s", "10000h"] {
            assert!(parse_duration(text).is_err(), "{text}");
        }
    }
}
