//! Runs `iptables-legacy-save` and `-restore`. Apart from tasks, netd runs no other programs.

use std::{
    io::Write,
    path::{Path, PathBuf},
    process::{Command, Output, Stdio},
};

use mesh::{
    Family,
    rules::{
        TableName,
        iptables::{RestoreRun, Saved},
    },
};

use super::lock;
use crate::firewall::FirewallError;

/// How long `iptables-legacy-restore` waits for the lock that all iptables programs take, seconds.
pub(in crate::firewall) const LOCK_SECONDS: u32 = 2;
/// The lock (`XT_LOCK_NAME` of iptables' xshared.h).
const LOCK: &str = "/run/xtables.lock";
/// Environment variable that overrides the lock's path.
const LOCK_VARIABLE: &str = "XTABLES_LOCKFILE";
/// Exit code for "somebody else holds the lock" (`RESOURCE_PROBLEM` of iptables' xtables.h).
const RESOURCE_PROBLEM: i32 = 4;
/// Where the programs are looked for.
const SEARCH_PATH: [&str; 6] = [
    "/usr/sbin",
    "/sbin",
    "/usr/local/sbin",
    "/usr/bin",
    "/bin",
    "/usr/local/bin",
];

/// The programs, and the lock they take.
#[derive(Debug, Default)]
pub(super) struct Programs {
    /// Overrides the default lock path.
    pub(super) lock: Option<PathBuf>,
}

/// Whether the kernel supports an address family.
pub(super) fn supports_family(family: Family) -> bool {
    family == Family::V4 || Path::new("/proc/thread-self/net/if_inet6").exists()
}

fn save_program(family: Family) -> &'static str {
    match family {
        Family::V4 => "iptables-legacy-save",
        Family::V6 => "ip6tables-legacy-save",
    }
}

fn restore_program(family: Family) -> &'static str {
    match family {
        Family::V4 => "iptables-legacy-restore",
        Family::V6 => "ip6tables-legacy-restore",
    }
}

fn find_program(name: &'static str) -> Result<PathBuf, FirewallError> {
    SEARCH_PATH
        .iter()
        .map(|dir| Path::new(dir).join(name))
        .find(|path| path.is_file())
        .ok_or(FirewallError::NoTool { name })
}

/// The lock that all iptables programs take.
pub(in crate::firewall) fn lock_path() -> PathBuf {
    std::env::var_os(LOCK_VARIABLE).map_or_else(|| LOCK.into(), PathBuf::from)
}

impl Programs {
    fn lock(&self) -> PathBuf {
        self.lock.clone().unwrap_or_else(lock_path)
    }

    fn command(&self, path: &Path) -> Command {
        let mut command = Command::new(path);
        // iptables needs none of netd's environment: it gets the path of modprobe from the kernel.
        command
            .env_clear()
            .env("PATH", SEARCH_PATH.join(":"))
            .env("LC_ALL", "C");
        command.env(LOCK_VARIABLE, self.lock());
        command
    }

    /// Dumps all existing tables of a family.
    pub(super) fn save(&self, family: Family) -> Result<Saved, FirewallError> {
        let tool = save_program(family);
        let path = find_program(tool)?;
        let mut command = self.command(&path);
        command.stdin(Stdio::null());
        let output = command.output().map_err(|source| FirewallError::Run { path, source })?;
        if !output.status.success() {
            return Err(FirewallError::Refused {
                tool,
                table: "(all)".into(),
                said: summarize_stderr(&output),
            });
        }
        Ok(Saved::parse(&String::from_utf8_lossy(&output.stdout)))
    }

    /// Applies `runs` in order, with one process for consecutive runs of a family. Each table changes atomically. Stops
    /// at the first failure.
    pub(super) fn restore(&self, runs: &[RestoreRun]) -> Result<(), FirewallError> {
        runs.chunk_by(|a, b| a.family == b.family)
            .try_for_each(|of_family| self.restore_family(of_family))
    }

    fn restore_family(&self, runs: &[RestoreRun]) -> Result<(), FirewallError> {
        let Some(first) = runs.first() else { return Ok(()) };
        let input: String = runs.iter().map(|run| run.input.as_str()).collect();
        let tool = restore_program(first.family);
        let path = find_program(tool)?;
        let run_error = |source| FirewallError::Run {
            path: path.clone(),
            source,
        };

        let mut command = self.command(&path);
        command.arg("--noflush").arg(format!("--wait={LOCK_SECONDS}"));
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        let mut child = command.spawn().map_err(run_error)?;
        // The child prints at most one line before it exits, so the pipes cannot deadlock.
        let written = child
            .stdin
            .take()
            .map_or(Ok(()), |mut stdin| stdin.write_all(input.as_bytes()));
        let output = child.wait_with_output().map_err(run_error)?;
        // A child that fails may close its input early. Its own message then says more than the failed write.
        if output.status.success() {
            return written.map_err(run_error);
        }

        let mut stderr = summarize_stderr(&output);
        // iptables uses this exit code for other shortages too. Only its text, in the C locale, tells them apart.
        if output.status.code() == Some(RESOURCE_PROBLEM) && stderr.contains("lock") {
            let lock = self.lock();
            let holder = lock::holder(&lock).unwrap_or_else(|| "another program".into());
            return Err(FirewallError::Locked {
                holder,
                lock,
                seconds: LOCK_SECONDS,
            });
        }

        let line_index = refused_line_number(&stderr).and_then(|n| n.checked_sub(1));
        let table = table_of_line(runs, line_index).to_string();
        if let Some(line) = line_index.and_then(|line_index| input.lines().nth(line_index)) {
            stderr = format!("{stderr}: `{line}`");
        }
        Err(FirewallError::Refused {
            tool,
            table,
            said: stderr,
        })
    }
}

/// Returns the first lines of the error output without the usage hint, or else the exit status.
fn summarize_stderr(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stderr);
    let lines = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with("Try `"));
    let text = lines.take(3).collect::<Vec<_>>().join("; ");
    if text.is_empty() {
        output.status.to_string()
    } else {
        text
    }
}

/// The 1-based number of the refused line, if the message has one.
fn refused_line_number(stderr: &str) -> Option<usize> {
    let (_, rest) = stderr.split_once("line ").or_else(|| stderr.split_once("line: "))?;
    rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

/// The table of 0-based line `line_index` in the concatenated runs. Defaults to the first table.
fn table_of_line(runs: &[RestoreRun], line_index: Option<usize>) -> TableName {
    let mut lines_so_far = 0;
    for run in runs {
        lines_so_far += run.input.lines().count();
        if line_index.is_none_or(|line_index| line_index < lines_so_far) {
            return run.table;
        }
    }
    runs.last().map_or(TableName::Raw, |run| run.table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_that_of_its_line_and_table() {
        let run = |table, input: &str| RestoreRun {
            family: Family::V4,
            table,
            input: input.into(),
        };
        let runs = [
            run(TableName::Raw, "*raw\n-A X -j DROP\nCOMMIT\n"),
            run(TableName::Nat, "*nat\n-A Y -j NONE\nCOMMIT\n"),
        ];
        let at = |said: &str| table_of_line(&runs, refused_line_number(said).and_then(|n| n.checked_sub(1)));
        assert_eq!(at("iptables-restore: line 2 failed"), TableName::Raw);
        assert_eq!(at("Error occurred at line: 5"), TableName::Nat);
        assert_eq!(at("line 99 failed"), TableName::Nat, "never past the end");
        assert_eq!(at("no such thing"), TableName::Raw);
    }
}
