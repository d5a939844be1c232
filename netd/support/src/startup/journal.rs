//! Writes events to journald, in its native protocol: one datagram for each entry.
//!
//! The message repeats the fields, because `journalctl` shows only the message. tracing-journald omits them there.

use std::{
    fmt::Debug,
    io::{self, Write},
    os::unix::net::UnixDatagram,
    path::PathBuf,
};

use netd_util::escape;
use tracing::{
    Event, Level, Subscriber,
    field::{Field, Visit},
};
use tracing_subscriber::layer::{Context, Layer};

const SOCKET: &str = "/run/systemd/journal/socket";

/// A `tracing` layer that sends each event to journald.
pub(crate) struct Journal {
    /// Unconnected, so that it keeps working after journald has recreated its socket.
    socket: UnixDatagram,
    path: PathBuf,
    program: String,
}

impl Journal {
    /// Returns a layer if standard error leads to the journal.
    ///
    /// Children inherit `JOURNAL_STREAM`, so its presence is not enough: it must name this very stream.
    pub(crate) fn of_stderr() -> Option<Journal> {
        let stderr = nix::sys::stat::fstat(io::stderr()).ok()?;
        if std::env::var("JOURNAL_STREAM").ok()? != format!("{}:{}", stderr.st_dev, stderr.st_ino) {
            return None;
        }

        let program = PathBuf::from(std::env::args_os().next()?);
        Some(Journal {
            socket: UnixDatagram::unbound().ok()?,
            path: SOCKET.into(),
            program: program.file_name()?.display().to_string(),
        })
    }
}

impl<S: Subscriber> Layer<S> for Journal {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut entry = Entry::default();
        event.record(&mut entry);
        // journalctl would show a message with control characters as "blob data".
        let message = escape::line(&format!("{}{}", entry.message, entry.pairs)).into_owned();
        let priority = priority(*event.metadata().level());

        entry.add("MESSAGE", &message);
        entry.add("PRIORITY", priority);
        entry.add("TARGET", event.metadata().target());
        entry.add("SYSLOG_IDENTIFIER", &self.program);

        if self.socket.send_to(&entry.datagram, &self.path).is_err() {
            // The entry may be too large for a datagram. Standard error takes it, without the structured fields.
            let _ = writeln!(io::stderr(), "<{priority}>{message}");
        }
    }
}

/// Maps a level to its priority in syslog(3).
fn priority(level: Level) -> &'static str {
    match level {
        Level::ERROR => "3",
        Level::WARN => "4",
        Level::INFO => "6",
        _ => "7",
    }
}

#[derive(Default)]
struct Entry {
    message: String,
    /// The fields as ` name=value`.
    pairs: String,
    datagram: Vec<u8>,
}

impl Entry {
    /// Appends a field. It is length-prefixed, so that a newline in the value cannot begin another field.
    fn add(&mut self, name: &str, value: &str) {
        let length = (value.len() as u64).to_le_bytes();
        for part in [name.as_bytes(), b"\n", &length, value.as_bytes(), b"\n"] {
            self.datagram.extend_from_slice(part);
        }
    }
}

impl Visit for Entry {
    fn record_str(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => self.message.push_str(value),
            name => {
                self.pairs.extend([" ", name, "=", value]);
                self.add(&name.to_ascii_uppercase().replace('.', "_"), value);
            }
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record_str(field, &format!("{value:?}"));
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::layer::SubscriberExt;

    use super::*;

    #[test]
    fn an_entry_has_its_priority_and_its_fields_in_the_message_too() {
        let path = std::env::temp_dir().join(format!("netd-journal-{}", std::process::id()));
        let journald = UnixDatagram::bind(&path).unwrap();
        let journal = Journal {
            socket: UnixDatagram::unbound().unwrap(),
            path: path.clone(),
            program: "netd".into(),
        };
        let log = || tracing::warn!(target: "t", node = "a\nb", "up");
        tracing::subscriber::with_default(tracing_subscriber::registry().with(journal), log);
        std::fs::remove_file(path).unwrap();
        let mut entry = [0; 256];
        let length = journald.recv(&mut entry).unwrap();
        assert_eq!(
            String::from_utf8_lossy(&entry[..length]).replace("\0\0\0\0\0\0\0", ":"),
            "NODE\n\x03:a\nb\nMESSAGE\n\x0c:up node=a\\nb\nPRIORITY\n\x01:4\nTARGET\n\x01:t\nSYSLOG_IDENTIFIER\n\x04:netd\n"
        );
    }
}
