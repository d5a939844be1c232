//! Separates the logs of successive services with the same name.

use std::{fs, io, path::PathBuf};

use model::{EndpointId, stamps};

use super::{Logs, there};

impl Logs {
    /// Records which service owns a task's log. If an earlier service did, renames its files to `<id>.earlier.log` and
    /// returns `true`. Those are only for manual reading, and are swept like any old log.
    pub(super) fn take_over(&self, id: &EndpointId, service: &str) -> io::Result<bool> {
        let mark = self.mark(id);
        let had = there(fs::read_to_string(&mark))?;
        if service.is_empty() || had.as_deref() == Some(service) {
            return Ok(false);
        }
        let aside = match (&had, format!("{id}.earlier").parse::<EndpointId>()) {
            (Some(_), Ok(aside)) => aside,
            // An unmarked log may be this service's, from before an upgrade.
            _ => return fs::write(mark, service).map(|()| false),
        };
        for (from, to) in self.files(id).into_iter().zip(self.files(&aside)) {
            there(fs::remove_file(&to))?;
            there(fs::rename(from, to))?;
        }
        fs::write(mark, service)?;
        Ok(true)
    }

    /// The file that names the log's owner.
    pub(super) fn mark(&self, id: &EndpointId) -> PathBuf {
        self.0.folder.join(stamps::FOLDER).join(format!("{id}.service"))
    }
}
