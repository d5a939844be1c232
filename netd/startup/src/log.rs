//! Sends the log to the journal if standard error leads there, else to standard error.

use std::io::{self, IsTerminal};

use tracing_subscriber::{EnvFilter, fmt, layer::SubscriberExt, util::SubscriberInitExt};

use crate::journal::Journal;

/// Logs text at the level of `RUST_LOG`. Default: `info`.
pub fn init() {
    init_text(EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info")));
}

pub fn init_text(filter: EnvFilter) {
    let log = tracing_subscriber::registry().with(filter);
    let lines = fmt::layer().with_ansi(io::stderr().is_terminal());
    match Journal::of_stderr() {
        Some(journal) => log.with(journal).init(),
        None => log.with(lines.with_writer(io::stderr)).init(),
    }
}

/// Always writes to standard error, because collectors parse the whole line.
pub fn init_json(filter: EnvFilter) {
    fmt().json().with_env_filter(filter).with_writer(io::stderr).init();
}

/// Prints the error that ends the program. Works before the log is set up.
pub fn fatal(message: &str) {
    // sd-daemon(3): the journal reads a line's priority from this prefix.
    let priority = Journal::of_stderr().map_or("", |_| "<3>");
    for line in message.lines() {
        eprintln!("{priority}{line}");
    }
}
