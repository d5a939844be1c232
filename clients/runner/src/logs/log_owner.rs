//! Separates the logs of successive services with the same name.
//!
//! A log is named after its task, such as `web.1`. If a service is removed and created again, its tasks must not
//! show the old output. So a file beside each log records the identity of the service that wrote it.

use std::{fs, io, path::PathBuf};

use model::{EndpointId, stamps};

use super::{Logs, none_if_not_found};

impl Logs {
    /// Records which service owns a task's log. If an earlier service did, renames its files to `<id>.earlier.log` and
    /// returns `true`. Those are only for manual reading, and are swept like any old log.
    pub(super) fn set_owner(&self, id: &EndpointId, service: &str) -> io::Result<bool> {
        let owner_file = self.owner_path(id);
        let previous_owner = none_if_not_found(fs::read_to_string(&owner_file))?;
        if service.is_empty() || previous_owner.as_deref() == Some(service) {
            return Ok(false);
        }

        let archive_id = match (&previous_owner, format!("{id}.earlier").parse::<EndpointId>()) {
            (Some(_), Ok(archive_id)) => archive_id,
            // An unmarked log may be this service's, from before an upgrade.
            _ => return fs::write(owner_file, service).map(|()| false),
        };

        for (from, to) in self.files(id).into_iter().zip(self.files(&archive_id)) {
            none_if_not_found(fs::remove_file(&to))?;
            none_if_not_found(fs::rename(from, to))?;
        }
        fs::write(owner_file, service)?;
        Ok(true)
    }

    /// The file that names the log's owner.
    pub(super) fn owner_path(&self, id: &EndpointId) -> PathBuf {
        self.0.folder.join(stamps::FOLDER).join(format!("{id}.service"))
    }
}
