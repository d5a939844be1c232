//! Reads the tasks' leases from the file that netd keeps beside its socket.
//!
//! A task with `--stop-when-cut-off` may run only while a leader has recently confirmed it. The file has the time
//! of each last confirmation, in milliseconds since boot. Unlike a request, it works while netd is dead or hangs.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use model::{EndpointId, api::Leases};

pub(crate) struct LeaseFile {
    path: PathBuf,
    /// The error of the last read, so that it is logged only once.
    problem: Option<String>,
}

impl LeaseFile {
    pub(crate) fn beside(socket: &Path) -> LeaseFile {
        LeaseFile {
            path: socket.with_file_name(Leases::FILE),
            problem: None,
        }
    }

    /// The time since a leader confirmed each task. An unreadable file confirms none.
    pub(crate) fn ages(&mut self) -> BTreeMap<EndpointId, Duration> {
        // The clock is read last, so that a delay makes a lease older.
        let read = fs::read(&self.path).and_then(|json| ages(&json, &fs::read_to_string("/proc/uptime")?));

        let problem = match &read {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Some(e.to_string()),
            _ => None,
        };
        if problem != self.problem
            && let Some(why) = &problem
        {
            tracing::warn!(
                "cannot read {}, so tasks with --stop-when-cut-off stop: {why}",
                self.path.display()
            );
        }
        self.problem = problem;
        read.unwrap_or_default()
    }
}

/// Computes the leases' ages from the file's content and the text of `/proc/uptime`.
pub(crate) fn ages(json: &[u8], uptime: &str) -> io::Result<BTreeMap<EndpointId, Duration>> {
    let Leases(confirmed) = serde_json::from_slice(json)?;
    let seconds = uptime
        .split(' ')
        .next()
        .unwrap_or_default()
        .parse()
        .map_err(io::Error::other)?;
    // The kernel rounds down to hundredths.
    let now = Duration::try_from_secs_f64(seconds).map_err(io::Error::other)? + Duration::from_millis(10);

    // A time in the future is from an earlier boot.
    let age = |(id, ms)| Some((id, now.checked_sub(Duration::from_millis(ms))?));
    Ok(confirmed.into_iter().filter_map(age).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_from_the_future_is_none() {
        let found = ages(br#"{"db.1":10000,"db.2":99000}"#, "12.50 20.00\n").unwrap();
        assert_eq!(found, [("db.1".parse().unwrap(), Duration::from_millis(2510))].into());
        assert!(ages(br#"{"db.1":1"#, "12.50 20.00\n").is_err());
    }
}
