//! Sets up logging: to journald if standard error leads there, and otherwise to standard error.
//!
//! A program calls one of the `init` functions once. To change the level at run time, it passes a filter from
//! [`adjustable`].

use std::{
    io::{self, IsTerminal},
    sync::{Mutex, OnceLock},
};

use netd_util::{IgnorePoison, escape};
use tracing_subscriber::{
    EnvFilter, Layer, Registry,
    field::RecordFields,
    filter::ParseError,
    fmt::{
        self, FormatFields,
        format::{DefaultFields, Writer},
    },
    layer::SubscriberExt,
    reload,
    util::SubscriberInitExt,
};

use crate::startup::journal::Journal;

/// Makes the filter for a level as users write it.
pub type ParseLevel = fn(&str) -> Result<EnvFilter, ParseError>;

struct ReloadableFilter {
    handle: reload::Handle<EnvFilter, Registry>,
    parse: ParseLevel,
    level: Mutex<String>,
}

static RELOADABLE_FILTER: OnceLock<ReloadableFilter> = OnceLock::new();

/// Logs text at the level of `RUST_LOG`. Default: `info`.
pub fn init() {
    init_text(EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info")));
}

/// Logs the events that pass `filter` as text.
pub fn init_text(filter: impl Layer<Registry> + Send + Sync) {
    let subscriber = tracing_subscriber::registry().with(filter);
    let lines = fmt::layer()
        .fmt_fields(EscapedFields)
        .with_ansi(io::stderr().is_terminal());
    match Journal::of_stderr() {
        Some(journal) => subscriber.with(journal).init(),
        None => subscriber.with(lines.with_writer(io::stderr)).init(),
    }
}

/// Formats the message and the fields of an event or span on one line, with control characters escaped.
struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> std::fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&escape::line(&text))
    }
}

/// Logs JSON lines. They always go to standard error, because log collectors parse the whole line.
pub fn init_json(filter: impl Layer<Registry> + Send + Sync) {
    tracing_subscriber::registry()
        .with(filter)
        .with(fmt::layer().json().with_writer(io::stderr))
        .init();
}

/// Creates a filter that [`set_level`] can change. A program has at most one.
pub fn adjustable(level: &str, parse: ParseLevel) -> Result<reload::Layer<EnvFilter, Registry>, ParseError> {
    let (filter, handle) = reload::Layer::new(parse(level)?);
    RELOADABLE_FILTER.get_or_init(|| ReloadableFilter {
        handle,
        parse,
        level: Mutex::new(level.to_owned()),
    });
    Ok(filter)
}

/// Returns the current level, or an empty string without an [`adjustable`] filter.
pub fn level() -> String {
    RELOADABLE_FILTER
        .get()
        .map(|filter| filter.level.lock().ignore_poison().clone())
        .unwrap_or_default()
}

/// Changes the level. Fails if it does not parse, or if the program has no [`adjustable`] filter.
pub fn set_level(level: &str) -> Result<(), Box<dyn std::error::Error>> {
    let filter = RELOADABLE_FILTER.get().ok_or("this program's level is fixed")?;
    let mut current = filter.level.lock().ignore_poison();
    filter.handle.reload((filter.parse)(level)?)?;
    level.clone_into(&mut current);
    Ok(())
}

/// Prints the error that ends the program. Works before the log is set up.
pub fn fatal(message: &str) {
    // sd-daemon(3): the journal reads a line's priority from this prefix.
    let priority = Journal::of_stderr().map_or("", |_| "<3>");
    for line in message.lines() {
        eprintln!("{priority}{}", escape::line(line));
    }
}

#[cfg(test)]
mod tests {
    use std::{io::Read, sync::Arc};

    use super::*;

    #[test]
    fn foreign_text_cannot_forge_a_line_of_the_log() {
        let (mut reader, writer) = io::pipe().unwrap();
        let layer = fmt::layer().fmt_fields(EscapedFields).with_ansi(false);
        let subscriber = tracing_subscriber::registry().with(layer.with_writer(Arc::new(writer)));

        let foreign = "x\x1b[2J\nERROR forged";
        tracing::subscriber::with_default(subscriber, || {
            let _span = tracing::warn_span!("task", command = %foreign).entered();
            tracing::warn!(program = %foreign, "cannot start {foreign}");
        });

        let mut buffer = [0; 1024];
        let length = reader.read(&mut buffer).unwrap();
        let log = String::from_utf8_lossy(&buffer[..length]);
        assert_eq!(log.matches(r"[2J\nERROR forged").count(), 3, "{log}");
        assert!(!log.trim_end().contains(char::is_control), "{log:?}");
    }
}
