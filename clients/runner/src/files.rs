//! Writes a task's own versions of `/etc/resolv.conf` and `/etc/hosts`.
//!
//! The files live in the state directory, and are bind-mounted into the task. netd supplies the resolver's
//! configuration and the host its hosts file; the service's settings are merged into both.

use std::{
    fs, io,
    net::IpAddr,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use kernel::netns::ProcessError;
use model::spec::RunSpec;

const HOSTS: &str = "/etc/hosts";

/// The paths of a task's files on the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Files {
    /// Its `/etc/resolv.conf`.
    pub(crate) resolv_conf: PathBuf,
    /// Its `/etc/hosts`; none: the host's.
    pub(crate) hosts: Option<PathBuf>,
}

/// A task's host name, addresses and settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileSettings {
    /// Its own host name, if it has one.
    pub(crate) hostname: Option<String>,
    pub(crate) addresses: Vec<IpAddr>,
    pub(crate) run: Box<RunSpec>,
}

impl Files {
    /// Writes both. A task that has no host name or entries of its own sees the host's `/etc/hosts`.
    pub(crate) fn write(self, from_netd: &str, settings: &FileSettings) -> Result<Files, ProcessError> {
        write_in_place(&self.resolv_conf, &merge_resolv_conf(from_netd, &settings.run)).map_err(|source| {
            ProcessError::Cover {
                path: self.resolv_conf.clone(),
                over: "/etc/resolv.conf",
                source,
            }
        })?;
        let has_hosts = self.write_hosts(settings).map_err(|source| ProcessError::Cover {
            path: self.hosts.clone().unwrap_or_default(),
            over: HOSTS,
            source,
        })?;
        let hosts = if has_hosts { self.hosts } else { None };
        Ok(Files { hosts, ..self })
    }

    /// Updates a running task's hosts file from the host's.
    pub(crate) fn refresh_hosts(&self, settings: &FileSettings) {
        if let Err(e) = self.write_hosts(settings) {
            tracing::warn!(error = %e, "cannot bring {:?} up to date", self.hosts);
        }
    }

    /// Writes the hosts file. Returns whether the task has its own.
    fn write_hosts(&self, settings: &FileSettings) -> io::Result<bool> {
        let differs = settings.hostname.is_some() || !settings.run.hosts.is_empty();
        if !differs {
            return Ok(false);
        }
        let (Some(path), Ok(host)) = (&self.hosts, fs::read(HOSTS)) else {
            return Ok(false);
        };

        let mut text = String::new();
        for (name, addresses) in &settings.run.hosts {
            text.extend(addresses.iter().map(|address| format!("{address}\t{name}\n")));
        }
        text += &String::from_utf8_lossy(&host);
        if let Some(name) = &settings.hostname {
            text = prepend_own_name(name, &settings.addresses, &text);
        }

        write_in_place(path, &text)?;
        Ok(true)
    }
}

/// Applies a task's settings to netd's text. Search domains replace the host's, and `.` stands for none. An option
/// replaces the one of the same name.
pub(crate) fn merge_resolv_conf(from_netd: &str, run: &RunSpec) -> String {
    if run.dns_search.is_empty() && run.dns_options.is_empty() {
        return from_netd.to_owned();
    }

    let mut text = String::new();
    let mut options = Vec::new();
    for line in from_netd.lines() {
        match line.split_once(' ') {
            Some(("options", words)) => options.extend(words.split(' ')),
            Some(("search", _)) if !run.dns_search.is_empty() => {}
            _ => text.extend([line, "\n"]),
        }
    }

    for added in &run.dns_options {
        options.retain(|option| option.split(':').next() != added.split(':').next());
        options.push(added);
    }

    let search = run
        .dns_search
        .iter()
        .map(String::as_str)
        .filter(|domain| *domain != ".");
    for (key, words) in [("search", search.collect()), ("options", options)] {
        if !words.is_empty() {
            text += &format!("{key} {}\n", words.join(" "));
        }
    }
    text
}

/// Writes in place, because running tasks see the file through a bind mount. Any user may read it.
pub(crate) fn write_in_place(path: &Path, text: &str) -> io::Result<()> {
    if fs::read(path).is_ok_and(|old| old == text.as_bytes()) {
        return Ok(());
    }
    fs::write(path, text)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o644))
}

/// Prepends the task's own name to the hosts(5) text `host`, since the first line with a name counts.
fn prepend_own_name(name: &str, addresses: &[IpAddr], host: &str) -> String {
    let names = match name.split_once('.') {
        Some((short, _)) => format!("{name} {short}"),
        None => name.to_owned(),
    };
    let own: String = addresses
        .iter()
        .map(|address| format!("{address}\t{names}\n"))
        .collect();
    own + host
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_knows_its_own_name_before_the_hosts() {
        let addresses = ["10.77.1.1".parse().unwrap(), "fd00:77::1:1".parse().unwrap()];
        let host = "127.0.0.1 localhost\n192.0.2.7 web-1\n";
        assert_eq!(
            prepend_own_name("web-1", &addresses, host),
            format!("10.77.1.1\tweb-1\nfd00:77::1:1\tweb-1\n{host}")
        );
        assert_eq!(
            prepend_own_name("web-1.corp.example", &addresses[..1], ""),
            "10.77.1.1\tweb-1.corp.example web-1\n"
        );
    }
}
