//! Ways to run another program.

use std::ffi::OsStr;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};

/// Returns the standard output. A failure has the standard error in its message.
pub(crate) fn output(command: &mut Command) -> anyhow::Result<String> {
    let done = command.output().with_context(|| format!("running {command:?}"))?;
    let reason = String::from_utf8_lossy(&done.stderr);
    ensure!(done.status.success(), "{command:?} failed ({}): {reason}", done.status);
    Ok(String::from_utf8_lossy(&done.stdout).into_owned())
}

/// Runs a command that prints its own errors.
pub(crate) fn succeed(command: &mut Command) -> anyhow::Result<()> {
    let program = Path::new(command.get_program()).file_name().unwrap_or_default();
    let program = program.display().to_string();
    let status = command.status().with_context(|| format!("running {program}"))?;
    ensure!(status.success(), "{program} failed ({status}); see its output above");
    Ok(())
}

/// Replaces this process, so that killing `cargo xtask` ends the command's labs. Returns only on failure.
pub(crate) fn exec(command: &mut Command) -> anyhow::Error {
    let error = command.exec();
    anyhow::Error::new(error).context(format!("running {}", command.get_program().display()))
}

/// A command that gets only the CPU time that other processes leave.
pub(crate) fn at_low_priority(program: impl AsRef<OsStr>) -> Command {
    let mut nice = Command::new("nice");
    nice.args(["-n", "19"]).arg(program);
    nice
}

/// Quotes a word for the shell.
pub(crate) fn quoted(word: &str) -> String {
    format!("'{}'", word.replace('\'', r"'\''"))
}
