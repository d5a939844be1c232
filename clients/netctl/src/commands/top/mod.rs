//! `netctl top`: live traffic by service and backend.
//!
//! `readings` polls the cluster, and `rows` turns each reading into a table. On a terminal, `screen` shows it
//! interactively, using `frame` and `keys`. Otherwise `plain` prints it as lines.

mod frame;
pub(crate) mod keys;
mod plain;
mod readings;
mod rows;
mod screen;

use std::{
    io::{IsTerminal, stdin, stdout},
    time::Duration,
};

use clap::Args;
use model::Name;

use crate::{
    CommandResult,
    bad_argument::BadArgument,
    context::{Context, parse_duration},
    output::{Format, while_stdout_is_read},
};

const EXAMPLES: &str = "\
Examples:
  netctl top
  netctl top web --sort drops
  netctl top -n 1 -o json

Keys: q quits, s changes the order, b hides or shows backends, p pauses; arrows, Page Up and Page Down scroll.

In a pipe or with -n, each line has the time, service, backend, node, five rates and a note. A dash as the
backend marks the service's total.";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct TopArgs {
    /// Show only this service.
    #[arg(value_name = "SERVICE")]
    service: Option<Name>,
    /// Order of the services.
    #[arg(long, value_enum, default_value_t, value_name = "COLUMN")]
    sort: rows::Order,
    /// Time between readings. IPVS updates its counters only every 2s.
    #[arg(long, default_value = "2s", value_parser = parse_interval, value_name = "TIME")]
    interval: Duration,
    /// Print this many readings as plain lines, then exit.
    #[arg(short = 'n', long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
}

pub(crate) async fn run(cx: &Context, args: TopArgs) -> CommandResult {
    let readings = readings::start(cx.quiet_client(), args.service, args.interval).await?;
    let is_interactive =
        stdin().is_terminal() && stdout().is_terminal() && std::env::var("TERM").is_ok_and(|term| term != "dumb");
    if is_interactive && args.count.is_none() && matches!(cx.out.format, Format::Table | Format::Wide) {
        screen::run(readings, args.sort, cx.out.color).await
    } else {
        while_stdout_is_read(plain::run(readings, args.sort, args.count, cx.out.format)).await
    }
}

fn parse_interval(text: &str) -> Result<Duration, BadArgument> {
    let interval = parse_duration(text)?;
    if interval >= Duration::from_millis(500) {
        Ok(interval)
    } else {
        Err(BadArgument::ReadingsTooFrequent)
    }
}
