//! Sends the log to the journal if standard error leads there, else to standard error.

use std::{
    io::{self, IsTerminal},
    sync::{Mutex, OnceLock},
};

use netd_util::IgnorePoison;
use tracing_subscriber::{
    EnvFilter, Layer, Registry, filter::ParseError, fmt, layer::SubscriberExt, reload, util::SubscriberInitExt,
};

use crate::journal::Journal;

/// Makes the filter for a level as users write it.
pub type ParseLevel = fn(&str) -> Result<EnvFilter, ParseError>;

struct Adjustable {
    handle: reload::Handle<EnvFilter, Registry>,
    parse: ParseLevel,
    level: Mutex<String>,
}

static ADJUSTABLE: OnceLock<Adjustable> = OnceLock::new();

/// Logs text at the level of `RUST_LOG`. Default: `info`.
pub fn init() {
    init_text(EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info")));
}

pub fn init_text(filter: impl Layer<Registry> + Send + Sync) {
    let log = tracing_subscriber::registry().with(filter);
    let lines = fmt::layer().with_ansi(io::stderr().is_terminal());
    match Journal::of_stderr() {
        Some(journal) => log.with(journal).init(),
        None => log.with(lines.with_writer(io::stderr)).init(),
    }
}

/// Always writes to standard error, because collectors parse the whole line.
pub fn init_json(filter: impl Layer<Registry> + Send + Sync) {
    tracing_subscriber::registry()
        .with(filter)
        .with(fmt::layer().json().with_writer(io::stderr))
        .init();
}

/// A filter that [`set_level`] can change. A program has at most one.
pub fn adjustable(level: &str, parse: ParseLevel) -> Result<reload::Layer<EnvFilter, Registry>, ParseError> {
    let (filter, handle) = reload::Layer::new(parse(level)?);
    ADJUSTABLE.get_or_init(|| Adjustable {
        handle,
        parse,
        level: Mutex::new(level.to_owned()),
    });
    Ok(filter)
}

/// Empty without an [`adjustable`] filter.
pub fn level() -> String {
    ADJUSTABLE
        .get()
        .map(|log| log.level.lock().ignore_poison().clone())
        .unwrap_or_default()
}

pub fn set_level(level: &str) -> Result<(), Box<dyn std::error::Error>> {
    let log = ADJUSTABLE.get().ok_or("this program's level is fixed")?;
    let mut current = log.level.lock().ignore_poison();
    log.handle.reload((log.parse)(level)?)?;
    level.clone_into(&mut current);
    Ok(())
}

/// Prints the error that ends the program. Works before the log is set up.
pub fn fatal(message: &str) {
    // sd-daemon(3): the journal reads a line's priority from this prefix.
    let priority = Journal::of_stderr().map_or("", |_| "<3>");
    for line in message.lines() {
        eprintln!("{priority}{line}");
    }
}
